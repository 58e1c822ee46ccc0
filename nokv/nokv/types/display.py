"""Names, sizes and durations as people read them, in a terminal or on a page."""

from __future__ import annotations

import re
from typing import Final

UNITS: Final = ("B", "KiB", "MiB", "GiB", "TiB", "PiB")

_BLANK: Final = (
    "[\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u3164\ufe00-\ufe0f\uffa0\U000e0100-\U000e01ef"
    "\u2800\ufffc\U00016fe4\U0001d159]"
)
"""Unicode's default-ignorable code points that Python calls printable, then some empty glyphs."""


def is_visible(text: str) -> bool:
    """Return whether a reader sees each character of a text."""
    return text.isprintable() and (text.isascii() or not re.search(_BLANK, text))


def shown(name: str) -> str:
    """Return a name with invisible characters and non-UTF-8 bytes escaped: `\\n`, `\\xff`.

    A name can then neither add a line nor control the terminal. JSON output has the original name.
    """
    return name if is_visible(name) else "".join(map(_escaped, name))


def _escaped(character: str) -> str:
    if is_visible(character):
        return character
    if "\udc80" <= character <= "\udcff":  # a byte, by surrogateescape
        return f"\\x{ord(character) - 0xDC00:02x}"
    return character.encode("unicode_escape").decode()


def size(n_bytes: float) -> str:
    """Return a size in binary units."""
    for unit in UNITS[:-1]:
        if n_bytes < 1024:
            return f"{n_bytes:.0f} {unit}" if unit == "B" else f"{n_bytes:.1f} {unit}"
        n_bytes /= 1024
    return f"{n_bytes:.1f} {UNITS[-1]}"


def duration(seconds: float) -> str:
    """Return a duration in its two largest units, such as `6 d 23 h`."""
    left = round(seconds)
    parts: list[str] = []
    for unit, length in (("d", 86_400), ("h", 3600), ("min", 60), ("s", 1)):
        many, left = divmod(left, length)
        if many or parts or unit == "s":
            parts.append(f"{many} {unit}")
    return " ".join(part for part in parts[:2] if not part.startswith("0 ")) or parts[0]


def plural(count: int, one: str, many: str = "") -> str:
    """Return a count with its noun, such as `1 file` or `2 files`."""
    return f"{count} {one if count == 1 else many or one + 's'}"
