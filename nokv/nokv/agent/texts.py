"""Functions on texts: replace the only occurrence of a part, and compare two versions."""

from __future__ import annotations

import difflib
import io
import os
from typing import Final

from nokv.errors import FileTooLarge, InvalidArgument

DIFF_LINES_MAX: Final = 20_000
"""Most lines that are compared, because the time grows faster than their number."""

_NO_NEWLINE: Final = b"\n\\ No newline at end of file\n"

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


def replace_once(data: bytes, old: str, new: str) -> bytes:
    """Return the data with the only occurrence of `old` replaced.

    Raises:
        InvalidArgument: `old` is empty or missing, or occurs more than once.
    """
    wanted, at = encoded(old), -1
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
    return data[: found[0]] + encoded(new) + data[found[0] + len(wanted) :]


def unified(path: str, before: bytes, after: bytes) -> str:
    """Return a unified diff; of binary files only the sizes.

    Raises:
        FileTooLarge: one of them has more than DIFF_LINES_MAX lines.
    """
    if b"\0" in before or b"\0" in after:
        return f"binary: {len(before)} bytes before, {len(after)} now\n"
    old, new = (io.BytesIO(text).readlines() for text in (before, after))
    if max(len(old), len(new)) > DIFF_LINES_MAX:
        message = f"{path} has {max(len(old), len(new))} lines; the limit is {DIFF_LINES_MAX}"
        raise FileTooLarge(message, hint="read the parts that matter")
    rows = difflib.diff_bytes(difflib.unified_diff, old, new, b"before", os.fsencode(path))
    ended = (row if row.endswith(b"\n") else row + _NO_NEWLINE for row in rows)
    return b"".join(ended).decode(errors="backslashreplace")
