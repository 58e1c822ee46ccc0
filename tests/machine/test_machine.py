"""The machine on both stores, its rules' outcomes counted, and every planted bug found."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest
from tests.machine.bugs import BUGS
from tests.machine.careful import CarefulMachine
from tests.machine.delegating import delegating
from tests.machine.limits import FOR_MERGES, small_limits
from tests.machine.merging import MergeMachine
from tests.machine.remembering import HistoryMachine
from tests.machine.rules import NamespaceMachine, Outcomes
from tests.machine.running import PLANTED, SEARCHED, focused, run, search
from tests.machine.shrinking import play
from tests.machine.world import World
from tests.machine.writing_back import WriteBackMachine

from nokv.kv.lmdb_store import LmdbKV

EXAMPLES = 56
"""Of each seed."""
LMDB_EXAMPLES = 12
VIEW_EXAMPLES = 5
CONVERT_EXAMPLES = 10
FOREIGN_EXAMPLES = 6
DELEGATING_EXAMPLES = 3
WRITE_BACK_EXAMPLES = 6
MERGE_EXAMPLES = 1
COVERING_EXAMPLES = 72
COVERED = 0.95


def _examples(seed: int, count: int = EXAMPLES) -> range:
    return range(seed * count, (seed + 1) * count)


@pytest.mark.long
@pytest.mark.seeds(1)
def test_memory(seed: int) -> None:
    """Model and state machine agree; nearly every rule succeeded and failed in the run."""
    machine = type("OnMemory", (NamespaceMachine,), {"outcomes": Outcomes()})
    run(machine, _examples(seed, COVERING_EXAMPLES))
    seen = machine.outcomes
    rules = machine.rules().keys()
    lacking = {rule for rule in rules if not (seen.succeeded[rule] and seen.failed[rule])}
    assert len(lacking) <= (1 - COVERED) * len(rules), f"never both: {sorted(lacking)}"


@pytest.mark.long
@pytest.mark.seeds(1)
def test_small_limits(seed: int) -> None:
    """The same with limits that are met all the time."""
    with small_limits():
        run(NamespaceMachine, _examples(seed))


@pytest.mark.more
@pytest.mark.seeds(1)
def test_views(seed: int) -> None:
    """Careful examples: copies of copies, which are all flattened in the end."""
    run(focused("flatten"), _examples(seed, VIEW_EXAMPLES))
    run(CarefulMachine, _examples(seed, VIEW_EXAMPLES))


@pytest.mark.long
@pytest.mark.seeds(1)
def test_conversions(seed: int) -> None:
    """Directories with views, links, snapshots and quotas in them become workspaces."""
    run(focused("convert"), _examples(seed, CONVERT_EXAMPLES))


@pytest.mark.long
@pytest.mark.seeds(1)
def test_foreign_objects(seed: int) -> None:
    """Imported files are written, copied, linked and removed, also in views and the trash."""
    run(focused("foreign"), _examples(seed, FOREIGN_EXAMPLES))


@pytest.mark.long
@pytest.mark.seeds(1)
def test_prefixes(seed: int) -> None:
    """An emptied directory is removed or hidden."""
    run(focused("prefixes"), _examples(seed, FOREIGN_EXAMPLES))


@pytest.mark.long
@pytest.mark.seeds(1)
def test_etags(seed: int) -> None:
    """Copies keep an ETag, and each write clears it."""
    run(focused("etags"), _examples(seed, FOREIGN_EXAMPLES))


@pytest.mark.long
@pytest.mark.seeds(1)
def test_rewritten_packs(seed: int) -> None:
    """Files move to new packs in views, the trash and delegated directories, by outdated plans."""
    run(focused("repack"), _examples(seed, FOREIGN_EXAMPLES))
    run(delegating(focused("repack")), _examples(seed, DELEGATING_EXAMPLES))


@pytest.mark.more(keep=1)
@pytest.mark.long(keep=2)
@pytest.mark.seeds(1)
@pytest.mark.parametrize("area", ["all", "names", "bodies", "replace", "flatten", "runs"])
def test_delegations(seed: int, area: str) -> None:
    """Nothing changes a delegated directory, and both sides agree on the delegations."""
    run(delegating(focused(area)), _examples(seed, DELEGATING_EXAMPLES))


@pytest.mark.long
@pytest.mark.seeds(1)
@pytest.mark.parametrize(
    ("area", "count"), [("tokens", 4), ("backups", 3), ("scopes", 1), ("past", 1)]
)
def test_operators(seed: int, area: str, count: int) -> None:
    """Both sides agree on tokens, scopes, backups and restores, and on diffs and histories."""
    run(focused(area), _examples(seed, count))


@pytest.mark.long
@pytest.mark.seeds(1)
def test_write_back(seed: int) -> None:
    """Both sides agree on batches, on the commands that wait for them, and on losses."""
    run(WriteBackMachine, _examples(seed, WRITE_BACK_EXAMPLES))
    run(delegating(WriteBackMachine), _examples(seed, 1))


@pytest.mark.seeds(1)
def test_merges(seed: int) -> None:
    """Both sides agree on merges, undos and logs, and on inodes that return with their numbers."""
    run(focused("merges"), _examples(seed, MERGE_EXAMPLES))
    with small_limits(FOR_MERGES):
        run(MergeMachine, _examples(seed, MERGE_EXAMPLES))


@pytest.mark.long
@pytest.mark.seeds(1, 19)
def test_merges_with_delegations(seed: int) -> None:
    """Merges wait for the holders of read and write delegations."""
    run(delegating(MergeMachine), _examples(seed, MERGE_EXAMPLES))
    run(type("Both", (MergeMachine, WriteBackMachine), {}), _examples(seed, WRITE_BACK_EXAMPLES))


class OnLmdb(NamespaceMachine):
    """Crashes close the store without a commit and open the file again."""

    @classmethod
    def make_world(cls) -> World:
        folder = tempfile.TemporaryDirectory()
        path = Path(folder.name) / "state"

        def reopen(kv: LmdbKV) -> LmdbKV:
            kv.close()
            return LmdbKV(path)

        world = World(LmdbKV(path), reopen)
        world.folder = folder
        return world


@pytest.mark.more
@pytest.mark.seeds(1)
def test_lmdb(seed: int) -> None:
    run(OnLmdb, _examples(seed, LMDB_EXAMPLES))


@pytest.mark.planted("state", "name", keep=True)
@pytest.mark.parametrize("name", SEARCHED)
def test_planted_bug(name: str) -> None:
    """A short program finds it, and nothing without the bug.

    If the program no longer does, `python -m tests.machine NAME` searches for another one.
    """
    text = (PLANTED / f"{name}.txt").read_text()
    play(NamespaceMachine.make_world, text)
    with BUGS[name].planted(), pytest.raises(Exception) as found:  # noqa: PT011  found is found
        play(NamespaceMachine.make_world, text)
    is_broken = "Internal @" in str(found.value) or found.errisinstance((TypeError, AttributeError))
    assert not is_broken, f"the bug itself fails, because it does not fit the code: {found.value}"


def test_a_planted_bug_is_searched_for_and_told_in_few_actions() -> None:
    """Here a file, a truncate and what grows it again."""
    told = search("tail_comes_back")
    assert "SetAttr" in told
    assert told.count("Command(") <= 20, told


def test_registry_covers_every_area() -> None:
    areas = [bug.area for bug in BUGS.values()]
    assert all(
        areas.count(area) >= 2
        for area in ("dedupe", "names", "bodies", "history", "trash", "shards")
    )


@pytest.mark.long
@pytest.mark.seeds(1, 16)
def test_schedules(seed: int) -> None:
    """Both sides agree on the snapshots that schedules take and delete."""
    run(focused("schedules"), _examples(seed, 6))
    run(focused("scheduled-packs"), _examples(seed, 3))


@pytest.mark.long
@pytest.mark.seeds(1)
def test_history(seed: int) -> None:
    """Both sides agree on what moments show, to whom, and on the objects that they keep."""
    for machine in *map(focused, ("moments", "moment-rights", "given-up")), HistoryMachine:
        run(machine, _examples(seed, 4))
    run(delegating(HistoryMachine), _examples(seed, 1))
    run(type("Both", (HistoryMachine, MergeMachine), {}), _examples(seed, 1))
