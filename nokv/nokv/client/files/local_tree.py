"""Scan local trees, also into a publish plan. Blocking: call it in a thread."""

from __future__ import annotations

import errno
import os
import stat
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from nokv.client.entries import copied_mode
from nokv.client.files.publish_plan import Plan, PlannedDirectory, PlannedFile, PlannedLink
from nokv.client.paths import Components, decode_name
from nokv.client.scratch import Spool, sort_names
from nokv.errors import (
    IsADirectory,
    NameTooLong,
    NoSpace,
    NotADirectory,
    NotSupported,
    Remedy,
    SourceChanged,
)
from nokv.progress import report_count
from nokv.types.limits import DEPTH_MAX, NAME_BYTES_MAX, UINT63_MAX

MODE_BITS = 0o7777

EFFECTIVE = os.access in os.supports_effective_ids

CLAMPED = "times before 1970 or after 2262 are stored as the nearest possible one"
"""Text of the warning, which Python shows once."""


def mtime_of(found: os.stat_result) -> int:
    """Return a local file's modification time, or the nearest one that the cluster can store."""
    if 0 <= found.st_mtime_ns <= UINT63_MAX:
        return found.st_mtime_ns
    warnings.warn(CLAMPED, stacklevel=1)
    return min(max(found.st_mtime_ns, 0), UINT63_MAX)


def mode_of(found: os.stat_result) -> int:
    """Return the permission bits for the copy of a local file."""
    return copied_mode(found.st_mode, (found.st_uid, found.st_gid), (os.geteuid(), os.getegid()))


def walk(
    local: str, onerror: Callable[[tuple[Components, OSError]], object]
) -> Iterator[tuple[Components, os.stat_result]]:
    """Yield the relative path and status of everything below a local directory, parents first.

    Links below it are not followed. `onerror` gets each directory that cannot be read to its end.
    """
    waiting: Spool[Components] = Spool(tuple, tuple)
    waiting.append(())
    while waiting:
        directory, below = waiting.pop(), Spool[Components](tuple, tuple)
        here = b"/".join((os.fsencode(local), *directory))
        try:
            with os.scandir(here) as entries:
                for name in sort_names(entry.name for entry in entries):
                    path, info = (*directory, name), os.lstat(here + b"/" + name)
                    yield path, info
                    if stat.S_ISDIR(info.st_mode):
                        below.append(path)
        except NoSpace:
            raise
        except OSError as error:
            onerror((directory, error))
        waiting.extend(reversed(below))


def _pack(file: PlannedFile) -> tuple[object, ...]:
    path, source, size, mode, mtime_ns, before = file
    assert before is not None
    named = before.st_mtime_ns, before.st_ctime_ns, before.st_blocks
    return path, str(source), size, mode, mtime_ns, tuple(before), *named


def _unpack(row: tuple[Any, ...]) -> PlannedFile:
    path, source, size, mode, mtime_ns, status, modified_ns, changed_ns, blocks = row
    named = {"st_mtime_ns": modified_ns, "st_ctime_ns": changed_ns, "st_blocks": blocks}
    return PlannedFile(path, Path(source), size, mode, mtime_ns, os.stat_result(status, named))


def scan(local: str, *, skip_special: bool) -> Plan:
    """Return the plan for a local tree, ordered by the bytes of the names.

    Args:
        local: the directory. It may be a symbolic link; links below it are published as links.
        skip_special: skip FIFOs, sockets and devices.

    Raises:
        NotADirectory: `local` is not a directory.
        NotSupported: the tree contains a FIFO, socket or device.
        SourceChanged: a file or directory disappeared during the scan.
        OSError: the tree cannot be read.
    """
    root = os.fsencode(local)
    try:
        found = Path(local).stat()
    except NotADirectoryError:
        raise NotADirectory("{!r} is not a local directory", local) from None
    if not stat.S_ISDIR(found.st_mode):
        raise NotADirectory("{!r} is not a local directory", local, hint=Remedy.PUT_FILE)
    plan = Plan(
        PlannedDirectory((), found.st_mode & MODE_BITS, mtime_of(found)), Spool(_pack, _unpack)
    )

    def fail(unread: tuple[Components, OSError]) -> None:
        directory, error = unread
        if isinstance(error, FileNotFoundError):
            here = decode_name(b"/".join((root, *directory)))
            raise SourceChanged(f"{here!r} changed during the scan") from error
        raise error

    for path, info in walk(local, fail):
        full, mtime_ns = b"/".join((root, *path)), mtime_of(info)
        if len(path[-1]) > NAME_BYTES_MAX:
            raise NameTooLong(f"{decode_name(full)!r} has a name over {NAME_BYTES_MAX} bytes")
        if stat.S_ISDIR(info.st_mode):
            if len(path) > DEPTH_MAX:
                raise NameTooLong(f"{local!r} is nested more than {DEPTH_MAX} directories deep")
            plan.directories.append(PlannedDirectory(path, info.st_mode & MODE_BITS, mtime_ns))
        elif stat.S_ISREG(info.st_mode):
            mode = mode_of(info)
            source = Path(os.fsdecode(full))
            if not os.access(full, os.R_OK, effective_ids=EFFECTIVE):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(source))
            plan.files.append(PlannedFile(path, source, info.st_size, mode, mtime_ns, info))
            report_count("listing files", len(plan.files))
        elif stat.S_ISLNK(info.st_mode):
            plan.links.append(PlannedLink(path, _target(full), mtime_ns))
        elif not skip_special:
            raise NotSupported(
                f"{decode_name(full)!r} is a FIFO, socket or device", hint=Remedy.SKIP_SPECIAL
            )
    return plan


def _target(path: bytes) -> bytes:
    try:
        return os.readlink(path)  # noqa: PTH115  bytes in, bytes out
    except OSError as error:
        raise SourceChanged(f"{decode_name(path)!r} changed during the scan") from error


def check_file(local: str) -> os.stat_result:
    """Return the status of a local regular file (blocking).

    Raises:
        IsADirectory, NotSupported: it is not a regular file.
        OSError: its status cannot be read.
    """
    found = Path(local).stat()
    if stat.S_ISDIR(found.st_mode):
        raise IsADirectory("{!r} is a local directory", local, hint=Remedy.PUT_TREE)
    if not stat.S_ISREG(found.st_mode):
        raise NotSupported("{!r} is not a regular file", local, hint=Remedy.PUT_STREAM)
    return found
