"""Finds free loopback ports and reserves them.

The ports are below the range for outgoing connections. Otherwise such a connection could take a
server's port while the server is down, and a client could even connect to itself.

Other programs may choose ports in the same way, for example tests that run in parallel. So each
port remains reserved until this process ends or releases it: a socket that never listens is bound
to it. Servers can still bind to the port, repeatedly, because they use SO_REUSEADDR. A search
without SO_REUSEADDR finds it taken (socket(7)).
"""

from __future__ import annotations

import os
import random
import socket
from collections.abc import Iterable
from pathlib import Path

LOWEST = 10_240
TRIES = 2_000
RESERVED_MAX = 512
"""Maximum number of reserved ports, because each needs a file descriptor. Beyond it, the oldest is
released."""

_reserved: dict[int, int] = {}
"""Port -> file descriptor of the socket that reserves it, oldest first."""


def _below_outgoing() -> int:
    """Return the lowest port for outgoing connections (ip(7), ip_local_port_range)."""
    try:
        text = Path("/proc/sys/net/ipv4/ip_local_port_range").read_text(encoding="ascii")
        return int(text.split()[0])
    except OSError, ValueError, IndexError:
        return 32_768


def is_free(port: int) -> bool:
    """Return whether a server could listen on this loopback port now, reserved or not."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def free_ports(count: int, rng: random.Random | None = None) -> list[int]:
    """Find and reserve unused loopback ports.

    Raises:
        OSError: there are not enough free ports.
    """
    assert count <= RESERVED_MAX
    rng = rng or random.Random()
    top = _below_outgoing()
    found: list[int] = []
    for _ in range(TRIES):
        if len(found) == count:
            return found
        port = _reserve(rng.randrange(LOWEST, top) if top > LOWEST + count else 0)
        if port:
            found.append(port)
    message = f"cannot find {count} free ports between {LOWEST} and {top}"
    raise OSError(message)


def release_ports(ports: Iterable[int]) -> None:
    """Release reserved ports. Others are ignored."""
    for port in ports:
        if (fd := _reserved.pop(port, None)) is not None:
            os.close(fd)


def _reserve(port: int) -> int:
    """Reserve a port (0: any) for the life of this process. Return it, or 0 if it is taken."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as sock:
        try:
            sock.bind(("127.0.0.1", port))
        except OSError:
            return 0
        # Set this only after bind has proved that the port is free. From now on, a server can bind
        # to it.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        got: int = sock.getsockname()[1]
        _reserved[got] = sock.detach()
    if len(_reserved) > RESERVED_MAX:
        release_ports([next(iter(_reserved))])
    return got
