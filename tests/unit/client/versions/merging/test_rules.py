"""Examples of what a merge keeps, and of each conflict."""

from __future__ import annotations

import struct
from typing import NamedTuple

import pytest
from tests.merging.trees import look
from tests.unit.client.versions.merging.scene import COPY, REPO, Scene, in_scene

from nokv.types.values import ACCESS_LIST, DEFAULT_LIST


class Clean(NamedTuple):
    base: str
    one: str
    other: str
    result: str


CLEAN = {
    "different files": Clean("put a 1; put b 1", "put a 2", "rm b; put c 3", "a=2 c=3"),
    "rename and edit": Clean("put a 1", "mv a b", "put a 2", "b=2"),
    "rename and an editor's save": Clean("put a 1", "mv a b", "save a 2", "b=2"),
    "renamed directory": Clean("mkdir d", "mv d e", "put d/a 1", "e/ e/a=1"),
    "same edit": Clean("put a 1", "put a 2", "save a 2", "a=2"),
    "same bytes without SHA-256": Clean("put a 1", "append a 2", "put a 12", "a=12"),
    "changed back": Clean("put a 1", "put a 2; put a 1", "rm a", ""),
    "same new file": Clean("", "put a 1", "put a 1", "a=1"),
    "same new directory": Clean("", "mkdir d; put d/a 1", "mkdir d; put d/b 2", "d/ d/a=1 d/b=2"),
    "same move": Clean("put a 1", "mkdir d; mv a d/a", "mkdir d; mv a d/a", "d/ d/a=1"),
    "same removal": Clean("mkdir d; put d/a 1", "rm d", "rm d/a", ""),
    "swapped names": Clean("put a 1; put b 2", "mv a c; mv b a; mv c b", "put a 3", "a=2 b=3"),
    "turned over": Clean("mkdir d/e", "mv d/e e; mv d e/d", "put d/a 1", "e/ e/d/ e/d/a=1"),
    "made again": Clean("mkdir d; put d/a 1", "rm d; mkdir d", "put d/b 2", "d/ d/b=2"),
    "file to directory": Clean("put a 1", "rm a; mkdir a", "put b 2", "a/ b=2"),
    "saved from removal": Clean("mkdir d; put d/a 1", "mv d/a a; rm d", "put d/a 2", "a=2"),
    "hard links": Clean("put a 1; ln a b", "ln a c; rm b", "ln a d; put a 2", "a=2 c=2 d=2"),
    "symbolic link": Clean("symlink a x", "rm a; symlink a y", "mv a b", "b=y"),
    "in a workspace": Clean("workspace w", "put w/a 1", "put w/b 2", "w/ w/a=1 w/b=2"),
    "new workspace": Clean("", "workspace w; put w/a 1", "put b 2", "b=2 w/ w/a=1"),
}


@pytest.mark.more(keep=10)
@pytest.mark.parametrize("is_mirrored", [False, True])
@pytest.mark.parametrize("name", CLEAN)
@in_scene
async def test_both_changes_are_kept(scene: Scene, name: str, is_mirrored: bool) -> None:
    base, one, other, result = CLEAN[name]
    await scene.begin(base, *((other, one) if is_mirrored else (one, other)))
    await scene.merge()
    assert await scene.files() == result
    await scene.fs.merge(REPO, COPY)
    assert await look(scene.fs, COPY) == await look(scene.fs, REPO)
    assert (await scene.merge()).changes == ()


class Clash(NamedTuple):
    kind: str
    base: str
    theirs: str
    ours: str
    with_theirs: str
    with_ours: str


