"""A seccomp filter for the parts of the kernel that namespaces do not separate."""

from __future__ import annotations

import errno
import struct
from typing import Final, NamedTuple

from nokv.errors import ConfigError


class Machine(NamedTuple):
    """An architecture's AUDIT_ARCH, and its numbers of system calls."""

    arch: int
    socket: int
    mount: int
    keyrings: tuple[int, ...]
    """add_key(2), request_key(2) and keyctl(2)."""


MACHINES: Final = {
    "x86_64": Machine(0xC000003E, 41, 165, (248, 249, 250)),
    "aarch64": Machine(0xC00000B7, 198, 40, (217, 218, 219)),
}
IO_URING_SETUP: Final = 425
"""A ring could create sockets without socket(2)."""
FSOPEN: Final = 430
X32: Final = 0x40000000
AF_VSOCK: Final = 40
"""Leads to the host of a virtual machine from every network namespace."""

LOAD, IF_EQUAL, IF_AT_LEAST, RETURN = 0x20, 0x15, 0x35, 0x06
NUMBER, ARCH, FIRST_ARGUMENT = 0, 4, 16
ALLOW, FAIL, KILL = 0x7FFF0000, 0x00050000, 0x80000000


def build_filter(name: str, *, is_root: bool) -> bytes:
    """Return the BPF program for a machine of uname(2).

    Root may not mount in a nested namespace, because it owns the files of the kernel's filesystems.

    Raises:
        ConfigError: the machine is unknown.
    """
    if name not in MACHINES:
        raise ConfigError(f"the sandbox needs {' or '.join(MACHINES)}, and this is {name}")
    machine, absent = MACHINES[name], (RETURN, 0, 0, FAIL | errno.ENOSYS)
    steps = [(LOAD, 0, 0, ARCH), (IF_EQUAL, 1, 0, machine.arch), (RETURN, 0, 0, KILL)]
    steps += [(LOAD, 0, 0, NUMBER), (IF_AT_LEAST, 0, 1, X32), absent]
    mounting = (machine.mount, FSOPEN) if is_root else ()
    for number in (*machine.keyrings, IO_URING_SETUP, *mounting):
        steps += [(IF_EQUAL, 0, 1, number), absent]
    steps += [(IF_EQUAL, 0, 3, machine.socket), (LOAD, 0, 0, FIRST_ARGUMENT)]
    steps += [(IF_EQUAL, 0, 1, AF_VSOCK), absent, (RETURN, 0, 0, ALLOW)]
    return b"".join(struct.pack("HBBI", *step) for step in steps)
