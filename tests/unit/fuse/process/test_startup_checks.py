"""Starting a mount."""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path

import pytest
from tests.unit.client.loopback import cluster, served

from nokv.client.connect import connect
from nokv.errors import ConfigError
from nokv_fuse.process.serve import run
from nokv_fuse.settings import Settings


def test_a_mount_does_not_hide_its_own_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "below"))
    serving = run(connect("127.0.0.1:1"), "nokv", str(tmp_path), lambda _: None, Settings(1.0))
    with pytest.raises(ConfigError):
        asyncio.run(serving)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")  # the cluster is a thread
def test_a_mount_does_not_hide_its_objects(tmp_path: Path) -> None:
    bucket = tmp_path / "bucket"
    bucket.mkdir()
    with served(bucket) as address:
        serving = run(connect(address), "nokv", str(tmp_path), lambda _: None, Settings(1.0))
        with pytest.raises(ConfigError, match="bucket"):
            asyncio.run(serving)


def test_a_mount_names_the_nodes_that_are_too_old(tmp_path: Path) -> None:
    async def test() -> None:
        async with cluster(1, state_format=1) as running:
            connecting = running.connect()
            with pytest.raises(ConfigError, match="mount that can write: 1"):
                await run(connecting, "nokv", str(tmp_path), lambda _: None, Settings(1.0))

    asyncio.run(test())
