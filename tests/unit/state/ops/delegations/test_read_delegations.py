"""Read delegations in the state: who gets one, which commands they hold back, and their end."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from unittest import mock

import pytest
from msgspec.structs import replace
from tests.unit.rules import Rule
from tests.unit.state.files import inline, stored
from tests.unit.state.ops.contents.test_compact import reading
from tests.unit.state.shard import ALICE, ROOT, Shard, at
from tests.unit.state.viewing import CENTURY_NS, Views, tree

from nokv.errors import (
    Delegated,
    InvalidArgument,
    NotADirectory,
    NotFound,
    PermissionDenied,
    Stale,
    TooLarge,
)
from nokv.state import series
from nokv.state.machine import StateMachine
from nokv.state.ops.delegations import read_delegations
from nokv.state.store import delegations as store
from nokv.state.store.families import Family
from nokv.types import commands as c
from nokv.types.copies import SetQuota
from nokv.types.delegations import (
    EVICTED_AGE_NS,
    HOLDERS_MAX,
    OWN_MAX,
    WAY_MAX,
    Delegate,
    DelegationReply,
    EndRecalls,
    GetDelegation,
    Own,
    Place,
)
from nokv.types.results import MadeDelegated, Result
from nokv.types.trash import ExpireTrash, Trash
from nokv.types.values import At
from nokv.types.views import Clone, Flatten, Rollback, SnapshotCreate

HOLDER = 7


def place(shard: Views, path: str) -> Place:
    attr = shard.stat(path)
    return attr.view, attr.inode


def delegate(shard: Views, path: str, holder: int = HOLDER) -> Place:
    shard.do(Delegate(*place(shard, path), holder))
    return place(shard, path)


def is_held(shard: Views, path: str | At, holder: int = HOLDER) -> bool:
    reply = shard.read(GetDelegation(at(path) if isinstance(path, str) else path, holder))
    assert isinstance(reply, DelegationReply)
    return reply.is_held


def recalled(shard: Views) -> set[Place]:
    return {one for recall in shard.machine.delegations.recalls.values() for one in recall.places}


def end_recalls(shard: Views) -> None:
    shard.internal(EndRecalls(tuple(shard.machine.delegations.recalls)))


def records(shard: Views) -> list[tuple[bytes, bytes]]:
    families = Family.INODE, Family.DENTRY, Family.CHUNK, Family.XATTR, Family.VIEW, Family.EVENT
    return [row for one in families for row in shard.kv.scan(one, b"", b"\xff" * 9)]


def staged(shard: Views) -> int:
    shard.do(c.StageBegin(0, 0o40755))
    return shard.machine.counters.next_inode - 1


def namespace() -> Views:
    """Return /a/x, /a/d/y, /a/d/e, the empty /b, and /o/f, which is also /a/d/twin."""
    shard = tree()
    shard.publish("a/d/y", inline(b"\1\1"))
    for path in ("a/d/e", "b", "o"):
        shard.mkdir(path)
    shard.create("o/f")
    shard.do(c.Link(at("o/f"), at("a/d"), b"twin"))
    shard.snapshot("a", "s")
    return shard


BELOW = {"a", "a/d", "a/d/e"}
COMMANDS: dict[str, tuple[Callable[[Views], c.Op], set[str]]] = {
    "create": (lambda _: c.Create(at("a/d"), b"new", 0o644), {"a/d"}),
    "unlink": (lambda _: c.Unlink(at("a/d"), b"y"), {"a/d"}),
    "rmdir": (lambda _: c.Rmdir(at("a/d"), b"e"), {"a/d", "a/d/e"}),
    "chmod of a file": (lambda _: c.SetAttr(at("a/d/y"), mode=0o600), {"a/d"}),
    "chmod of a directory": (lambda _: c.SetAttr(at("a/d"), mode=0o700), {"a/d"}),
    "attribute": (lambda _: c.SetXattr(at("a/x"), b"user.k", b"v"), {"a"}),
    "quota": (lambda _: SetQuota(at("a/d"), 100, 1000), {"a/d"}),
    "publish": (lambda s: s.publishing(at("a/d"), b"y", stored(5)), {"a/d"}),
    "compaction": (lambda s: reading(s, "a/d/y")(), {"a/d"}),
    "link from elsewhere": (lambda _: c.Link(at("a/x"), at("b"), b"l"), {"a", "b"}),
    "first of two names": (lambda _: c.Unlink(at("o"), b"f"), {"o", "a/d"}),
    "second of two names": (lambda _: c.Unlink(at("a/d"), b"twin"), {"o", "a/d"}),
    "move": (lambda _: c.Rename(at("a"), b"x", at("b"), b"x"), {"a", "b"}),
    "renamed ancestor": (lambda _: c.Rename(at(), b"a", at(), b"z"), {"", *BELOW}),
    "removed ancestor": (lambda _: c.RemoveTree(at(), b"a"), {"", *BELOW}),
    "trashed ancestor": (lambda _: Trash(at(), b"a"), {"", *BELOW}),
    "replaced ancestor": (
        lambda s: c.StageSwap(0, staged(s), at(), b"a", c.StageMode.REPLACE),
        {"", *BELOW},
    ),
    "rolled back ancestor": (lambda _: Rollback(at(), b"a", "s", b"/", CENTURY_NS), {"", *BELOW}),
    "clone": (lambda _: Clone(at("a"), at("b"), b"copy"), {"b"}),
    "atomic": (
        lambda _: c.Atomic((c.Mkdir(at("b"), b"m", 0o755), c.Unlink(at("a"), b"x"))),
        {"a", "b"},
    ),
    "snapshot": (lambda _: SnapshotCreate(at("a"), "t", b"/a", 0), set()),
    "pin": (lambda _: c.PinView(0), set()),
    "stage": (lambda s: c.Create(At(0, staged(s)), b"f", 0o644), set()),
}
"""Each command, and the directories that it changes."""


@pytest.mark.parametrize("name", COMMANDS)
def test_a_command_recalls_exactly_what_it_changes(name: str) -> None:
    make, changed = COMMANDS[name]
    shard = namespace()
    places = {path: delegate(shard, path) for path in ("", "b", "o", *sorted(BELOW))}
    command = shard.command(make(shard))
    before = records(shard)
    for _ in range(2 if changed else 0):
        assert shard.entry(command)[0].code == Delegated.code
        assert recalled(shard) == {places[path] for path in changed}
        claims = {one for held in shard.machine.delegations.blocked.values() for one in held.claims}
        for path, one in places.items():
            assert claims.isdisjoint(shard.machine.claims_of(one) or ()) == (path not in changed)
        assert len(shard.machine.delegations.recalls) == 1
        assert records(shard) == before
        assert {path for path in places if not is_held(shard, path)} == changed
    end_recalls(shard)
    assert shard.entry(command)[0].code == 0, "the refusal was stored"
    assert shard.machine.delegations.rows.keys() == {places[p] for p in places.keys() - changed}
    shard.check()


def test_other_commands_pass() -> None:
    shard = namespace()
    delegate(shard, "a/d")
    for path in ("new", "a/new", "a/d/e/new"):
        shard.mkdir(path)
    shard.do(c.SetAttr(at("a"), mode=0o711))
    shard.do(c.Rename(at("a"), b"x", at("b"), b"x"))
    assert shard.fails(c.Unlink(at("a/d"), b"absent")) is NotFound
    assert shard.fails(c.Unlink(at("a/d"), b"y"), ALICE) is PermissionDenied
    assert is_held(shard, "a/d")


def test_a_series_is_held_back_like_single_commands() -> None:
    shard = namespace()
    delegate(shard, "a")
    paths = ("b", "b", "a", "b", "a", "o", "o")
    first = shard.seq + 1
    commands = [
        c.Command(1, shard.session, first + n, 0, ROOT, c.Create(at(path), b"%d" % n, 0))
        for n, path in enumerate(paths)
    ]
    codes = [result.code for result in shard.entry(*commands)]
    assert codes == [Delegated.code if path == "a" else 0 for path in paths]
    end_recalls(shard)
    assert not any(result.code for result in shard.entry(*commands))
    assert [shard.stat(path).children for path in ("a", "b", "o")] == [4, 3, 3]


def test_background_work_waits_only_for_a_file_that_loses_a_name() -> None:
    shard = namespace()
    shard.do(Trash(at("a"), b"x"))
    shard.do(c.RemoveTree(at(), b"o"))
    staged(shard)
    places = {path: delegate(shard, path) for path in ("", *sorted(BELOW))}
    shard.internal(c.ExpireSession(shard.session))
    shard.wait(CENTURY_NS // 10)
    shard.internal(ExpireTrash(100))
    with pytest.raises(Delegated):
        shard.reap()
    assert recalled(shard) == {places["a/d"]}
    end_recalls(shard)
    shard.reap()
    assert shard.stat("a/d/twin").nlink == 1
    shard.check()


def test_a_clone_is_fenced_apart_from_its_origin() -> None:
    shard = namespace()
    view = shard.clone("a", "b/copy").view
    inner = delegate(shard, "b/copy/d")
    shard.do(c.Unlink(at("a/d"), b"y"))
    assert shard.entry(shard.command(Flatten(view, 1000), session=0))[0].code == 0
    assert is_held(shard, "b/copy/d")
    assert shard.fails(c.Rename(at(), b"b", at(), b"z")) is Delegated
    assert recalled(shard) == {inner}


def test_who_gets_a_delegation() -> None:
    shard = namespace()
    private = shard.mkdir("private", 0o700).inode
    assert shard.fails(Delegate(0, shard.stat("a/x").inode, 1)) is NotADirectory
    assert shard.fails(Delegate(0, private, 1), ALICE) is PermissionDenied
    assert shard.fails(Delegate(0, staged(shard), 1)) is Stale
    assert shard.fails(Delegate(0, private, 0)) is InvalidArgument
    shard.clone("a", "copy")
    trashed = place(shard, "copy")
    shard.do(Trash(at(), b"copy"))
    shard.do(Delegate(*trashed, 1))
    assert not shard.machine.delegations.rows
    paths = ["/".join("n" * depth) for depth in range(1, WAY_MAX + 2)]
    for path in paths:
        shard.mkdir(path)
    for path in paths[-2:]:
        delegate(shard, path)
    assert [is_held(shard, path) for path in paths[-2:]] == [True, False]


def test_with_too_many_holders_it_counts_for_everybody() -> None:
    shard = namespace()
    for holder in range(1, HOLDERS_MAX + 2):
        assert not is_held(shard, "a", holder)
        many = delegate(shard, "a", holder)
        assert is_held(shard, "a", holder)
    assert is_held(shard, "a", 99)
    few, cursor = delegate(shard, "b", 1), shard.machine.version
    for path in "ab":
        assert shard.fails(c.Mkdir(at(path), b"m", 0o755)) is Delegated
    delegations = shard.machine.delegations
    assert delegations.recalled_after(cursor, 1) == [few, many]
    assert delegations.recalled_after(cursor, 99) == [many]
    assert delegations.recalled_after(cursor + 1, 1) == [few]


def test_only_the_straight_path_is_covered() -> None:
    shard = namespace()
    shard.symlink("link", b"a")
    shard.symlink("b/d", b"../a/d")
    inner = delegate(shard, "a/d")
    for straight in (at("a/d"), At(*inner), At(*place(shard, "a"), (b"d",))):
        assert is_held(shard, straight)
    for crooked in (at("link/d"), at("a/d/e/.."), at("b/../a/d"), At(*place(shard, "b"), (b"d",))):
        assert not is_held(shard, crooked)


def test_a_late_end_leaves_a_newer_delegation_alone() -> None:
    shard = namespace()
    op, delegations = c.Mkdir(at("a"), b"m", 0o755), shard.machine.delegations
    delegate(shard, "a")
    assert shard.fails(op) is Delegated
    late = EndRecalls(tuple(delegations.recalls))
    delegate(shard, "a", 8)
    assert not is_held(shard, "a", 8)
    shard.internal(late)
    assert (delegations.rows, delegations.behind) == ({}, {})
    delegate(shard, "a")
    assert shard.fails(op) is Delegated
    shard.internal(late)
    assert shard.fails(op) is Delegated


def test_at_the_limit_the_oldest_are_recalled_also_after_a_restart() -> None:
    with mock.patch.multiple(read_delegations, DELEGATIONS_MAX=4, EVICTED=2):
        for restarts in (False, True):
            shard = namespace()
            places = [delegate(shard, path) for path in ("o", "b", "a/d", "a")]
            delegate(shard, "o", 8)
            delegate(shard, "")
            assert not recalled(shard)
            shard.cluster_ns += EVICTED_AGE_NS
            for _ in range(2):
                if restarts:
                    shard.machine = StateMachine(shard.kv)
                delegate(shard, "")
                assert not is_held(shard, "")
                assert recalled(shard) == set(places[:2])
                assert len(shard.machine.delegations.recalls) == 1
            end_recalls(shard)
            delegate(shard, "")
            assert is_held(shard, "")


def as_holder(shard: Views, op: c.Op, kept=(), returned=()) -> Result:
    own = Own(HOLDER, kept, returned, wants_new=True)
    return shard.entry(replace(shard.command(op), own=own))[0]


def test_only_the_single_holder_passes_and_only_where_it_has_said_so() -> None:
    shard = namespace()
    a, d, e, b, o = (delegate(shard, path) for path in ("a", "a/d", "a/d/e", "b", "o"))
    delegate(shard, "b", 8)
    assert not as_holder(shard, c.Create(at("a"), b"new", 0o644), (a,)).code
    assert as_holder(shard, c.Rmdir(at("a"), b"d"), (a,), (d,)).code
    assert is_held(shard, "a/d")
    move = c.Rename(at("a"), b"d", at("b"), b"d")
    assert as_holder(shard, move, (a,) * OWN_MAX, (d,)).code == TooLarge.code
    assert as_holder(shard, move, (a, b, e), (d,)).code == Delegated.code
    assert as_holder(shard, c.Create(at("o"), b"new", 0o644), (a,)).code == Delegated.code
    assert recalled(shard) == {b, e, o}
    end_recalls(shard)
    assert not as_holder(shard, move, (a, b, e), (d,)).code
    assert list(StateMachine(shard.kv).delegations.rows) == [a]


def test_mkdir_delegates_below_a_kept_directory_until_the_table_is_half_full() -> None:
    shard = namespace()
    kept = delegate(shard, "a"), place(shard, "b")
    with mock.patch.object(read_delegations, "DELEGATIONS_MAX", 4):
        for parent, name, is_granted in (("b", "1", False), ("a", "2", True), ("a", "3", False)):
            made = as_holder(shard, c.Mkdir(at(parent), name.encode(), 0o755), kept).value
            assert (
                isinstance(made, MadeDelegated) == is_held(shard, f"{parent}/{name}") == is_granted
            )


def test_a_restart_keeps_the_fence_and_forgets_the_log() -> None:
    shard = namespace()
    inner, other = delegate(shard, "a/d"), delegate(shard, "b")
    cursor = shard.machine.version
    assert shard.fails(c.Mkdir(at("b"), b"m", 0o755)) is Delegated
    shard.machine.reload()
    assert recalled(shard) == {other}
    assert shard.machine.delegations.recalled_after(cursor, HOLDER) is None
    end_recalls(shard)
    shard.machine.reload()
    assert shard.fails(Trash(at(), b"a")) is Delegated
    assert recalled(shard) == shard.machine.delegations.rows.keys() == {inner}


def test_the_logs_are_bounded() -> None:
    shard = namespace()
    places = [delegate(shard, path) for path in "abo"]
    cursor, delegations = shard.machine.version, shard.machine.delegations
    with mock.patch.multiple(store, LOGGED_MAX=2, BLOCKED_MAX=2):
        for path in "abo":
            assert shard.fails(c.Mkdir(at(path), b"m", 0o755)) is Delegated
    assert delegations.recalled_after(cursor, HOLDER) is None
    assert delegations.recalled_after(cursor + 1, HOLDER) == places[:0:-1]
    assert len(delegations.blocked) == 2


def exactly(name: str) -> Callable[[], None]:
    return partial(test_a_command_recalls_exactly_what_it_changes, name)


WRITES, LOG = read_delegations._directories_of_writes, store.Delegations
AT_THE_LIMIT = test_at_the_limit_the_oldest_are_recalled_also_after_a_restart
MANY = test_with_too_many_holders_it_counts_for_everybody
RESTART = test_a_restart_keeps_the_fence_and_forgets_the_log
STRAIGHT = test_only_the_straight_path_is_covered
RULES = {
    "fence": Rule(StateMachine._apply_one, "raise Delegated", "pass", exactly("create")),
    "fence of a series": Rule(
        series.run, "and fenced(txn)", "and False", test_a_series_is_held_back_like_single_commands
    ),
    "flattening passes": Rule(
        StateMachine._apply_one,
        " and not isinstance(command.op, _UNNOTICED)",
        "",
        test_a_clone_is_fenced_apart_from_its_origin,
    ),
    "refusal is not stored": Rule(
        StateMachine._apply_one, "isinstance(failure, _UNSTORED)", "False", exactly("create")
    ),
    "directory's inode": Rule(
        WRITES, "yield view, ino\n", "pass\n", exactly("chmod of a directory")
    ),
    "inodes of files": Rule(WRITES, "yield view, inode.parent", "pass", exactly("chmod of a file")),
    "new home of a file": Rule(
        WRITES, "txn.own(Family.INODE, key)", "None", exactly("second of two names")
    ),
    "maps": Rule(WRITES, " if value}", " if False}", exactly("compaction")),
    "names on the way": Rule(
        read_delegations.fenced,
        "delegations.behind.get(key, ())",
        "()",
        exactly("renamed ancestor"),
    ),
    "claimed names": Rule(
        read_delegations.claims_of_writes,
        ", *txn.written(Family.DENTRY)",
        "",
        exactly("renamed ancestor"),
    ),
    "claimed directory": Rule(
        read_delegations.claims_of_delegation, " place, ", " ", exactly("create")
    ),
    "one recall": Rule(
        read_delegations.hold_back, " if not rows[place].recalled", "", exactly("create")
    ),
    "recalled is not held": Rule(
        read_delegations.get_delegation, " or row.recalled", "", exactly("create")
    ),
    "held by this holder": Rule(
        read_delegations.get_delegation, "not _has(row, request.holder)", "0", MANY
    ),
    "names of the path": Rule(read_delegations.get_delegation, "== at.path", "!= 0", STRAIGHT),
    "start of the path": Rule(read_delegations.get_delegation, "not last or", "True or", STRAIGHT),
    "search permission": Rule(
        read_delegations.delegate, "ctx.caller, X)", "ctx.caller, 0)", test_who_gets_a_delegation
    ),
    "short ways": Rule(
        read_delegations._way_to, " or len(way) == WAY_MAX", "", test_who_gets_a_delegation
    ),
    "recall from everybody": Rule(LOG._recall, " if all(holders) else None", "", MANY),
    "end by version": Rule(
        read_delegations.end_recalls,
        "in op.versions",
        "in list(delegations.recalls)",
        test_a_late_end_leaves_a_newer_delegation_alone,
    ),
    "limit of rows": Rule(
        read_delegations.delegate, "len(rows) < DELEGATIONS_MAX", "True", AT_THE_LIMIT
    ),
    "one eviction": Rule(
        read_delegations.delegate, "not txn.delegations.recalls", "True", AT_THE_LIMIT
    ),
    "same order on all replicas": Rule(LOG.__init__, "one[1].born", "one[0]", AT_THE_LIMIT),
    "recalls after a restart": Rule(LOG.__init__, "if row.recalled", "if False", RESTART),
    "no log after a restart": Rule(LOG.__init__, "after = version", "after = 0", RESTART),
    "trimmed log": Rule(LOG.note_recall, "= oldest.version", "= 0", test_the_logs_are_bounded),
}


@pytest.mark.planted("delegation", "rule")
@pytest.mark.parametrize("rule", RULES)
def test_every_rule_is_needed(rule: str) -> None:
    RULES[rule].check_is_needed()


def test_a_link_recalls_the_directory_of_a_file_whose_other_name_the_clone_lacks() -> None:
    shard = Shard()
    for path in ("a", "a/d", "a/e"):
        shard.mkdir(path)
    shard.create("outside")
    shard.do(c.Link(at("outside"), at("a/e"), b"f"))
    shard.do(Clone(at("a"), at(), b"copy"))
    held = shard.stat("copy/e")
    shard.do(Delegate(held.view, held.inode, 1))
    assert shard.fails(c.Link(at("copy/e/f"), at("copy/d"), b"g")) is Delegated
