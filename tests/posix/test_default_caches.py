"""The volume decides which caches a mount has, unless the mount's options or variables do."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from tests.posix.conftest import NOKV, Namespace

from nokv.local.cluster import LocalCluster

pytestmark = pytest.mark.fuse


@pytest.mark.more
def test_options_outrank_variables_and_these_the_volume(tmp_path: Path) -> None:
    with LocalCluster.start(1) as cluster, Namespace(cluster.addresses, tmp_path) as space:

        def caches(variable: str, *options: str) -> bool:
            space.set_variable("NOKV_CACHE_METADATA", variable)
            space.mount(*options)
            stats = json.loads(space.nokv("stats", str(space.directory), "--json"))
            space.unmount()
            return stats.get("delegations") is not None

        assert caches("")
        assert not caches("0")
        assert not caches("1", "--no-cache-metadata")
        assert not caches("", "--uncached")
        assert space.run(*NOKV, "volume", "caches", "off").returncode
        space.set_variable("NOKV_TOKEN", cluster.folder.token)
        space.nokv("volume", "caches", "off")
        assert not json.loads(space.nokv("volume", "show"))["mount_caches"]
        assert "nokv volume caches on" in space.run(*NOKV, "doctor").stdout
        assert not caches("")
        assert caches("1")
        assert caches("0", "--cache-metadata")
