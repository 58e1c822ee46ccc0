"""A time in `.nokv/history` remains while its files are read, and only then."""

import asyncio
import errno
import os
import time

import pytest
from tests.unit.client.loopback import client
from tests.unit.fuse.calls import ROOT
from tests.unit.fuse.snapshot.test_dot_nokv import Kernel

from nokv.errors import PermissionDenied
from nokv.types.moments import MINUTES, HoldMoment, RecordMoment, SetHistory
from nokv.types.values import At
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.snapshot.dot_nokv import HISTORY, SnapshotDirectory
from nokv_fuse.snapshot.holds import HOLDS_MAX


def refuse_root(requests):
    """Refuse holds of the root, as the cluster does for a token with a scope below it."""
    do = requests.do

    async def do_in_scope(op, *arguments, **options):
        if isinstance(op, HoldMoment) and op.at == At():
            raise PermissionDenied
        return await do(op, *arguments, **options)

    requests.do = do_in_scope


@pytest.mark.parametrize("may_read_root", [True, False])
def test_only_the_times_that_were_read_last_remain(monkeypatch, may_read_root):
    async def times(snapshots):
        handle = (await snapshots.opendir(ROOT, HISTORY)).handle
        found = await snapshots.readdir(handle, 2, plus=False)
        return [b".nokv/history/%s/f" % one.name for one in found]

    async def pass_minutes(cluster, fs):
        for minute in range(MINUTES + 1):
            monkeypatch.setattr(time, "time_ns", (time.time_ns() + 10**9).__int__)
            await fs.write_bytes("/f", b"%d" % minute)
            cluster.internal(RecordMoment())

    async def main():
        async with client(1) as (cluster, fs):
            cluster.internal(SetHistory(is_on=True))
            live = LiveFilesystem(fs)
            if not may_read_root:
                refuse_root(live.requests)
            kernel = Kernel(live, snapshots := SnapshotDirectory(fs, live, live))
            await pass_minutes(cluster, fs)
            first = await times(snapshots)
            for minute, path in enumerate(first[: HOLDS_MAX + 1]):
                assert await kernel.read(path) == b"%d" % minute
            for path in first:
                await kernel.walk(path)
            await pass_minutes(cluster, fs)
            assert sorted({*first} & {*await times(snapshots)}) == first[1 : HOLDS_MAX + 1]
            assert await kernel.read(first[1]) == b"1"
            with pytest.raises(OSError, match=os.strerror(errno.ESTALE)):
                await kernel.read(first[0])
            for name in (b"x", b"\xff", b"2027-1-2T3:4:5Z"):
                with pytest.raises(FileNotFoundError):
                    await kernel.walk(b".nokv/history/" + name)
            await kernel.binding.finish()
            await live.close()

    asyncio.run(main())
