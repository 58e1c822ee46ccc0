"""The groups of the processes that use the mount. The kernel sends only uid, gid and pid."""

from __future__ import annotations

import os
import pwd
import signal
import struct
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.types.acls import ACL_GROUP
from nokv.types.limits import GROUPS_MAX
from nokv.types.values import Caller
from nokv_fuse.values import Who

KEEP_NS: Final = 1_000_000_000
"""How long the groups of a process are remembered."""

KNOWN_MAX: Final = 4096
"""Processes whose groups are remembered."""


NOBODY: Final = 65534
"""The uid and gid without rights, as for NFS."""

PF_EXITING: Final = 0x04


class Callers:
    """Returns the `Caller` of each request.

    Args:
        clock_ns: a monotonic clock.
        groups_of: returns the supplementary groups of a process.
    """

    def __init__(
        self, clock_ns: Callable[[], int], groups_of: Callable[[Who], tuple[int, ...]] | None = None
    ) -> None:
        self._clock_ns = clock_ns
        self._groups_of = groups_of or groups
        self._known: dict[Who, tuple[int, tuple[int, ...]]] = {}

    def get(self, who: Who, relevant: Iterable[int] = ()) -> Caller:
        """Return the caller with its groups.

        The state machine accepts GROUPS_MAX groups. If the process has more, the `relevant` ones
        come first.
        """
        if who.uid == 0:
            return Caller(0, who.gid)
        now_ns = self._clock_ns()
        read_ns, found = self._known.get(who, (-KEEP_NS, ()))
        if now_ns - read_ns >= KEEP_NS:
            if len(self._known) >= KNOWN_MAX:
                self._known.clear()
            found = self._groups_of(who)
            self._known[who] = now_ns, found
        if len(found) > GROUPS_MAX:
            first = set(relevant)
            found = tuple(sorted(found, key=lambda gid: gid not in first)[:GROUPS_MAX])
        return Caller(who.uid, who.gid, found)


def groups_in(acl: bytes) -> tuple[int, ...]:
    """Return the groups that an ACL names, in the form of its extended attribute."""
    return tuple(gid for tag, _, gid in struct.iter_unpack("<HHI", acl[4:]) if tag == ACL_GROUP)


def as_token(caller: Caller) -> str:
    """Return the `squash` with which all processes count as a token's user; empty without one."""
    return f"{caller.uid}:{caller.gid}" if caller.token else ""


def squashed(who: Who, squash: str) -> Who:
    """Return the process as it counts in a mount with `--squash`, or with `as_token`."""
    if ":" in squash:
        uid, gid = map(int, squash.split(":"))
        return Who(uid, gid, who.pid, is_squashed=True)
    if squash == "all" or (squash == "root" and who.uid == 0):
        return Who(NOBODY, NOBODY, who.pid, is_squashed=True)
    return who


def groups(who: Who) -> tuple[int, ...]:
    """Return the supplementary groups of a process.

    A process in another PID namespace (pid 0) gets the groups that this machine has for its uid.
    """
    if who.is_squashed:
        return ()
    try:
        if who.pid:
            status = Path(f"/proc/{who.pid}/status").read_text("utf-8", "replace")
            line = next(one for one in status.splitlines() if one.startswith("Groups:"))
            return tuple(int(gid) for gid in line.split()[1:])
        return tuple(os.getgrouplist(pwd.getpwuid(who.uid).pw_name, who.gid))
    except OSError, KeyError:  # the process has ended, or the uid has no name here
        return ()


def process_of(thread: int) -> int:
    """Return the id of a thread's process; 0 if it is not visible."""
    try:
        with open(f"/proc/{thread}/status", "rb") as file:
            return int(file.read().partition(b"\nTgid:")[2].split(None, 1)[0])
    except OSError, IndexError:
        return 0


def is_umount(thread: int) -> bool:
    """Return whether a thread belongs to umount(8)."""
    try:
        return Path(f"/proc/{thread}/comm").read_bytes() == b"umount\n"
    except OSError:
        return False


def origin_of(thread: int) -> tuple[int, int, int]:
    """Return a thread's parent, session and start since the boot; zeros if it is not visible."""
    try:
        with open(f"/proc/{thread}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()
        parent, session, ticks = (int(fields[number - 3]) for number in (4, 6, 22))  # proc(5)
    except OSError, IndexError:
        return 0, 0, 0
    return parent, session, ticks * 1_000_000_000 // os.sysconf("SC_CLK_TCK")


def uses_descriptor(thread: int, ino: int) -> bool | None:
    """Return whether a thread's system call may name an inode by a descriptor; None if unknown.

    The kernel sends the same request for chmod(2) and fchmod(2), but repeats only the first after
    ESTALE. A descriptor is always the first argument. If that is hidden, any descriptor counts.
    """
    folder = Path(f"/proc/{thread}/fdinfo")
    try:
        numbers = {one.name for one in folder.iterdir()}
        with suppress(OSError, IndexError):
            first = folder.with_name("syscall").read_bytes().split()[1]
            numbers &= {str(int(first, 16) & 0xFFFFFFFF)}
        texts = ((folder / one).read_bytes() for one in numbers)
        return any(int(one.partition(b"\nino:")[2].split()[0]) == ino for one in texts)
    except OSError, IndexError:  # Linux shows the inode from 5.14 on
        return None


def is_killed(pid: int) -> bool:
    """Return whether a signal ends a thread, or it has ended.

    The kernel turns every deadly signal into a pending SIGKILL of each thread. Once the thread has
    taken it, only its exit code shows the signal.
    """
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()  # from the third one of proc(5) on
    except OSError:
        return True
    flags, pending, exit_code = (int(fields[number - 3]) for number in (9, 31, 52))
    return bool(pending >> (signal.SIGKILL - 1) & 1 or (flags & PF_EXITING and exit_code & 0x7F))
