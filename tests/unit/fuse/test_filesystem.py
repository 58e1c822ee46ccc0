"""The implementations of `Filesystem` declare their operations, so an editor finds them."""

from __future__ import annotations

import inspect
from collections import Counter

import pytest
from tests.unit.frame import source
from tests.unit.fuse.calls import run

from nokv_fuse.filesystem import Filesystem
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.writeback.filesystem import WriteBackFilesystem

SNAPSHOT_ONLY = {"readlink_at_once", "readdir_at_once", "lseek_at_once"}
LIVE_ONLY = {"lookup_at_once", "open_at_once", "opendir_at_once", "releasedir_at_once"}


def methods(kind: type) -> set[str]:
    return {name for name, one in vars(kind).items() if inspect.isfunction(one)} - {
        "__init__",
        "__subclasshook__",
    }


@pytest.mark.parametrize(
    ("kind", "defaults"),
    [(LiveFilesystem, {"fsyncdir"}), (WriteBackFilesystem, LIVE_ONLY)],
)
def test_no_operation_is_left_to_its_default_by_mistake(kind: type, defaults: set[str]) -> None:
    left = {one for one in methods(Filesystem) if getattr(kind, one) is getattr(Filesystem, one)}
    assert left == SNAPSHOT_ONLY | defaults


def test_no_group_of_live_operations_hides_a_method_of_another() -> None:
    groups = [one for one in LiveFilesystem.__mro__ if one not in Filesystem.__mro__]
    counts = Counter(name for group in groups for name in methods(group))
    assert [name for name, count in counts.items() if count > 1] == []


def test_the_bindings_know_only_the_protocol() -> None:
    used = {
        name.split(".")[1]
        for module, path in source.modules().items()
        if module.startswith("nokv_fuse.bindings.")
        for name, _ in source.imports(source.tree(path), lazily=True)
        if name.startswith("nokv_fuse.")
    }
    assert "filesystem" in used
    assert not used & {"live", "snapshot", "writeback", "modes", "files"}


def test_no_method_is_assigned_at_run_time() -> None:
    async def test(_: object, __: object, live: LiveFilesystem) -> None:
        for fs in WriteBackFilesystem(live), live:
            assert [name for name, value in vars(fs).items() if callable(value)] == []

    run(test)
