"""Functions on texts: replace the only occurrence of a part, and compare two versions."""

from __future__ import annotations

import re
from typing import Final

from nokv.agent.text.charsets import escaped, is_utf8, narrowed, wide_encoding
from nokv.agent.text.lines import is_binary
from nokv.client.inner import decode_name, encode_name, unified_hunks
from nokv.errors import InvalidArgument

ESCAPE: Final = re.compile(rb"\\x([89a-f][0-9a-f])")
"""A byte that is not UTF-8, as answers show it."""

_NAMED: Final = 5
"""How many occurrences of a text an error names."""


def encoded(text: str) -> bytes:
    """Return a text in UTF-8.

    Raises:
        InvalidArgument: it has a lone surrogate.
    """
    try:
        return text.encode()
    except UnicodeEncodeError:
        message = "the text has characters that UTF-8 cannot encode"
        raise InvalidArgument(message, hint="leave them out") from None


def as_in(data: bytes, text: str) -> bytes:
    r"""Return a text for a file. If that is not UTF-8, `\xNN` means a byte, as `read` shows it.

    Raises:
        InvalidArgument: an escape has two meanings in the file, or the text would mix encodings.
    """
    if is_utf8(data) or is_binary(data):
        return encoded(text)
    characters = data.decode("utf-8", "surrogateescape")
    literal, known = set(ESCAPE.findall(data)), set(characters)
    n_invalid = len(data) - len(characters.encode(errors="ignore"))
    n_valid = len(characters) - len(data.decode("ascii", "ignore")) - n_invalid
    unknown = next((one for one in text if not one.isascii() and one not in known), "")
    if unknown and 4 * n_invalid > n_valid:  # some characters of GBK are valid UTF-8 by chance
        message = f"the file is not UTF-8, so the bytes for {unknown!r} are not known"
        hint = "write them as \\xNN; or write the whole file without \\xNN, which makes it UTF-8"
        raise InvalidArgument(message, hint=hint)

    def byte(found: re.Match[bytes]) -> bytes:
        if found[1] not in literal:
            return bytes([int(found[1], 16)])
        if chr(0xDC00 + int(found[1], 16)) in known:
            message = f"the file has {found[0].decode()} both as a text and as a byte"
            raise InvalidArgument(message, hint="edit a part without it")
        return found[0]

    return ESCAPE.sub(byte, encoded(text))


def replace_once(data: bytes, old: str, new: str) -> bytes:
    """Return the data with the only occurrence of `old` replaced, in the same encoding.

    Raises:
        InvalidArgument: `old` is empty or missing, or occurs more than once.
    """
    if encoding := wide_encoding(data):
        plain = narrowed(data)
        if f"\ufeff{plain.decode()}".encode(encoding) == data:  # or it only begins like such a file
            return f"\ufeff{replace_once(plain, old, new).decode()}".encode(encoding)
    wanted, at = as_in(data, old), -1
    found: list[int] = []
    while wanted and len(found) < _NAMED and (at := data.find(wanted, at + 1)) >= 0:
        found.append(at)
    if not found:
        message, hint = "the file does not contain the old text", "copy it exactly, with its spaces"
        if b"\r\n" in data:
            hint += "; lines of this file end with \\r\\n"
        raise InvalidArgument(message, hint=hint)
    if len(found) > 1:
        lines = ", ".join(str(data.count(b"\n", 0, one) + 1) for one in found)
        message = f"the file contains the old text more than once: lines {lines}"
        raise InvalidArgument(message, hint="include more of the text around the right one")
    return data[: found[0]] + as_in(data, new) + data[found[0] + len(wanted) :]


def unified(path: str, before: bytes, after: bytes) -> str:
    """Return a unified diff; of binary files only the sizes."""
    both = narrowed(before), narrowed(after)
    if any(b"\0" in text for text in both):
        return f"binary: {len(before)} bytes before, {len(after)} now\n"
    if both[0] == both[1]:
        return "" if before == after else "only the encoding differs\n"
    changes = unified_hunks(*map(decode_name, both))
    return escaped(encode_name(f"--- before\n+++ {path}\n{changes}"))