CHANGED, REMOVED = "changed twice", "removed and changed"
AROUND, ONE_NAME = "removed around it", "one name"
CLASHES = {
    "two edits": Clash(CHANGED, "put a 1", "put a 2", "put a 3", "a=2", "a=3"),
    "two saves": Clash(CHANGED, "put a 1", "save a 2", "save a 3", "a=2", "a=3"),
    "two appends": Clash(CHANGED, "put a 1", "append a 2", "append a 3", "a=12", "a=13"),
    "two modes": Clash(CHANGED, "put a 1", "chmod a 600; put a 2", "chmod a 700", "a=2", "a=2"),
    "two values": Clash(CHANGED, "put a 1", "xattr a k=1", "xattr a k=2", "a=1", "a=1"),
    "new type": Clash(CHANGED, "put a 1", "xattr a k=1", "rm a; symlink a x", "a=1", "a=x"),
    "two moves": Clash("moved twice", "put a 1", "mv a b", "mv a c", "b=1", "c=1"),
    "they removed": Clash(REMOVED, "put a 1", "rm a", "put a 2", "", "a=2"),
    "we removed": Clash(REMOVED, "put a 1", "put a 2", "rm a", "a=2", ""),
    "removed and saved": Clash(REMOVED, "put a 1", "save a 2", "rm a", "a=2", ""),
    "removed and moved": Clash(REMOVED, "put a 1", "mv a b", "rm a", "b=1", ""),
    "saved and linked": Clash(REMOVED, "put a 1", "rm a", "save a 2; ln a b", "", "a=2 b=2"),
    "no name left": Clash(REMOVED, "put a 1; ln a b", "put a 2; rm a", "rm b", "b=2", "a=2"),
    "they removed around": Clash(AROUND, "mkdir d", "rm d", "put d/a 1", "", "d/ d/a=1"),
    "we removed around": Clash(AROUND, "mkdir d", "put d/a 1", "rm d", "d/ d/a=1", ""),
    "two new files": Clash(ONE_NAME, "", "put a 1", "put a 2", "a=1", "a=2"),
    "file and directory": Clash(ONE_NAME, "", "put a 1", "mkdir a; put a/b 2", "a=1", "a/ a/b=2"),
    "cycle": Clash(
        "moved into each other", "mkdir d; mkdir e", "mv d e/d", "mv e d/e", "e/ e/d/", "d/ d/e/"
    ),
}


@pytest.mark.more(keep=9)
@pytest.mark.parametrize("winner", ["ours", "theirs"])
@pytest.mark.parametrize("name", CLASHES)
@in_scene
async def test_a_conflict_and_its_resolution(scene: Scene, name: str, winner: str) -> None:
    clash = CLASHES[name]
    await scene.begin(clash.base, clash.theirs, clash.ours)
    assert {conflict.kind for conflict in await scene.conflicts()} == {clash.kind}
    result = await scene.merge(**{winner: ["*"]})
    assert {(one.kind, one.resolution) for one in result.resolved} == {(clash.kind, winner)}
    assert await scene.files() == (clash.with_ours if winner == "ours" else clash.with_theirs)
    assert (await scene.merge()).id == 0


@in_scene
async def test_conflicts_are_listed_together_with_their_generations(scene: Scene) -> None:
    await scene.begin("put a 1; put b 1", "put a 2; put b 2; put new 1", "put a 3; mv a c; rm b")
    their_a, their_b, our_c = [
        (await scene.fs.stat(path)).generation for path in (f"{COPY}/a", f"{COPY}/b", f"{REPO}/c")
    ]
    assert set(await scene.conflicts()) == {
        (REMOVED, "b", "b", None, their_b, ""),
        (CHANGED, "c", "a", our_c, their_a, ""),
    }


@in_scene
async def test_attributes_are_merged_one_by_one_and_times_never_conflict(scene: Scene) -> None:
    fs = scene.fs
    await scene.begin("put a 1", "chmod a 600; xattr a k=1; put a 2", "xattr a l=2")
    await fs.utime(f"{COPY}/a", mtime_ns=5)
    await fs.utime(f"{REPO}/a", mtime_ns=7)
    await fs.chown(f"{REPO}/a", 9)
    await fs.chmod(COPY, 0o700)
    await scene.merge()
    attr = await fs.stat(f"{REPO}/a")
    assert (attr.mode & 0o7777, attr.uid) == (0o600, 9)
    assert sorted(await fs.listxattr(f"{REPO}/a")) == ["user.k", "user.l"]
    assert (await fs.stat(REPO)).mode & 0o7777 == 0o755


@pytest.mark.parametrize("is_back", [True, False])
@in_scene
async def test_a_new_file_keeps_its_number_so_that_moves_are_followed(
    scene: Scene, is_back: bool
) -> None:
    source, target = (COPY, REPO) if is_back else (REPO, COPY)
    await scene.begin("")
    inode = (await scene.fs.write_bytes(f"{source}/a", b"1")).inode
    await scene.fs.merge(source, target)
    await scene.fs.rename(f"{target}/a", f"{target}/b")
    await scene.fs.write_bytes(f"{source}/a", b"2")
    await scene.fs.merge(source, target)
    assert await scene.files(target) == "b=2"
    assert (await scene.fs.stat(f"{target}/b")).inode == inode


