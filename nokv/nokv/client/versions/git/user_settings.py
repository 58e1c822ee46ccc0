"""The settings that the user's own git has in the original. The copy's config never counts."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

from dulwich.config import ConfigFile, StackedConfig, get_xdg_config_home_path

from nokv.client.versions.git.path_rules import RULES_BYTES_MAX

_FALSE = (b"false", b"no", b"off", b"0")


class UserSettings:
    """Reads the global files of this machine. Raises ValueError or OSError if it cannot."""

    def __init__(self, repository: ConfigFile) -> None:
        self._config = StackedConfig([repository, *StackedConfig.default_backends()])
        self.ignores = self._file(b"excludesfile", "ignore")
        self.attributes = self._file(b"attributesfile", "attributes")
        self.hooks = self._value(b"core", b"hookspath")
        self.converts_lines = self._value(b"core", b"autocrlf").lower() not in (b"", *_FALSE)
        self.has_modes = self._value(b"core", b"filemode").lower() not in _FALSE
        self.author = b"%b <%b>" % (self._user(b"name") or b"nokv", self._user(b"email"))

    def _value(self, section: bytes, key: bytes) -> bytes:
        with suppress(KeyError):
            return self._config.get((section,), key)
        return b""

    def _user(self, key: bytes) -> bytes:
        text = os.environb.get(b"GIT_AUTHOR_" + key.upper()) or self._value(b"user", key)
        return re.sub(rb"[<>\n\0]", b"", text).strip()

    def _file(self, key: bytes, default: str) -> bytes:
        named = os.fsdecode(self._value(b"core", key)) or get_xdg_config_home_path("git", default)
        path = Path(os.path.expanduser(named))  # noqa: PTH111 - never raises
        if not path.is_file():
            return b""
        with path.open("rb") as file:
            return file.read(RULES_BYTES_MAX)
