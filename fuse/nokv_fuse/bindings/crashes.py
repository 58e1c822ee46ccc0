"""Decides which requests fail because an earlier process of the mount has crashed."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from typing import Any, Final

from nokv_fuse.kernel import protocol
from nokv_fuse.kernel.callers import process_of, started_ns
from nokv_fuse.kernel.protocol import Opcode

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

    A sync promises that all earlier changes are stored, and their files may be closed. So the first
    sync fails, and that of each thread and each process that was running.
    """

    time_ns: int
    """Since the boot."""
    told: set[int] = field(default_factory=set)
    """The threads whose sync has failed, and the negative ids of their processes. All outside of
    this PID namespace have the id 0."""

    def tell(self, thread: int) -> bool:
        """Return whether the sync of a thread has to fail, and note that it did."""
        if thread in self.told:
            return False
        ids = {thread, -process_of(thread)}
        if self.told and all(started_ns(abs(one)) > self.time_ns for one in ids - self.told):
            return False
        self.told |= ids
        return True
