"""Decides which requests fail because an earlier process of the mount has crashed."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from typing import Any, Final

from nokv_fuse.kernel import protocol
from nokv_fuse.kernel.callers import KNOWN_MAX, origin_of, process_of
from nokv_fuse.kernel.protocol import Header, Opcode

SYNCS: Final = frozenset({Opcode.FSYNC, Opcode.FSYNCDIR})

REPEATED: Final = SYNCS | {
    *(Opcode.LOOKUP, Opcode.GETATTR, Opcode.READLINK, Opcode.ACCESS, Opcode.STATFS),
    *(Opcode.GETXATTR, Opcode.LISTXATTR, Opcode.READ, Opcode.LSEEK),
    *(Opcode.OPENDIR, Opcode.READDIR, Opcode.READDIRPLUS, Opcode.RELEASEDIR),
    *(Opcode.FLUSH, Opcode.RELEASE, Opcode.GETLK, Opcode.SETLK, Opcode.SETLKW),
}
"""Requests that may run twice. A handle that has lost changes or locks refuses them by itself, and
a lock that the first attempt got has ended with its session."""


def may_repeat(opcode: int, arguments: Any) -> bool:  # noqa: ANN401
    """Return whether a request may run again although it may have had its effect."""
    if opcode == Opcode.OPEN:
        return not arguments.flags & os.O_TRUNC
    if opcode == Opcode.IOCTL:
        return bool(arguments.command != protocol.FS_IOC_SETFLAGS)
    return opcode in REPEATED


@dataclass
class Loss:
    """Changes of write-back that a crash has lost, although their calls had succeeded.

    A sync promises that all earlier changes are stored. A change may depend on them, as the rename
    of a new file does. So each thread that was running gets one error at its next sync, and one at
    its next change. The first sync fails in any case.
    """

    time_ns: int
    """Since the boot."""
    notified: set[tuple[bool, int]] = field(default_factory=set)
    """Whether a sync or a change has failed, and one of the ids of `_affected`."""
    _checked: set[tuple[bool, int]] = field(default_factory=set)
    """The same for recent callers, so that their next requests do not read /proc."""

    def refuses(self, request: Header, *, is_change: bool) -> bool:
        """Return whether a request has to report the loss, and note that it did."""
        is_sync, thread = request.opcode in SYNCS, request.pid
        if not thread and request.opcode == Opcode.WRITE:  # the kernel writes a mapping
            return False
        if not (is_sync or is_change) or (is_sync, thread) in self._checked:
            return False
        if len(self._checked) >= KNOWN_MAX:
            self._checked.clear()
        self._checked.add((is_sync, thread))
        new = {(is_sync, one) for one in self._affected(thread)} - self.notified
        if is_sync and not any(was_sync for was_sync, _ in self.notified):
            new.add((is_sync, thread))
        self.notified |= new
        return bool(new)

    def _affected(self, thread: int) -> list[int]:
        """Return a thread's id and the negative id of its process, each if it was running.

        A script acts through new programs. So a new process counts as its nearest ancestor in the
        same session that was running. All threads outside of this PID namespace have the id 0.
        """
        process = process_of(thread)
        _, session, started_ns = origin_of(thread)
        if started_ns <= self.time_ns:
            return [thread, -process]
        while process:
            parent, other_session, started_ns = origin_of(process)
            if other_session != session:
                break
            if started_ns <= self.time_ns:
                return [-process]
            process = parent
        return []
