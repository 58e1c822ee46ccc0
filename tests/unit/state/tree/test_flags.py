"""An immutable or append-only inode protects every tree that contains it."""

import random
from contextlib import suppress

import pytest
from tests.cluster.builds import released_before
from tests.unit.state.counting import work
from tests.unit.state.shard import ALICE, at
from tests.unit.state.viewing import CENTURY_NS, Views, tree

from nokv.errors import Immutable, NokvError, NotFound, ResultTooLarge
from nokv.state.ops import maintenance
from nokv.state.ops.gc import reap
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.tree import flags
from nokv.types.commands import (
    Atomic,
    BulkCreate,
    Link,
    RaiseFormat,
    Reap,
    RemoveTree,
    Rename,
    RenameFlag,
    ReserveNames,
    SetAttr,
    StageBegin,
    StageMode,
    StageSwap,
)
from nokv.types.formats import FLAGS_BELOW_FORMAT, STATE_FORMAT
from nokv.types.reads import ReadDir
from nokv.types.trash import RestoreTrash, Trash
from nokv.types.values import InodeFlag
from nokv.types.views import Accept, Flatten, Rollback, SnapshotDelete

REMOVE = RemoveTree(at(), b"a")


def flag(shard, path, value=InodeFlag.IMMUTABLE):
    shard.do(SetAttr(at(path), flags=int(value)))


def fill(shard, path, count):
    shard.mkdir(path)
    shard.do(BulkCreate(at(path), tuple(b"%d" % n for n in range(count)), 0o644))


def rows(shard):
    end = keys.after_prefix(keys.FLAGGED_PREFIX)
    return len(list(shard.kv.scan(Family.META, keys.FLAGGED_PREFIX, end)))


def swap(shard, *, trash):
    stage = shard.do(StageBegin(0, 0o040755)).attr.inode
    return StageSwap(0, stage, at(), b"a", StageMode.REPLACE, trash)


def exchange(shard):
    shard.mkdir("other")
    trashed = shard.do(Trash(at(), b"other"))
    return RestoreTrash(trashed.view, trashed.trash, at(), b"a", exchange=True)


def roll_back(shard):
    name = f"s{shard.seq}"
    shard.snapshot("a", name)
    return Rollback(at(), b"a", name, b"/a", CENTURY_NS)


def accept(shard):
    name = f"s{shard.seq}"
    shard.snapshot("a", name)
    return Accept(at(), b"a", name, name, b"/a", CENTURY_NS)


WAYS = {
    "remove": lambda _: REMOVE,
    "trash": lambda _: Trash(at(), b"a"),
    "publish": lambda shard: swap(shard, trash=False),
    "publish with trash": lambda shard: swap(shard, trash=True),
    "exchange": exchange,
    "rollback": roll_back,
    "accept": accept,
}


@pytest.mark.parametrize("value", [InodeFlag.IMMUTABLE, InodeFlag.APPEND])
@pytest.mark.parametrize("path", ["a/d", "a/d/y"])
@pytest.mark.parametrize("way", WAYS)
def test_a_flag_protects_the_tree_until_it_is_cleared(way, path, value):
    shard = tree()
    flag(shard, path, value)
    with pytest.raises(Immutable, match=f"/{path} "):
        shard.do(WAYS[way](shard))
    assert shard.stat(path).flags == value
    flag(shard, path, 0)
    shard.do(WAYS[way](shard))
    shard.check()


