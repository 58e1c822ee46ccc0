"""State formats: what is written at which, what refuses which, and that old states open."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Annotated, ClassVar

import msgspec
import pytest
from tests.fixtures import data_directory

from nokv import __version__
from nokv.kv.digest import digest
from nokv.kv.image import read_pieces, restore_image
from nokv.kv.lmdb_store import LmdbKV
from nokv.server.datadir import state_path
from nokv.state.check.invariants import check as check_invariants
from nokv.state.machine import Incompatible, StateMachine
from nokv.state.ops import maintenance
from nokv.state.store.families import Family
from nokv.state.store.keys import COUNTERS
from nokv.state.store.memory import MemoryKV
from nokv.state.store.records import Counters, Position, decode_counters
from nokv.state.store.txn import Txn
from nokv.types import formats
from nokv.types.commands import COMMAND_FORMAT, Command, RaiseFormat
from nokv.types.formats import (
    RELEASED_FORMATS,
    STATE_FORMAT,
    common_format,
    encode_at,
    needed_format,
    since,
)
from nokv.types.values import Caller, Lenient, Strict
from nokv.wire.codec import encode_command, result_codec

NEXT = STATE_FORMAT + 1


class Inner(Strict, frozen=True):
    size: int
    colour: Annotated[str, since(2)] = ""


class Outer(Strict, frozen=True):
    first: int
    parts: tuple[Inner, ...] = ()
    count: Annotated[int, since(3)] = 0


class Tagged(Strict, frozen=True, tag=7):
    value: int
    more: Annotated[int | None, since(2)] = None


class NewOp(Strict, frozen=True, tag=8):
    SINCE: ClassVar[int] = 3

    value: int


class Envelope(Lenient, frozen=True):
    op: Tagged | NewOp


@pytest.fixture
def future(monkeypatch: pytest.MonkeyPatch) -> None:
    """A build that knows state format 3."""
    monkeypatch.setattr(formats, "STATE_FORMAT", 3)


def plain(value: object, number: int) -> object:
    return msgspec.msgpack.decode(encode_at(value, number))


@pytest.mark.usefixtures("future")
def test_a_record_has_the_fields_of_the_format_in_force() -> None:
    assert plain(Outer(1, (Inner(5),)), 1) == [1, [[5]]]
    assert plain(Outer(1, (Inner(5, "red"),)), 2) == [1, [[5, "red"]]]
    assert plain(Outer(1, (Inner(5, "red"),), 9), 3) == [1, [[5, "red"]], 9]
    assert plain(Envelope(Tagged(4)), 1) == [[7, 4]]
    assert plain(Envelope(Tagged(4, 6)), 2) == [[7, 4, 6]]


@pytest.mark.usefixtures("future")
def test_what_a_format_does_not_have_is_not_set_at_it() -> None:
    with pytest.raises(AssertionError, match=r"Inner\.colour is set, and format 1"):
        encode_at(Outer(1, (Inner(5, "red"),)), 1)
    with pytest.raises(AssertionError, match=r"Outer\.count is set, and format 2"):
        encode_at(Outer(1, (), 9), 2)


@pytest.mark.usefixtures("future")
def test_older_bytes_are_read_with_the_defaults() -> None:
    old = encode_at(Outer(1, (Inner(5),)), 1)
    assert msgspec.msgpack.decode(old, type=Outer) == Outer(1, (Inner(5),))


def test_what_a_command_needs() -> None:
    assert needed_format(Outer(1, (Inner(5),))) == 1
    assert needed_format(Outer(1, (Inner(5, "red"), Inner(6)))) == 2
    assert needed_format(Outer(1, (), 1)) == 3
    assert needed_format(Envelope(Tagged(1))) == 1
    assert needed_format(Envelope(Tagged(1, 2))) == 2
    assert needed_format(Envelope(NewOp(1))) == 3
    assert needed_format((Inner(1), Inner(1, "x"))) == 2
    assert needed_format(Command(COMMAND_FORMAT, 0, 0, 0, Caller(), RaiseFormat(1))) == 1


def test_newer_fields_stand_behind_older_ones() -> None:
    class Wrong(Strict, frozen=True):
        new: Annotated[int, since(2)] = 0
        old: int = 0

    with pytest.raises(AssertionError, match="newer fields follow"):
        needed_format(Wrong(1))


# ---------------------------------------------------------------- the machine


def stored(kv: MemoryKV, number: int) -> None:
    row = msgspec.msgpack.encode([number, *msgspec.to_builtins(Counters())[1:], "of the future"])
    kv.write(Family.META, [(COUNTERS, row)])


def test_a_new_state_begins_at_the_first_format() -> None:
    assert StateMachine(MemoryKV()).format == formats.FIRST_STATE_FORMAT == 1


def test_a_newer_state_is_refused_whatever_its_counters_hold() -> None:
    kv = MemoryKV()
    stored(kv, NEXT)
    with pytest.raises(Incompatible) as refused:
        StateMachine(kv)
    assert "use a newer build" in str(refused.value)


def test_an_older_draft_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """A later build: its draft has a new number, and those from 2 on were drafts too."""
    monkeypatch.setattr(formats, "STATE_FORMAT", NEXT + 1)
    kv = MemoryKV()
    stored(kv, NEXT)
    with pytest.raises(Incompatible, match=f"{NEXT}, a draft"):
        StateMachine(kv)
    with pytest.raises(Incompatible, match="2, a draft"):
        entry(StateMachine(MemoryKV()), RaiseFormat(2))


def test_members_share_a_draft_only_if_it_is_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(formats, "STATE_FORMAT", NEXT)
    assert common_format([NEXT] * 3) == NEXT
    assert common_format([NEXT, NEXT, NEXT + 1]) == RELEASED_FORMATS[-1]
    assert common_format([NEXT, 1]) == 1
    assert common_format([NEXT, 0]) == 0, "one is not connected"
    assert common_format([]) == 0


def test_a_released_format_is_shared_with_newer_builds() -> None:
    assert common_format([STATE_FORMAT, 12]) == 12
    assert common_format([STATE_FORMAT, 12, 1]) == 1


def entry(machine: StateMachine, *ops: RaiseFormat) -> list[bytes]:
    payloads = [encode_command(Command(COMMAND_FORMAT, 0, 0, 0, Caller(), op)) for op in ops]
    at = Position(machine.applied().index + 1, 1, b"")
    return list(machine.apply(at, 0, 0, payloads))


def test_an_entry_that_raises_it_too_far_stops_the_node_before_anything_is_applied() -> None:
    machine = StateMachine(MemoryKV())
    with pytest.raises(Incompatible, match="what follows entry 1 of the log is of"):
        entry(machine, RaiseFormat(STATE_FORMAT), RaiseFormat(NEXT))
    assert (machine.version, machine.applied().index) == (0, 0)


def test_it_never_falls() -> None:
    machine = StateMachine(MemoryKV())
    (same, lower) = map(result_codec.decode, entry(machine, RaiseFormat(1), RaiseFormat(0)))
    assert same.code == 0
    assert "it is 1 already" in lower.message


def test_what_follows_in_the_entry_is_of_the_new_format(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (formats, maintenance):
        monkeypatch.setattr(module, "STATE_FORMAT", NEXT)
    machine = StateMachine(MemoryKV())
    assert result_codec.decode(entry(machine, RaiseFormat(NEXT))[0]).code == 0
    assert machine.format == NEXT


# ---------------------------------------------------------------- what older builds wrote


@pytest.mark.parametrize("kept", data_directory.kept(), ids=lambda path: path.name)
def test_the_store_of_every_format_opens(kept: Path, tmp_path: Path) -> None:
    number = int(kept.name.rpartition("-")[2])
    text = data_directory.unpack(kept, tmp_path)
    kv = LmdbKV(state_path(tmp_path / "data"))
    try:
        machine = StateMachine(kv)
        assert 1 <= machine.format <= number
        assert 0 < machine.applied().index < text["applied_index"]
        assert machine.initialised()
        row = kv.get(Family.META, COUNTERS)
        assert row is not None
        assert decode_counters(row) == machine.counters
        check_invariants(Txn(kv, decode_counters(row)).present)
    finally:
        kv.close()


@pytest.mark.parametrize("shard", [0, 1])
@pytest.mark.parametrize("kept", data_directory.kept()[1:], ids=lambda path: path.name)
def test_a_state_image_of_a_released_build_opens(kept: Path, shard: int, tmp_path: Path) -> None:
    data_directory.unpack(kept, tmp_path)
    with (tmp_path / f"shard-{shard}.image").open("rb") as stream:
        restore_image(read_pieces(stream), tmp_path / "received")
    with (
        closing(LmdbKV(tmp_path / "received")) as received,
        closing(LmdbKV(state_path(tmp_path / "data", shard))) as sender,
    ):
        assert digest(received) == digest(sender)
        machine = StateMachine(received)
        assert (machine.format, machine.counters.shard) == (int(kept.name.split("-")[2]), shard)
        check_invariants(received)


def test_a_data_directory_of_every_released_format_is_kept() -> None:
    kept = [path.name for path in data_directory.kept()]
    assert kept == [f"data-format-{number}" for number in RELEASED_FORMATS]


def test_a_release_has_a_released_format() -> None:
    """Otherwise the next version would refuse its data."""
    assert ".dev" in __version__ or STATE_FORMAT in RELEASED_FORMATS
