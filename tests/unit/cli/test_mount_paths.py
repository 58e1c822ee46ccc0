"""Relative paths of files in a mount. `tests/posix` uses them on a real one."""

from __future__ import annotations

import argparse

import pytest

from nokv.cli import mount_paths
from nokv.cli.connection import find_cluster
from nokv.cli.mount_paths import Place
from nokv.cli.paths import CREATE, READ, locate
from nokv.errors import UsageError

PLACES = {
    "a": Place("/top/a", "/mnt", "here:1", "one"),
    "../b": Place("/b", "/mnt", "here:1", "one"),
    "other": Place("/c", "/other", "there:1", "two"),
}


@pytest.fixture(autouse=True)
def _mounted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mount_paths, "find", PLACES.get)
    monkeypatch.delenv("NOKV_CLUSTER", raising=False)


def given(source: str, target: str, cluster: str | None = None) -> argparse.Namespace:
    old, new = READ.but(follows=True), CREATE.but(follows=True)
    return argparse.Namespace(source=old(source), target=new(target), cluster=cluster)


def test_the_mount_decides_about_path_and_cluster() -> None:
    options = given("a", "../b")
    locate(options)
    assert (options.source, options.target) == ("/top/a", "/b")
    assert options.source.role.matches
    assert find_cluster(options) == ("here:1", "one")


def test_named_addresses_must_lead_to_the_cluster_of_the_mount() -> None:
    options = given("a", "/b", "elsewhere:1")
    locate(options)
    assert find_cluster(options) == ("elsewhere:1", "one")


def test_other_paths_stay_as_they_are() -> None:
    options = given("/a", "unmounted", "elsewhere:1")
    locate(options)
    assert (options.source, options.target) == ("/a", "unmounted")
    assert find_cluster(options) == ("elsewhere:1", "")


def test_paths_of_two_clusters_are_refused() -> None:
    with pytest.raises(UsageError, match="another cluster"):
        locate(given("a", "other"))
