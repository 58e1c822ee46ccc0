"""Reads the mounts of NoKV from fstab(5)."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

OPTION: Final = re.compile(r'(?:[^,"]|"[^"]*")+')
"""One of several options. Quotes may enclose commas."""


class Line(NamedTuple):
    """A mount of NoKV in fstab."""

    number: int
    fields: list[str]
    """As written, and at least four."""

    def field(self, index: int) -> str:
        """Return a field without its escapes."""
        from nokv.host.mounts import unescape

        return os.fsdecode(unescape(os.fsencode(self.fields[index])))

    @property
    def options(self) -> list[str]:
        """The options, without quotes."""
        return options_in(self.field(3))

    @property
    def environment(self) -> Path | None:
        """The file with the mount's variables, if the line names one."""
        named = [one.partition("=")[2] for one in self.options if one.startswith("environment=")]
        return Path(named[-1]) if named else None


def read_lines(path: Path) -> Iterator[Line]:
    """Return the mounts of NoKV in an fstab, which may be missing."""
    lines = []
    with suppress(OSError):
        lines = path.read_text("utf-8-sig", "surrogateescape").split("\n")
    for number, text in enumerate(lines, 1):
        fields = re.findall(r"[^ \t]+", text)
        if fields[2:3] in (["fuse.nokv"], ["nokv"]) and not fields[0].startswith("#"):
            yield Line(number, fields if len(fields) > 3 else [*fields, "defaults"])


def options_in(text: str) -> list[str]:
    """Split the options of mount(8), and remove their quotes."""
    return [one.replace('"', "") for one in OPTION.findall(text)]
