"""Passes connections from the machine's loopback to servers in the sandbox."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from nokv.errors import UsageError
from nokv.host.parent_death import set_parent_death_signal
from nokv_fuse.sandbox.grants import Published
from nokv_fuse.sandbox.proxy import Proxy, connect_first


def listen(port: Published) -> socket.socket:
    """Return the listener outside. Raises UsageError if its port is not available."""
    try:
        return socket.create_server(("127.0.0.1", port.outside))
    except OSError as error:
        message = f"cannot publish port {port.outside}: {os.strerror(error.errno or 0)}"
        raise UsageError(message, hint=f"take any free port: --publish 0:{port.inside}") from None


def start_relay(listeners: Mapping[socket.socket, int]) -> None:
    """Fork a process that connects each listener to its port, until this process ends.

    Call it in the sandbox's network. The listeners remain in the network where they were made.
    """
    parent = os.getpid()
    if not listeners or os.fork():
        return
    try:
        set_parent_death_signal(signal.SIGKILL)
        kept = {0, 1, 2, *(one.fileno() for one in listeners)}
        for fd in {int(one.name) for one in Path("/proc/self/fd").iterdir()} - kept:
            with suppress(OSError):  # the descriptor of the listing
                os.close(fd)
        if os.getppid() == parent:
            asyncio.run(_relay(listeners))
    finally:
        os._exit(1)


async def _relay(listeners: Mapping[socket.socket, int]) -> None:
    proxy = Proxy(lambda _, port: connect_first(("127.0.0.1", "::1"), port), lambda *_: None)
    async with proxy.serving({one: ("localhost", port) for one, port in listeners.items()}):
        await asyncio.Future()
