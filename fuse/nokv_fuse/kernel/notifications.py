"""The notifications with which the filesystem makes the kernel drop what it has cached."""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from nokv.client.inner import Components
from nokv_fuse.metadata.nodes import Name, Node


def _at_once(*_: object) -> asyncio.Future[None]:
    dropped = asyncio.get_running_loop().create_future()
    dropped.set_result(None)
    return dropped


async def look_up(directory: str, path: Components) -> None:
    """Make the kernel walk a path in the mount at `directory`.

    Another process does that, because this one could not end while it waits for its own reply.
    """
    command = [b"/bin/sh", b"-c", b'test -e "$0"', b"/".join((os.fsencode(directory), *path))]
    process = subprocess.Popen(command, env={})  # noqa: ASYNC220  uvloop would copy all memory maps
    try:
        while process.poll() is None:  # noqa: ASYNC110  it takes a few milliseconds
            await asyncio.sleep(0.005)
    finally:
        process.kill()


class Notifications(NamedTuple):
    """The methods of `Device` with these names. The defaults do nothing."""

    invalidate: Callable[[int], asyncio.Future[None]] = _at_once
    drop_end: Callable[[int, int, int, bytes], asyncio.Future[None]] = _at_once
    forget_attributes: Callable[[int], None] = lambda _: None
    forget_files: Callable[[Sequence[Node]], None] = lambda _: None
    forget_names: Callable[[Sequence[Name]], asyncio.Future[None]] = _at_once
    look_up: Callable[[Components], Awaitable[None]] = _at_once
