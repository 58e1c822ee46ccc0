"""The settings that the user's own git has in the original. The copy's config never counts."""

from __future__ import annotations

import os
import re
from pathlib import Path

from dulwich.config import ConfigFile, StackedConfig

from nokv.client.versions.git.asking import Settings, ask_git, rules_file
from nokv.client.versions.git.path_rules import RULES_BYTES_MAX

_FALSE = (b"false", b"no", b"off", b"0", b"")


class UserSettings:
    """Asks git on this machine. Raises ValueError or OSError if it cannot.

    Args:
        repository: the original's config. It is needed only if git cannot read it.
        top: the original's working tree, if this machine shows it.
    """

    def __init__(self, repository: ConfigFile, top: Path | None) -> None:
        values = ask_git(top)
        if values is None:
            values = _flat(*reversed(StackedConfig.default_backends()), repository)
        elif top is None:
            values |= _flat(repository)
        self.ignores = _contents(rules_file(values, "ignore", top))
        self.attributes = _contents(rules_file(values, "attributes", top))
        self.hooks = values.get(b"core.hookspath", b"")
        self.converts_lines = values.get(b"core.autocrlf", b"").lower() not in _FALSE
        self.has_modes = values.get(b"core.filemode", b"true").lower() not in _FALSE
        name = _author(values, b"name") or b"nokv"
        self.author = b"%b <%b>" % (name, _author(values, b"email"))


def _flat(*configs: ConfigFile) -> Settings:
    return {
        b".".join((*section, key)).lower(): value
        for config in configs
        for section in config.sections()
        for key, value in config.items(section)
    }


def _author(values: Settings, key: bytes) -> bytes:
    text = os.environb.get(b"GIT_AUTHOR_" + key.upper())
    text = text or values.get(b"author." + key) or values.get(b"user." + key, b"")
    if not text and key == b"email":
        text = os.environb.get(b"EMAIL", b"")
    return re.sub(rb"[<>\n\0]", b"", text).strip()


def _contents(path: Path) -> bytes:
    if not path.is_file():
        return b""
    with path.open("rb") as file:
        return file.read(RULES_BYTES_MAX)
