"""Text that is not plain UTF-8. Only a byte order mark names an encoding; others are not known."""

from __future__ import annotations

import codecs
import re
from typing import Final

_MARKS: Final = {
    codecs.BOM_UTF32_LE: "UTF-32LE",  # it begins like the mark of UTF-16LE
    codecs.BOM_UTF32_BE: "UTF-32BE",
    codecs.BOM_UTF16_LE: "UTF-16LE",
    codecs.BOM_UTF16_BE: "UTF-16BE",
}

_REST_OF_CHARACTER: Final = re.compile(rb"[\x80-\xbf]{0,3}")


def wide_encoding(first: bytes) -> str:
    """Return the encoding of a file that begins with a mark of UTF-16 or UTF-32, if any."""
    return next((name for mark, name in _MARKS.items() if first.startswith(mark)), "")


def narrowed(data: bytes) -> bytes:
    """Return a file in UTF-16 or UTF-32 as UTF-8 without its mark, and any other one as it is."""
    encoding = wide_encoding(data)
    return data.decode(encoding, "replace")[1:].encode() if encoding else data


def is_utf8(data: bytes) -> bool:
    """Return whether bytes are valid UTF-8."""
    try:
        return data.isascii() or bool(data.decode())
    except UnicodeDecodeError:
        return False


def whole_characters(data: bytes, *, left: bool = False, right: bool = False) -> bytes:
    """Return a part of a text without the incomplete characters at the ends where it was cut."""
    if left and (rest := _REST_OF_CHARACTER.match(data)):
        data = data[rest.end() :]
    end = data[-3:]
    return data[: len(data) - len(end) + codecs.utf_8_decode(end, "ignore", not right)[1]]


def escaped(data: bytes) -> str:
    r"""Return bytes as text. Those that are not UTF-8 become `\xNN`."""
    return data.decode("utf-8", "backslashreplace")
