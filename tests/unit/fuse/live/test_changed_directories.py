"""What programs see of a directory that another machine has just changed or removed."""

from __future__ import annotations

from contextlib import suppress

import pytest
from tests.unit.fuse.calls import ROOT, names, run

from nokv.errors import NotFound
from nokv_fuse.kernel.notifications import Notifications
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.live.mount_root import find_top


async def walk(fs, *path: bytes) -> list[int]:
    nodes = [1]
    for name in path:
        nodes.append((await fs.lookup(ROOT, nodes[-1], name)).node)
    return nodes[1:]


@pytest.mark.parametrize("sign", ["a new name", "a removed name", "a listing"])
@pytest.mark.parametrize("is_walked", [False, True])
def test_a_program_that_has_waited_for_a_name_gets_current_attributes(sign, *, is_walked) -> None:
    expired = []

    async def test(_, other, fs) -> None:
        await other.mkdir("/out/step", parents=True)
        await other.create("/out/step/BUSY")
        out, step, _ = await walk(fs, b"out", b"step", b"BUSY")
        expired.clear()
        await walk(fs, b"out", b"step", b"BUSY")
        await names(fs, step)
        for node in out, step:
            await fs.getattr(ROOT, node, None)
        assert not {out, step} & set(expired)
        await other.create("/out/result")
        await other.rename("/out/step/BUSY", "/out/step/DONE")
        if is_walked:
            await fs.lookup(ROOT, out, b"step")
        if sign == "a listing":
            await names(fs, step)
        else:
            with suppress(NotFound):
                await fs.lookup(ROOT, step, b"DONE" if sign == "a new name" else b"BUSY")
        assert {out, step} <= set(expired)
        for node, path in (out, "/out"), (step, "/out/step"):
            assert (await fs.getattr(ROOT, node, None)).attr == await other.stat(path)

    run(test, valid_s=600.0, kernel=Notifications(forget_attributes=expired.append))


@pytest.mark.parametrize("path", ["/a", "/a/b", "/a/b/c"])
@pytest.mark.parametrize("change", ["removed", "replaced", "moved"])
def test_only_a_directory_without_a_successor_counts_as_removed(path: str, change: str) -> None:
    async def test(_, other, fs) -> None:
        await other.mkdir("/a/b/c", parents=True)
        *_, node = await walk(fs, b"a", b"b", b"c")
        if change == "removed":
            await other.remove_tree(path)
        elif change == "replaced":
            await other.publish(path, {"new": b""}, "replace")
        else:
            await other.rename(path, "/elsewhere")
        entry = await fs.removed_directory(node)
        if change == "removed":
            assert (entry.attr.nlink, entry.valid_s) == (0, 0)
        else:
            assert entry is None

    run(test)


def test_a_directory_below_a_replaced_root_does_not_count_as_removed() -> None:
    async def test(_, other, whole) -> None:
        await other.mkdir("/a/b/c", parents=True)
        fs = LiveFilesystem(other, await find_top(whole.requests, (b"a",)))
        *_, old = await walk(fs, b"b", b"c")
        await other.publish("/a", {"new/f": b""}, "replace")
        await fs.follow_top()
        (new,) = await walk(fs, b"new")
        await other.remove_tree("/a/new")
        assert await fs.removed_directory(old) is None
        assert await fs.removed_directory(new) is not None
        await fs.close()

    run(test)
