"""Check HEAD, refs, reflogs and index of an untrusted source, before they arrive as files."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from dulwich.objects import Commit

from nokv.client.paths import decode_name
from nokv.client.versions.git import layout
from nokv.client.versions.git.checkout import HEAD, LIST_BYTES_MAX, resolve
from nokv.client.versions.git.transfer import Transfer
from nokv.client.versions.merging.repositories.following import Sides

_LOG_LINE: Final = rb"([0-9a-f]{%d}) ([0-9a-f]{%d}) "


def flaw(sides: Sides, files: Iterable[bytes], transfer: Transfer | None) -> str:
    """Return what git would not have written, or nothing. This blocks.

    `files` are those that the source has changed. Without `transfer`, only their syntax is checked.
    """
    try:
        _check(sides, files, transfer)
    except ValueError as error:
        return str(error)
    return ""


def _check(sides: Sides, files: Iterable[bytes], transfer: Transfer | None) -> None:
    base, source, _ = sides
    if not source.is_repository:
        raise _damaged(HEAD)
    needed = set(source.index.staged_since(base.index).values())
    for path in files:
        is_stub = path == b"refs/heads" and b"reftable" in source.entries
        if path.startswith(b"logs"):
            needed |= _logged(sides, path)
        elif path.startswith(b"refs/") and path not in source.loose and not is_stub:
            raise _damaged(path)
    for name, _ in sorted(source.refs.items() - base.refs.items()):
        is_branch, value = name.startswith((HEAD, b"refs/heads/")), resolve(source.refs, name)
        if (layout.KEPT_REFS + b"/").startswith(name + b"/"):
            raise _damaged(name)
        if transfer and is_branch and value and not isinstance(transfer.parsed(value), Commit):
            raise _damaged(name)
    if transfer and transfer.missing(needed):
        raise ValueError("the source's index or reflog names a missing object")


def _logged(sides: Sides, path: bytes) -> set[bytes]:
    """Return the ids in the new lines of a reflog."""
    old, new = (set(one.folder.read(path, LIST_BYTES_MAX).split(b"\n")) for one in sides[:2])
    digits, ids = sides.source.form.hex_length, set[bytes]()
    for line in new - old:
        if not (found := re.match(_LOG_LINE % (digits, digits), line)):
            raise _damaged(path)
        ids.update(found.groups())
    return ids - {b"0" * digits}


def _damaged(path: bytes) -> ValueError:
    return ValueError(f"the source's {decode_name(path)} is damaged")
