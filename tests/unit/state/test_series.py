"""Commands that share their work leave the same bytes as commands that share nothing."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from tests.cluster.builds import KNOWN_FORMATS
from tests.unit.state.busy_programs import BusyProgram
from tests.unit.state.counting import work
from tests.unit.state.shard import Shard, at, open_machine
from tests.unit.state.test_purity import Recorded

from nokv.errors import QuotaExceeded, Stale
from nokv.state import dispatch, series
from nokv.state.context import Context
from nokv.state.store.memory import MemoryKV
from nokv.state.store.records import Position
from nokv.types.commands import (
    Create,
    Mkdir,
    Op,
    Publish,
    PublishMode,
    Rename,
    SetAttr,
    StageBegin,
    Unlink,
)
from nokv.types.copies import NO_LIMIT, SetQuota
from nokv.types.formats import STATE_FORMAT
from nokv.types.results import Made
from nokv.wire.codec import result_codec

ENTRIES = 50
RUN, WRITE_POSTPONED = dispatch.run, Context.write_postponed


def run_busy(seed: int, state_format: int) -> Recorded:
    shard = Recorded(state_format=state_format)
    program = BusyProgram(shard, seed)
    for _ in range(ENTRIES):
        shard.entry(*program.entry())
    return shard


def run_forgetful(ctx: Context, op: Op) -> object:
    ctx.txn.walks.clear()
    ctx.txn.ancestors.clear()
    return RUN(ctx, op)


def check_against_no_sharing(seed: int, state_format: int) -> None:
    shard, kv = run_busy(seed, state_format), MemoryKV()
    machine = open_machine(kv, state_format)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(series, "fits", lambda _: False)
        patch.setattr(dispatch, "run", run_forgetful)
        for number, entry in enumerate(shard.log):
            results = machine.apply(Position(number + 1, 1, b""), *entry)
            assert list(map(result_codec.decode, results)) == shard.results[number]
    assert isinstance(shard.kv, MemoryKV)
    assert shard.kv.snapshot() == kv.snapshot()


@pytest.mark.more(keep=1)
@pytest.mark.long(keep=3)
@pytest.mark.seeds(2)
@pytest.mark.parametrize("state_format", KNOWN_FORMATS)
def test_results_and_state_are_the_same(seed: int, state_format: int) -> None:
    check_against_no_sharing(seed, state_format)


def written_at_the_last_version(ctx: Context) -> None:
    ctx.postponed = {place: (ctx.version, *sums[1:]) for place, sums in ctx.postponed.items()}
    WRITE_POSTPONED(ctx)


def keeping_walks(kind: type) -> Callable[[Context, Op], object]:
    def run(ctx: Context, op: Op) -> object:
        walks = dict(ctx.txn.walks)
        value = RUN(ctx, op)
        if isinstance(op, kind):
            ctx.txn.walks.update(walks)
        return value

    return run


BUGS: dict[str, tuple[Any, str, Any]] = {
    "sums have the wrong birth": (Context, "write_postponed", written_at_the_last_version),
    "walks outlive a rename": (dispatch, "run", keeping_walks(Rename)),
    "walks outlive a chmod": (dispatch, "run", keeping_walks(SetAttr)),
    "walks outlive a symbolic link": (dispatch, "run", keeping_walks(Unlink)),
}


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*BUGS[bug])
    with pytest.raises(AssertionError):  # noqa: PT012 - any seed may find it
        for seed in range(10):
            check_against_no_sharing(seed, STATE_FORMAT)


def test_a_quota_ends_within_an_entry() -> None:
    """The creates below the limit succeed, and only those above it are refused."""
    shard = Shard()
    shard.mkdir("a")
    shard.do(SetQuota(at("a"), 10, NO_LIMIT))
    commands = [shard.command(Create(at("a"), b"%d" % number, 0o644)) for number in range(20)]
    codes = [result.code for result in shard.entry(*commands)]
    assert codes == [0] * 10 + [QuotaExceeded.code] * 10
    assert shard.usage("a") == (10, 0)


def test_a_later_unlink_makes_no_room_for_an_earlier_create() -> None:
    shard = Shard()
    shard.mkdir("a")
    shard.create("a/old")
    shard.do(SetQuota(at("a"), 1, NO_LIMIT))
    ops = Create(at("a"), b"new", 0o644), Unlink(at("a"), b"old")
    assert [one.code for one in shard.entry(*map(shard.command, ops))] == [QuotaExceeded.code, 0]


def test_a_remembered_walk_opens_no_staged_tree_to_another_session() -> None:
    shard = Shard()
    other, staged = shard.open(b"\x02" * 16), shard.do(StageBegin(0, 0o040777))
    assert isinstance(staged, Made)
    shard.do(Create(at(inode=staged.attr.inode), b"own", 0o644))
    assert shard.fails(Create(at(inode=staged.attr.inode), b"other", 0o644), session=other) is Stale


@pytest.mark.parametrize(
    "make",
    [
        lambda name: Create(at("a/b"), name + b"+", 0o644),
        lambda name: Mkdir(at("a/b"), name + b"+", 0o755),
        lambda name: Publish(at("a/b"), name + b"+", PublishMode.CREATE, 0o644, 0, 0, ()),
        lambda name: Unlink(at("a/b"), name),
    ],
    ids=["create", "mkdir", "publish", "unlink"],
)
def test_commands_of_one_entry_cost_less_than_half(make: Callable[[bytes], Op]) -> None:
    shard = Shard()
    shard.mkdir("a")
    shard.mkdir("a/b")
    names = [b"%d" % number for number in range(64)]
    shard.entry(*[shard.command(Create(at("a/b"), name, 0o644)) for name in names])
    commands = [shard.command(make(name)) for name in names]
    together = work(lambda: shard.entry(*commands[:32]))
    alone = work(lambda: [shard.entry(command) for command in commands[32:]])
    assert together < alone / 2
