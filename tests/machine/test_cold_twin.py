"""The cold twin and the audit notice caches and series that differ from the plain path."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest
from tests.machine.bugs import Bug
from tests.machine.cache_audit import Outdated
from tests.machine.cold_twin import Diverged, add_cold_twin
from tests.machine.running import STEPS, focused
from tests.unit.state.shard import Shard, at

from nokv.state import dispatch
from nokv.state.context import Context
from nokv.state.store.txn import Txn
from nokv.types.commands import Create, Mkdir, Rename

FIRST_SEEDS = range(1, 6)


def keeping(cache: str) -> Callable[..., Any]:
    """Return a replacement after which a cache has its earlier entries again."""

    def replacement(original: Any, owner: Txn | Context, *arguments: Any) -> Any:
        entries = getattr(getattr(owner, "txn", owner), cache)
        before = dict(entries)
        try:
            return original(owner, *arguments)
        finally:
            entries.update(before)

    return replacement


BUGS = {
    bug.what: bug
    for bug in (
        Bug("flatten", "a deleted view is cached", ((Txn, "delete_view"),), keeping("shown")),
        Bug("names", "a move keeps the parent", ((Txn, "set_parent"),), keeping("parents")),
        Bug("flatten", "a move keeps the ancestors", ((Txn, "set_parent"),), keeping("ancestors")),
        Bug("moments", "a new pin is not cached", ((Txn, "_count_pin"),), keeping("_with_moments")),
    )
}
OLD_PATHS = Bug("names", "cached paths survive a rename", ((dispatch, "run"),), keeping("walks"))
AROUND_A_RENAME = (
    Create(at("a"), b"f", 0o644),
    Rename(at(), b"a", at(), b"b"),
    Mkdir(at("a"), b"d", 0o755),
)


@pytest.mark.planted("state", "name", keep=1)
@pytest.mark.parametrize("name", BUGS)
def test_the_first_seeds_find_an_outdated_cache(name: str) -> None:
    def search() -> None:
        for seed in FIRST_SEEDS:
            example = focused(BUGS[name].area)(seed)
            with closing(example.world):
                example.run(STEPS)

    with BUGS[name].planted(), pytest.raises(Outdated):
        search()


@pytest.fixture
def shard() -> Shard:
    made = Shard()
    add_cold_twin(made.machine)
    made.mkdir("a")
    return made


def test_the_audit_finds_an_outdated_path_before_its_use(shard: Shard) -> None:
    create, rename, _ = AROUND_A_RENAME
    with OLD_PATHS.planted():
        shard.do(create)
        shard.do(rename)
    with pytest.raises(Outdated, match="walks"):
        shard.entry()


def test_an_outdated_path_within_one_entry_changes_its_results(shard: Shard) -> None:
    with OLD_PATHS.planted(), pytest.raises(Diverged, match="results"):
        shard.entry(*map(shard.command, AROUND_A_RENAME))


def test_a_series_that_writes_other_rows_is_noticed(shard: Shard, monkeypatch) -> None:
    monkeypatch.setattr(Context, "write_postponed", lambda _: None)
    ops = [Create(at("a"), name, 0o644) for name in (b"f", b"g", b"h")]
    with pytest.raises(Diverged, match="rows"):
        shard.entry(*map(shard.command, ops))


def test_a_new_cache_needs_a_rule(shard: Shard, monkeypatch) -> None:
    load = Txn._load

    def load_with_cache(txn: Txn, kv: Any) -> None:
        txn.new_cache = {}
        load(txn, kv)

    monkeypatch.setattr(Txn, "_load", load_with_cache)
    shard.machine.reload()
    shard.mkdir("c")
    shard.machine._txn.new_cache["key"] = "value"
    with pytest.raises(Outdated, match="new_cache"):
        shard.mkdir("d")
