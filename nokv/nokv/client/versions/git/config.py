"""Parse the config of a repository, and write one that runs no command."""

from __future__ import annotations

import io
import re
from contextlib import suppress
from typing import Final

from dulwich.config import ConfigFile

CONFIG_BYTES_MAX: Final = 4 * 1024 * 1024

_WORD: Final = rb"\w[\w./-]*"
_URL: Final = rb"((https|ssh)://(\w[\w.-]*@)?\w[\w.:-]*/|\w[\w.-]*@\w[\w.-]*:)[\w/~][\w./~%+-]*"

_HARMLESS: Final = {
    b"core": {
        **dict.fromkeys((b"repositoryformatversion", b"filemode", b"logallrefupdates"), _WORD),
        b"bare": rb"false",
    },
    b"extensions": dict.fromkeys((b"objectformat", b"refstorage"), rb"\w+"),
    b"remote": {
        b"url": _URL,
        b"fetch": rb"\+?refs/[\w./*-]+:refs/(remotes|tags)/[\w./*-]+",
        b"partialclonefilter": rb"[\w:=]+",
        b"promisor": rb"true",
    },
    b"branch": {b"remote": rb"\w+", b"merge": _WORD},
}
"""Section -> key -> the values that are copied."""


def parse_config(data: bytes) -> ConfigFile:
    """Return a config without the files that it includes; an empty one if it is invalid."""
    with suppress(ValueError, IndexError):
        return ConfigFile.from_file(io.BytesIO(data), expand_includes=False)
    return ConfigFile()


def value_of(config: ConfigFile, section: bytes, key: bytes) -> bytes:
    """Return a value, or nothing."""
    with suppress(KeyError):
        return config.get((section,), key)
    return b""


def harmless_part(config: ConfigFile) -> tuple[bytes, bool]:
    """Return a config with the format, remotes and upstreams, and whether that is all of it."""
    made, is_whole = ConfigFile(), True
    for section in config.sections():
        rules = _HARMLESS.get(section[0].lower(), {})
        has_url = section[0].lower() != b"remote" or any(
            key.lower() == b"url" and re.fullmatch(_URL, value)
            for key, value in config.items(section)
        )
        is_plain = has_url and all(re.fullmatch(_WORD, name) for name in section)
        for key, value in config.items(section):
            if is_plain and key.lower() in rules and re.fullmatch(rules[key.lower()], value):
                made.add(section, key, value)
            else:
                is_whole = False
    text = io.BytesIO()
    made.write_to_file(text)
    return text.getvalue(), is_whole
