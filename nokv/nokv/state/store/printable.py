"""Make names and paths printable in error messages.

Under state format 1, a message is part of the replicated result, so every node must write the same
bytes. Escaping therefore does not depend on the Unicode tables of the Python version. It covers
control characters, line and paragraph separators, marks that change the direction of text, and
bytes that are not UTF-8.
"""

from __future__ import annotations

import stat
from itertools import chain
from typing import Final

from nokv.state.store.records import Inode
from nokv.types.values import ROOT_INODE, ROOT_VIEW, At

SHOWN_BYTES: Final = 300
"""Only the end of a longer path is shown, which limits the size of stored results."""

_HIDDEN: Final = {
    code: chr(code).encode("unicode_escape").decode()
    for code in chain(
        range(0x20),
        range(0x7F, 0xA0),
        range(0x2028, 0x202F),
        range(0x2066, 0x206A),
        (0x200E, 0x200F),
    )
}


def printable(name: bytes) -> str:
    """Return a name or path as printable text on one line."""
    text = name[-SHOWN_BYTES:].decode("utf-8", "backslashreplace").translate(_HIDDEN)
    return text if len(name) <= SHOWN_BYTES else f"...{text}"


def printable_at(at: At, name: bytes = b"") -> str:
    """Return the printable path of a command's address. Below an inode it is a relative path."""
    parts = (*at.path, name) if name else at.path
    absolute = (at.view, at.inode) == (ROOT_VIEW, ROOT_INODE)
    return printable(b"/" * absolute + b"/".join(parts)) or f"inode {at.view}:{at.inode}"


def special_kind(inode: Inode) -> str:
    """Return the type of an inode that is neither a regular file nor a directory, for an error."""
    return "a symbolic link" if stat.S_ISLNK(inode.mode) else "a device, FIFO or socket"