@pytest.mark.parametrize("at_once", [1, 1000])
@pytest.mark.parametrize("released", released_before(FLAGS_BELOW_FORMAT))
def test_flags_of_a_released_format_count_from_the_upgrade_on(released, at_once, monkeypatch):
    monkeypatch.setattr(maintenance, "SCAN_AT_ONCE", at_once)
    monkeypatch.setattr(reap, "SCANNED_PER_RECORD", 2)
    shard = tree(released)
    flag(shard, "a/x")
    shard.snapshot("a", "flagged")
    flag(shard, "a/x", 0)
    shard.mkdir("b")
    shard.create("b/f")
    flag(shard, "b/f")
    shard.clone("b", "gone")
    shard.do(RemoveTree(at(), b"gone"))  # the released format allows it
    shard.do(RaiseFormat(STATE_FORMAT), session=0)
    shard.clone("a", "c", "flagged")  # only history has this flag
    more = True
    while more:
        more = shard.internal(Reap(1)).more
        assert shard.fails(RemoveTree(at(), b"b")) is Immutable
        assert shard.fails(RemoveTree(at(), b"c")) is Immutable
        shard.check()
    shard.do(REMOVE)


def test_a_private_copy_can_be_discarded():
    shard = tree()
    flag(shard, "a/x")
    shard.internal(ReserveNames())
    for directory in (".nokv/run-0", "run-0", f".nokv/run-{ALICE.uid}"):
        shard.mkdir(directory)
        shard.clone("a", f"{directory}/copy")
    shard.do(RemoveTree(at(".nokv/run-0"), b"copy"))
    assert shard.fails(RemoveTree(at("run-0"), b"copy")) is Immutable
    assert shard.fails(RemoveTree(at(f".nokv/run-{ALICE.uid}"), b"copy")) is Immutable


def test_no_rename_turns_a_protected_tree_into_a_private_copy():
    shard = Views()
    shard.internal(ReserveNames())
    shard.mkdir("home")
    shard.workspace("home/w")
    shard.create("home/w/audit")
    flag(shard, "home/w/audit")
    assert shard.fails(Rename(at(), b"home", at(".nokv"), b"run-0")) is Immutable
    shard.mkdir(".nokv/run-0")
    shard.mkdir(".nokv/run-0/other")
    assert shard.fails(Rename(at("home"), b"w", at(".nokv/run-0"), b"w")) is Immutable
    exchanged = Rename(at(".nokv/run-0"), b"other", at("home"), b"w", RenameFlag.EXCHANGE)
    assert shard.fails(exchanged) is Immutable
    shard.do(Rename(at(), b"home", at(), b"run-0"))


def cost_of_removal(entries, flagged):
    shard = Views()
    fill(shard, "a", entries)
    fill(shard, "dataset", 50)
    for number in range(flagged):
        flag(shard, f"dataset/{number}")
    return work(lambda: shard.do(REMOVE))


def test_the_cost_depends_neither_on_the_tree_nor_on_flagged_files_elsewhere():
    cost_of_removal(10, 1)  # fills caches
    assert cost_of_removal(1000, 0) == cost_of_removal(10, 0)
    assert cost_of_removal(1000, 50) < 1.1 * cost_of_removal(10, 1)


def test_the_index_forgets_cleared_flags():
    shard = tree()
    flag(shard, "a/x")
    flag(shard, "a/x", 0)
    assert rows(shard) == 0
    flag(shard, "a/x")
    shard.snapshot("a", "s")
    flag(shard, "a/x", 0)
    assert rows(shard) == 1, "a clone of the snapshot would have the flag"
    shard.do(SnapshotDelete("s"))
    shard.reap()
    shard.do(RemoveTree(at("a"), b"d"))
    assert rows(shard) == 0


def test_the_search_is_bounded(monkeypatch):
    monkeypatch.setattr(flags, "FLAG_SEARCH_MAX", 4)
    shard = Views()
    fill(shard, "a", 5)
    fill(shard, "small", 4)
    for number in range(5):
        shard.mkdir(f"d{number}")
        flag(shard, f"d{number}")
    assert shard.fails(REMOVE) is ResultTooLarge
    shard.do(RemoveTree(at(), b"small"))
    for number in range(1, 5):
        flag(shard, f"d{number}", 0)
    shard.do(REMOVE)