@in_scene
async def test_a_file_that_returns_gets_another_number(scene: Scene) -> None:
    """A mount writes by number, so a program with the removed file open would change this one."""
    await scene.begin("", "put a 1")
    await scene.merge()
    removed = await scene.fs.stat(f"{REPO}/a")
    await scene.ours("rm a")
    await scene.theirs("put a 2")
    await scene.merge(theirs="a")
    assert (await scene.fs.stat(f"{REPO}/a")).inode != removed.inode
    await scene.theirs("mv a b")
    await scene.merge()
    assert await scene.files() == "b=2"


@in_scene
async def test_a_merge_without_steps_moves_the_base(scene: Scene) -> None:
    await scene.begin("", "put a 1", "put a 1")
    assert (await scene.merge()).changes == ()
    await scene.ours("rm a")
    await scene.merge()
    assert await scene.files() == ""


@pytest.mark.parametrize(
    ("base", "theirs", "ours", "result"),
    [
        ("put a 1", "mv a b", "mv a c; put b 2", "b=1"),
        ("mkdir b", "put b/c 1", "rm b; put b 2", "b/ b/c=1"),
    ],
)
@in_scene
async def test_a_resolution_removes_no_other_file_unasked(
    scene: Scene, base: str, theirs: str, ours: str, result: str
) -> None:
    await scene.begin(base, theirs, ours)
    assert [(one.kind, one.path) for one in await scene.conflicts(theirs=["c"])] == [
        (ONE_NAME, "b")
    ]
    resolved = (await scene.merge(theirs=["b", "c"])).resolved
    assert (len(resolved), await scene.files()) == (2, result)


@in_scene
async def test_a_rolled_back_directory_is_not_taken_for_a_clone_of_it(scene: Scene) -> None:
    await scene.begin("mkdir d; put d/a 1")
    await scene.fs.snapshots.create(f"{COPY}/d", "then")
    await scene.fs.rollback(f"{COPY}/d", "then")
    await scene.theirs("put d/a 2")
    await scene.merge()
    await scene.fs.clone(f"{REPO}/d", f"{REPO}/backup")
    await scene.theirs("put d/a 3")
    await scene.merge()
    assert await scene.files() == "backup/ backup/a=2 d/ d/a=3"


@pytest.mark.parametrize("verb", ["put", "save"])
@in_scene
async def test_changed_contents_are_newer_than_what_the_target_has_built(
    scene: Scene, verb: str
) -> None:
    fs = scene.fs

    async def mtime(name: str) -> int:
        return (await fs.stat(f"{REPO}/{name}")).mtime_ns

    await scene.begin("put a 1; put touched 1", f"{verb} a 2; put new 1")
    for name in ("a", "new", "touched"):
        await fs.utime(f"{COPY}/{name}", mtime_ns=5)
    await scene.ours("put built 1")
    done = await scene.merge()
    assert await mtime("a") >= await mtime("built")
    assert await mtime("new") == await mtime("touched") == 5
    await scene.ours("put built 2")
    await fs.undo_merge(REPO, done.id)
    assert await mtime("a") >= await mtime("built")


def access_acl(uid: int) -> bytes:
    """Return a list that lets a user read and search."""
    entries = (
        (1, 7, 2**32 - 1),
        (2, 5, uid),
        (4, 5, 2**32 - 1),
        (16, 5, 2**32 - 1),
        (32, 0, 2**32 - 1),
    )
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *one) for one in entries)


@in_scene
async def test_access_lists_are_set_removed_and_kept_through_a_save(scene: Scene) -> None:
    fs = scene.fs
    await scene.ours("mkdir d; put a 1; put b 1")
    await fs.setxattr(f"{REPO}/a", ACCESS_LIST, access_acl(7))
    await scene.begin("", "save b 2")
    await fs.removexattr(f"{COPY}/a", ACCESS_LIST)
    await fs.setxattr(f"{COPY}/d", DEFAULT_LIST, access_acl(8))
    await fs.setxattr(f"{REPO}/b", ACCESS_LIST, access_acl(9))
    await scene.merge()
    assert await fs.listxattr(f"{REPO}/a") == []
    assert await fs.getxattr(f"{REPO}/d", DEFAULT_LIST) == access_acl(8)
    assert await fs.getxattr(f"{REPO}/b", ACCESS_LIST) == access_acl(9)
    assert (await fs.stat(f"{REPO}/b")).mode & 0o777 == 0o750
