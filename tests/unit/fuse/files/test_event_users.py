"""A mount stores changes as root, but their events name the user who has made them."""

from __future__ import annotations

import asyncio
import os
from contextlib import AsyncExitStack

import pytest
from tests.unit.client.loopback import client
from tests.unit.fuse.writeback.programs import Program, mounted

from nokv.types.values import Caller
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.values import Who


@pytest.mark.parametrize("has_write_back", [False, True])
@pytest.mark.parametrize(
    "flags", [os.O_WRONLY, os.O_WRONLY | os.O_TRUNC, os.O_WRONLY | os.O_APPEND]
)
def test_a_write_names_its_user_and_not_the_owner(flags: int, *, has_write_back: bool) -> None:
    async def main() -> None:
        async with client(1) as (cluster, sdk), cluster.connect() as fs, AsyncExitStack() as stack:
            await sdk.workspaces.create("/w")
            await sdk.write_bytes("/w/f", b"old")
            await sdk.chown("/w/f", 2001, 2001)
            await sdk.chmod("/w/f", 0o666)
            watch = await stack.enter_async_context(sdk.watch("/w"))
            if has_write_back:
                program, path = await stack.enter_async_context(mounted(fs, "/w")), "f"
            else:
                program, path = Program(live := LiveFilesystem(fs)), "w/f"
                stack.push_async_callback(live.close)
            program.who = Who(2002, 2002, 0)
            handle = await program.open(path, flags)
            await program.write(handle, 0, b"new", append=bool(flags & os.O_APPEND))
            await program.fs.fsync(handle)
            await program.close(handle)
            assert {one.uid for one in await watch.take(timeout_s=30)} == {2002}

    asyncio.run(main())


@pytest.mark.parametrize(
    ("uid", "principal", "named"),
    [(0, "7", 7), (5, "7", 5), (0, "", 0), (0, "alice", 0), (0, "²", 0), (0, "9" * 30, 0)],
)
def test_only_root_names_another_user(uid: int, principal: str, named: int) -> None:
    assert Caller(uid, principal=principal).event_uid == named