def test_the_names_of_unflagged_files_cost_nothing():
    def cost(names):
        shard = tree(released_before(FLAGS_BELOW_FORMAT)[-1])
        for number in range(names):
            shard.mkdir(f"n{number}")
            shard.do(Link(at("a/x"), at(f"n{number}"), b"x"))
            flag(shard, f"n{number}")
        shard.clone("a", "b")
        shard.do(RaiseFormat(STATE_FORMAT), session=0)
        return work(lambda: shard.do(RemoveTree(at(), b"b")))

    assert cost(100) < 1.2 * cost(10)


def walk(shard, path=""):
    """Yield (path, attributes) of everything below a directory."""
    for entry in shard.read(ReadDir(at(path))).entries:
        below = f"{path}/{entry.name.decode()}".lstrip("/")
        attr = shard.stat(below)
        yield below, attr
        if attr.mode >> 12 == 4:
            yield from walk(shard, below)


def split(path):
    above, _, name = path.rpartition("/")
    return at(above), name.encode()


def change(shard, rng, name):
    found = list(walk(shard))
    one = rng.choice(found)[0]
    directory = rng.choice([path for path, attr in found if attr.mode >> 12 == 4] or [""])
    new, older = f"{rng.choice([directory, ''])}/{name}".lstrip("/"), f"n{rng.randrange(60)}"
    steps = [
        lambda: shard.mkdir(new),
        lambda: shard.create(f"{directory}/{name}"),
        lambda: shard.do(Link(at(one), *split(new))),
        lambda: flag(shard, one, rng.choice((1, 2))),
        lambda: flag(shard, rng.choice([p for p, attr in found if attr.flags] or [one]), 0),
        lambda: shard.do(Rename(*split(one), *split(new))),
        lambda: shard.snapshot(directory, name),
        lambda: shard.clone(directory, new) if len(found) < 30 else None,
        lambda: [shard.clone("", new, s) for s in rng.sample(shard.taken, 1)],
        lambda: shard.do(SnapshotDelete(older)),
        lambda: shard.do(rng.choice((RemoveTree, Trash))(*split(directory))),
        lambda: shard.internal(Flatten(rng.choice(list(shard.views()) or [1]), 20)),
        lambda: shard.internal(Reap(rng.randrange(1, 20))),
    ]
    step = rng.randrange(len(steps))
    with suppress(NokvError):
        steps[step]()
        shard.taken += [name] * (step == 6)


@pytest.mark.more(keep=1)
@pytest.mark.long(keep=3)
@pytest.mark.parametrize("seed", range(12))
def test_the_index_finds_what_a_walk_finds(seed, monkeypatch):
    """Random programs begin under a released format, and go on during and after the scan."""
    monkeypatch.setattr(maintenance, "SCAN_AT_ONCE", 3)
    monkeypatch.setattr(reap, "SCANNED_PER_RECORD", 1)
    within = flags._ends_within  # so that small trees are searched by the index too
    monkeypatch.setattr(flags, "_ends_within", lambda search, _: within(search, 10**6))
    rng, shard = random.Random(seed), tree(released_before(FLAGS_BELOW_FORMAT)[-1])
    for name in ("kept", "ballast"):
        shard.create(name)
    flag(shard, "kept")
    shard.snapshot("a", "first")
    shard.taken = ["first"]
    for number in range(120):
        if number == 50:
            shard.do(RaiseFormat(STATE_FORMAT), session=0)
        change(shard, rng, f"n{number}")
        if number < 50 or number % 10:
            continue
        shard.check()
        found = list(walk(shard))
        for path, attr in found:
            removal = RemoveTree(*split(path))
            if attr.mode >> 12 == 4 and not shard.stat(path.rpartition("/")[0]).flags:
                below = [one for p, one in found if f"{p}/".startswith(f"{path}/")]
                expected = Immutable if any(one.flags for one in below) else NotFound
                assert shard.fails(Atomic((removal, removal))) is expected, path
