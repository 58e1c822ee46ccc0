"""Libraries write and map their files on a mount."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.posix.conftest import Namespace
from tests.posix.test_sessions import run

from nokv.local.cluster import LocalCluster

pytestmark = [pytest.mark.cluster, pytest.mark.fuse]


@pytest.fixture(params=[(), ("--write-back",)], ids=["plain", "write-back"])
def mounted(
    nokv_cluster: LocalCluster, top: str, tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[Namespace]:
    with Namespace(nokv_cluster.addresses, tmp_path) as namespace:
        namespace.nokv("workspace", "create", top)
        namespace.mount("--subdir", top, *request.param)
        yield namespace
        namespace.unmount()


def test_a_checkpoint_of_torch(mounted: Namespace) -> None:
    script = f"""{sys.executable} - <<'END'
import os, torch
path, weights = os.environ["M"] + "/checkpoint.pt", torch.arange(3_000_000)
torch.save({{"weights": weights}}, path)
assert all(torch.load(path, mmap=mapped)["weights"].equal(weights) for mapped in (False, True))
END"""
    mounted.shell(script, timeout_s=120)


def test_pyarrow_and_zarr_have_the_result_of_a_local_filesystem(mounted: Namespace) -> None:
    script = Path(__file__).with_name("columns.py")
    expected = run(mounted, "/mnt/local", script)
    assert run(mounted, f"{mounted.directory}/columns", script) == expected
