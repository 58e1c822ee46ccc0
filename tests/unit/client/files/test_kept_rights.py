"""A file that is too large for one command gets a new inode. Access must not change with it."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest
from tests.merging.together.rights import ACCESS, AUDITOR, GROUP, PEOPLE, acl
from tests.unit.client import loopback

from nokv.client.files import segmented_upload
from nokv.state.ops.contents import copy
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES
from nokv.types.values import Caller


@pytest.mark.parametrize("way", ["put_file", "copy"])
@pytest.mark.parametrize(
    "writer", [Caller(), Caller(1000, GROUP), Caller(AUDITOR, 9)], ids=["root", "owner", "other"]
)
def test_the_readers_remain(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str, writer: Caller
) -> None:
    monkeypatch.setattr(segmented_upload, "SEGMENT_BYTES", BLOCK_BYTES)
    monkeypatch.setattr(copy, "COPY_CHUNKS_MAX", 1)
    (tmp_path / "large").write_bytes(b"x" * (BLOCK_BYTES + 1))

    async def run() -> None:
        async with loopback.client(1) as (cluster, root), cluster.connect(caller=writer) as fs:
            await root.mkdir("/d", 0o777)
            old = await root.write_bytes("/d/f", b"old")
            await root.chown("/d/f", 1000, GROUP)
            await root.setxattr("/d/f", ACCESS, acl(0o600, AUDITOR, 6))
            if way == "copy":
                await fs.write_bytes("/d/large", b"x" * 5000)
                await fs.patch("/d/large", CHUNK_BYTES, b"x")
                new = await fs.copy("/d/large", "/d/f")
            else:
                new = await fs.put_file(tmp_path / "large", "/d/f")
            assert new.inode != old.inode
            for one in PEOPLE:
                async with cluster.connect(caller=one) as reader:
                    assert await reader.access("/d/f", os.R_OK) == (one.uid in (1000, AUDITOR))

    asyncio.run(run())
