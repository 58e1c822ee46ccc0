"""All mounts show the same times for a file, also the ctime from before close(2)."""

from __future__ import annotations

import asyncio
import os

import pytest
from tests.unit.client.loopback import cluster
from tests.unit.fuse.calls import ROOT, close, make, write

from nokv.types.formats import CTIME_FORMAT, FOREIGN_FORMAT, STATE_FORMAT
from nokv.types.limits import CHUNK_BYTES
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.values import Changes

CALLS = {
    "write": lambda fs, _, handle: write(fs, handle, 0, b"new"),
    "far": lambda fs, _, handle: write(fs, handle, 2 * CHUNK_BYTES, b"new"),
    "append": lambda fs, _, handle: write(fs, handle, 0, b"new", append=True),
    "cut": lambda fs, node, handle: fs.setattr(ROOT, node, Changes(size=1), handle),
    "times": lambda fs, node, _: fs.setattr(ROOT, node, Changes(atime_ns=5, mtime_ns=6), None),
    "xattr": lambda fs, node, _: fs.setxattr(ROOT, node, b"user.a", b"", 0),
}


async def times(fs: LiveFilesystem) -> tuple[int, int, int]:
    attr = (await fs.lookup(ROOT, 1, b"f")).attr
    return attr.atime_ns, attr.mtime_ns, attr.ctime_ns


@pytest.mark.parametrize("state_format", [FOREIGN_FORMAT, STATE_FORMAT])
@pytest.mark.parametrize("is_new", [True, False])
@pytest.mark.parametrize(
    "calls", ["write", "write far", "append", "write cut", "times", "write times xattr"]
)
def test_times_after_a_close(state_format: int, calls: str, *, is_new: bool) -> None:
    async def main() -> None:
        async with cluster(1, state_format=state_format) as running, running.connect() as client:
            writer, other = LiveFilesystem(client), LiveFilesystem(client)
            entry, handle = await make(writer, b"f", b"" if is_new else b"old")
            if not is_new:
                await close(writer, handle)
                handle = (await writer.open(ROOT, entry.node, os.O_WRONLY)).handle
            for call in calls.split():
                await CALLS[call](writer, entry.node, handle)
            before = await times(writer)
            await close(writer, handle)
            if state_format >= CTIME_FORMAT:
                assert await times(other) == await times(writer)
            if state_format >= CTIME_FORMAT and "xattr" in calls:
                assert await times(writer) > before, "others have seen that ctime without the bytes"
            elif state_format >= CTIME_FORMAT or calls != "append":  # it is published meanwhile
                assert await times(writer) == before
            await writer.close()
            await other.close()

    asyncio.run(main())
