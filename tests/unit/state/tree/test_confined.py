"""Confined addresses: no path and no link leads out of the top."""

from __future__ import annotations

from random import Random

import pytest
from tests.unit.state.shard import ALICE, Shard, at

from nokv.errors import InvalidArgument, NokvError, NotADirectory, OutsideRoot
from nokv.types.commands import Create, Rename, SetAttr, Unlink
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.values import At, Attr
from nokv.types.views import HELD, SnapshotCreate, SnapshotMade


@pytest.fixture
def shard() -> Shard:
    """Return a shard with a tree below /a/top, one beside it, and links between them."""
    shard = Shard()
    for path in ("a", "a/top", "a/top/d", "b"):
        shard.mkdir(path)
    for path in ("a/top/d/f", "a/f", "b/f"):
        shard.create(path)
    for path, target in (
        ("a/top/up", b".."),
        ("a/top/d/near", b"../d/f"),
        ("a/top/d/far", b"../../f"),
        ("a/top/abs", b"/a/top/d"),
        ("a/top/slash", b"//a/top//d/"),
        ("a/top/away", b"/b/f"),
        ("a/top/root", b"/"),
        ("a/top/short", b"/a"),
        ("a/top/self", b"/a/top"),
        ("a/top/twice", b"up/top/d/f"),
        ("a/top/chain", b"abs/near"),
        ("a/top/trick", b"/a/top/../f"),
        ("a/top/detour", b"/b/../a/top/d"),
        ("to", b"a/top"),
    ):
        shard.symlink(path, target)
    return shard


def confined(path: str, top: int = 2, *, inode: int = 1, follow: bool = True) -> At:
    """Return an address that cannot leave its first `top` components."""
    return At(0, inode, tuple(path.encode().split(b"/")) if path else (), follow, top)


def stat(shard: Shard, at: At) -> Attr:
    """Return the attributes at an address."""
    reply = shard.read(GetAttr(at))
    assert isinstance(reply, AttrReply)
    return reply.attr


@pytest.mark.parametrize(
    ("path", "same"),
    [
        ("a/top", "a/top"),
        ("a/top/.", "a/top"),
        ("a/top/d/..", "a/top"),
        ("a/top/d/near", "a/top/d/f"),
        ("a/top/abs/f", "a/top/d/f"),
        ("a/top/slash/f", "a/top/d/f"),
        ("a/top/self/d", "a/top/d"),
        ("a/top/chain", "a/top/d/f"),
    ],
)
def test_paths_that_stay(shard: Shard, path: str, same: str) -> None:
    assert stat(shard, confined(path)) == shard.stat(same)


@pytest.mark.parametrize(
    "path",
    [
        "a/top/..",
        "a/top/../top/d",
        "a/top/d/../..",
        "a/top/up",
        "a/top/d/far",
        "a/top/away",
        "a/top/root",
        "a/top/root/a/top/d",
        "a/top/short/f",
        "a/top/twice",
        "a/top/trick",
        "a/top/detour",
    ],
)
def test_paths_that_leave(shard: Shard, path: str) -> None:
    with pytest.raises(OutsideRoot):
        stat(shard, confined(path))


def test_links_lead_to_the_top_but_not_out_of_it(shard: Shard) -> None:
    assert stat(shard, confined("to/d/f", 1)) == shard.stat("a/top/d/f")
    for path in ("to/..", "to/d/far", "to/abs"):  # an absolute link has to begin with "/to"
        with pytest.raises(OutsideRoot):
            stat(shard, confined(path, 1))


def test_a_handle_can_be_the_top(shard: Shard) -> None:
    top = shard.stat("a/top").inode
    assert stat(shard, confined("d/near", 0, inode=top)) == shard.stat("a/top/d/f")
    for path in ("..", "up", "abs"):
        with pytest.raises(OutsideRoot):
            stat(shard, confined(path, 0, inode=top))


def test_commands_are_confined(shard: Shard) -> None:
    assert shard.fails(Create(confined("a/top/up"), b"x", 0o644)) is OutsideRoot
    assert shard.fails(Unlink(confined("a/top/.."), b"f")) is OutsideRoot
    assert shard.fails(SetAttr(confined("a/top/d/far"), mode=0)) is OutsideRoot
    inside = confined("a/top/d")
    assert shard.fails(Rename(inside, b"f", confined("a/top/d/../.."), b"f")) is OutsideRoot
    shard.do(Rename(inside, b"f", confined("a/top"), b"f"))
    assert shard.stat("a/top/f")


def test_a_top_is_a_directory_of_the_path(shard: Shard) -> None:
    for top in (-2, 3, 2**40):
        assert shard.fails(SetAttr(confined("a/top", top), mode=0o755)) is InvalidArgument
    with pytest.raises(NotADirectory):
        stat(shard, confined("a/f/..", 2))


@pytest.mark.more
def test_a_confined_address_is_the_same_file_or_refused() -> None:
    """Random trees with links to links, up and down: confinement only ever refuses."""
    random, stayed, left = Random(7), 0, 0
    names = (b"a", b"b", b"c")
    for _ in range(40):
        shard = Shard()
        directories = [""]
        for _ in range(14):
            above, name = random.choice(directories), random.choice(names).decode()
            path = f"{above}/{name}".strip("/")
            try:
                if random.random() < 0.5:
                    shard.mkdir(path)
                    directories.append(path)
                else:
                    parts = [random.choice((*names, b"..", b"..")) for _ in range(3)]
                    shard.symlink(path, random.choice((b"/", b"")) + b"/".join(parts))
            except NokvError:
                continue
        for _ in range(150):
            parts = tuple(random.choice((*names, *names, b"..")) for _ in range(4))
            top = random.randrange(3)
            try:
                free = stat(shard, At(path=parts))
                above = stat(shard, At(path=parts[:top]))
            except NokvError:
                with pytest.raises(NokvError):
                    stat(shard, At(path=parts, top=top))
                continue
            try:
                found = stat(shard, At(path=parts, top=top))
            except OutsideRoot:
                left += 1
                continue
            assert found == free
            while free.inode != above.inode:
                assert free.inode != 1, f"{parts} left its first {top} components"
                free = stat(shard, At(0, free.parent))
            stayed += 1
    assert stayed > 100 < left


def test_a_snapshot_is_confined_too(shard: Shard) -> None:
    made = shard.do(SnapshotCreate(at("a"), "s", b"/a", HELD))
    assert isinstance(made, SnapshotMade)
    start = shard.stat("a").inode
    shard.do(Unlink(at("a/top/d"), b"f"))

    def look(path: str) -> Attr:
        where = confined(path, 1, inode=start)
        reply = shard.read(GetAttr(where, made.version), ALICE)
        assert isinstance(reply, AttrReply)
        return reply.attr

    assert look("top/abs/f") == look("top/d/f")
    for path in ("top/away", "top/d/far", "top/short", "top/.."):
        with pytest.raises(OutsideRoot):
            look(path)
