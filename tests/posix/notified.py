"""A mount with one file, whose reads make the kernel drop it.

`python notified.py DIR [hang|names]`. Looking up `forget` makes the kernel forget the file;
with `names`, as before Linux 6.18.
"""

from __future__ import annotations

import asyncio
import os
import sys

from nokv.errors import NotFound
from nokv.types.values import Attr
from nokv_fuse.bindings.direct import Binding
from nokv_fuse.filesystem import Filesystem
from nokv_fuse.kernel import protocol
from nokv_fuse.kernel.device import Device
from nokv_fuse.kernel.notifier import aborted_if_killed
from nokv_fuse.metadata.nodes import Node
from nokv_fuse.values import Entry, Opened, Who

SIZE = 100_000


class OneFile(Filesystem):
    """Answers for the root and the file 2."""

    def __init__(self, device: Device, how: str) -> None:
        self.device = device
        self.how = how

    async def getattr(self, _: Who, node: int, __: int | None) -> Entry:
        mode = 0o40755 if node == 1 else 0o100644
        return Entry(node, node, Attr(0, node, mode, 0, 0, 1, SIZE, 0, 0, 0, 1, 1), 1.0)

    async def lookup(self, who: Who, _: int, name: bytes) -> Entry:
        if name == b"forget":
            self.device.forget_files([Node(2, 0, 2, name=(1, b"f"))])
            raise NotFound
        return await self.getattr(who, 2, None)

    async def open(self, _: Who, node: int, __: int) -> Opened:
        return Opened(node)

    async def read(self, node: int, _: int, size: int, **__: bool) -> bytes:
        self.device.invalidate(node)
        await asyncio.sleep(1000 if self.how == "hang" else 0.1)
        return bytes(size)

    def forget(self, node: int, _: int) -> None:
        print("forgotten:", node, flush=True)


async def main(directory: str, how: str = "") -> None:
    if how == "names":
        vars(protocol)["MINOR_PRUNE"] = 1000
    with aborted_if_killed(directory):
        device = Device("one file", directory)
        one = OneFile(device, how)
        print(os.getpid(), flush=True)
        await device.serve(Binding(one, device.reply).receive)
        device.close()


asyncio.run(main(*sys.argv[1:]))
