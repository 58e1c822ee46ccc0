"""Which moments remain, what they cost, and how they end."""

from itertools import pairwise

import pytest
from tests.unit.state.counting import work
from tests.unit.state.remembering import Remembering
from tests.unit.state.shard import ALICE, BOB, at

from nokv.errors import (
    InvalidArgument,
    NotPermitted,
    NotSupported,
    ResultTooLarge,
    VersionNotPinned,
)
from nokv.state.reads import moment_costs
from nokv.state.store.families import Family
from nokv.types.commands import Collected, CreateBackup, ExpireSession, Reap, ReserveNames
from nokv.types.copies import Copy, CopyMode, CopyRange
from nokv.types.gc import GetPendingDrops
from nokv.types.moments import (
    HELD_MOMENTS_MAX,
    HOUR_NS,
    MINUTE_NS,
    ChangeHistory,
    GiveUpBodies,
    HistoryChange,
    HoldMoment,
    ListRetained,
    RemovedBody,
    SetHistory,
)
from nokv.types.reads import BodyMap, Lookup
from nokv.types.trash import EmptyTrash, Trash

GIB = 1 << 30
DAY = 24 * 60


@pytest.fixture
def shard():
    """A workspace /w with one large file, which a moment has."""
    shard = Remembering()
    shard.workspace("w")
    shard.write("w/f", 4 * GIB)
    shard.minutes()
    yield shard
    shard.check()


def test_an_idle_shard_writes_nothing_and_its_last_state_survives_an_accident(shard):
    version = shard.machine.version
    shard.minutes(7 * DAY, step=60)
    assert shard.machine.version == version
    shard.remove("w/f")
    for _ in range(23):
        shard.write("w/churn", GIB // 8)
        shard.minutes(60, step=30)
    shard.settle()
    assert shard.body(at("w/f"), at_version=shard.times("w/f")[0]).chunks
    shard.minutes(2 * DAY, step=60)
    shard.settle()
    assert (shard.times("w/f"), len(shard.named()), shard.count(Family.HISTORY)) == ([], 1, 0)


@pytest.mark.more
def test_a_busy_shard_keeps_minutes_and_hours_and_no_more_notes_of_changes(shard):
    shard.snapshot("w", "old")
    for minute in range(DAY + 90):
        shard.set("w/f", mtime_ns=minute)
        shard.minutes()
    ages = [shard.cluster_ns - one.cluster_ns for one in shard.machine.history.kept]
    assert [age // MINUTE_NS for age in ages[-16:]] == list(range(15, -1, -1))
    assert [age // HOUR_NS for age in ages[:-16]] == list(range(23, -1, -1))
    assert shard.count(Family.TOUCHED) == 1


@pytest.mark.more(keep=2)
@pytest.mark.parametrize(
    ("every", "beside", "peak_max"), [(10, "", 8), (60, "", 7), (10, "w/", 52), (60, "w/", 26)]
)
def test_removed_checkpoints_have_a_limit(every, beside, peak_max):
    """A run keeps two checkpoints, with a large dataset outside its workspace or in it."""
    shard, peak = Remembering(), 0
    shard.workspace("w")
    shard.write(f"{beside}data", 1000 * GIB)
    for minute in range(DAY + 180 if beside else 600):
        if minute % every == 5:
            shard.write(f"w/{minute}", 4 * GIB)
            if minute > 2 * every:
                shard.remove(f"w/{minute - 2 * every}")
            shard.raise_floor()
            drops = shard.drops(grace_ns=15 * MINUTE_NS).drops
            shard.internal(Collected(tuple((one.drop, one.through) for one in drops)))
            peak = max(peak, shard.count(Family.CHUNK) - 1)
        shard.minutes()
    assert peak_max - 2 <= peak <= peak_max


def churn(shard, path="w/f", hours=6):
    for _ in range(hours):
        shard.minutes(60, step=30)
        shard.write(path, 4 * GIB)


def complete(shard, path):
    """Return the moments at which a file can be read."""
    maps = (BodyMap(at(path), 0, 1, version) for version in shard.times(path))
    return [request.at_version for request in maps if shard.outcome(request) is None]


def test_checkpoints_cost_their_own_contents_but_no_time(shard):
    shard.write("w/thesis")
    shard.minutes(60, step=30)
    shard.remove("w/thesis")
    churn(shard, hours=20)
    shard.settle()
    assert complete(shard, "w/thesis") == shard.times("w/thesis") != []
    assert len(complete(shard, "w/f")) <= 4
    assert len(shard.times("w/f")) >= 20
    assert len(shard.named()) <= 6
    shard.minutes(2 * DAY, step=60)
    shard.settle()
    assert (len(shard.named()), shard.count(Family.HISTORY)) == (1, 0)


def test_a_file_without_its_contents_never_reads_as_zeros(shard):
    (version,) = shard.times("w/f")
    churn(shard)
    shard.settle()
    assert shard.outcome(BodyMap(at("w/f"), 0, 1, version)) is NotSupported
    copy = Copy(at("w/f"), at("w"), b"copy", CopyMode.CREATE, 0o644, version)
    assert shard.fails(copy) is NotSupported
    assert shard.fails(CopyRange(at("w/f"), at("w/f"), 0, 0, 1, version)) is NotSupported
    found = shard.read(Lookup(at("w"), b"f", version, map_bytes=1000))
    assert (found.attr.size, found.chunks, found.hole_bytes) == (4 * GIB, None, 0)


def test_a_body_that_a_snapshot_shows_is_not_given_up(shard):
    shard.snapshot("w", "s")
    churn(shard)
    drops = shard.read(GetPendingDrops()).rows
    bodies = tuple(RemovedBody(one.drop, one.view, one.inode, one.body) for one in drops)
    shard.internal(GiveUpBodies(bodies))
    assert complete(shard, "w/f")[0] == shard.times("w/f")[0]
    assert shard.times("w/f")[1] not in complete(shard, "w/f")


def test_the_moments_without_large_bodies_have_a_budget_too(shard, monkeypatch):
    monkeypatch.setattr(moment_costs, "BUDGET_BYTES_MIN", 25)
    for _ in range(12):
        shard.write("w/small")
        churn(shard, hours=1)
    assert len(complete(shard, "w/f")) < len(complete(shard, "w/small")) <= 7


@pytest.mark.parametrize("depth", [1, 2])
def test_the_origin_pays_for_its_removed_clones(shard, depth):
    shard.mkdir("w/config")
    shard.write("w/thesis")
    for hour in range(12):
        paths = ["w/config", *(f"clone-{hour}-{level}" for level in range(depth))]
        for source, path in pairwise(paths):
            shard.clone(source, path)
        churn(shard, hours=1)
        for path in paths[1:]:
            shard.remove(path)
        shard.settle()
    retained = sum(one.size_bytes for one in shard.read(ListRetained()).rows)
    checkpoints = len(shard.named()) - 2
    assert (checkpoints - 1) * 4 * GIB <= retained <= checkpoints * 4 * GIB <= 16 * GIB
    assert len(complete(shard, "w/thesis")) >= 12


def test_a_removed_clone_may_retain_what_it_shows(shard):
    shard.clone("w", "copy")
    shard.minutes(60, step=30)
    shard.remove("w")
    shard.minutes(DAY + 60, step=60)
    shard.remove("copy")
    shard.minutes(600, step=60)
    assert complete(shard, "copy/f")


def test_the_workspaces_in_a_view_add_nothing_to_its_budget(shard):
    shard.write("w/data", 1000 * GIB)
    churn(shard, "f", 10)
    assert len(complete(shard, "f")) <= 4 < len(complete(shard, "w/f"))


def test_many_small_files_count_too(shard, monkeypatch):
    monkeypatch.setattr(moment_costs, "BUDGET_FILES_MIN", 1)
    for _ in range(10):
        shard.minutes(60, step=30)
        shard.write("w/small")
    assert len(shard.times("w/small")) <= 7


def test_a_hold_outlasts_age_and_budget_but_not_its_session(shard):
    (version,) = shard.times("w/f")
    shard.do(HoldMoment(at(), version))
    churn(shard, hours=30)
    assert complete(shard, "w/f")[0] == version
    shard.internal(ExpireSession(shard.session))
    shard.minutes()
    assert len(complete(shard, "w/f")) <= 4


def test_holds_have_a_limit(shard):
    for _ in range(HELD_MOMENTS_MAX):
        shard.do(HoldMoment(at(), shard.record()))
    assert shard.fails(HoldMoment(at(), shard.record())) is ResultTooLarge


def test_a_private_copy_has_only_minutes(shard):
    shard.internal(ReserveNames())
    shard.mkdir(".nokv/run-0")
    shard.clone("w", ".nokv/run-0/c")
    shard.minutes(120, step=60)
    shard.remove(".nokv/run-0/c/f")
    shard.minutes(14)
    assert shard.times(".nokv/run-0/c/f")
    shard.minutes(3)
    assert not shard.times(".nokv/run-0/c/f")


def test_removed_clones_leave_half_of_their_origins_pins(shard, monkeypatch):
    monkeypatch.setattr(moment_costs, "PINS_MAX", 4)
    for name in "abcd":
        shard.clone("w", name)
    shard.minutes(120, step=60)
    for name in "abcd":
        shard.remove(name)
    shard.minutes(20)
    shard.settle()
    assert [name for name in "abcd" if shard.times(name)] == ["c", "d"]
    assert shard.count(Family.PIN) == 2


def test_the_owner_forgets_even_held_moments_and_no_backup_keeps_them(shard):
    (version,) = shard.times("w/f")
    shard.do(HoldMoment(at("w"), version))
    shard.remove("w/f")
    shard.set("w", uid=ALICE.uid)
    shard.mkdir("w/d", caller=ALICE)
    shard.do(CreateBackup("b", 1, HOUR_NS, "bucket", "cluster"))
    shard.minutes()
    assert [one.size_bytes for one in shard.read(ListRetained()).rows] == [0, 4 * GIB]
    assert shard.fails(ChangeHistory(at("w"), HistoryChange.FORGET), BOB) is NotPermitted
    assert shard.fails(ChangeHistory(at("w/d"), HistoryChange.FORGET), ALICE) is InvalidArgument
    shard.do(ChangeHistory(at("w"), HistoryChange.FORGET), ALICE)
    assert shard.fails(HoldMoment(at("w"), version)) is VersionNotPinned
    shard.settle()
    assert not shard.named()
    shard.minutes()
    assert len(shard.times("w")) == 1, "the present state is protected again"


def test_off_survives_a_rollback_and_on_brings_nothing_back(shard):
    shard.snapshot("w", "s")
    shard.do(ChangeHistory(at("w"), HistoryChange.OFF))
    shard.roll_back("w", "s")
    shard.minutes()
    shard.do(ChangeHistory(at("w"), HistoryChange.ON))
    assert not shard.times("w/f")
    shard.minutes()
    assert shard.times("w/f")


def test_a_low_disk_ends_the_oldest_moments_one_by_one(shard):
    versions = [*shard.times("w/f"), shard.record(), shard.record()]
    shard.do(HoldMoment(at(), versions[0]))
    shard.remove("w/f")
    for ended in 1, 2, 3, 3:
        shard.wait(MINUTE_NS)
        while op := shard.duty.next_command(shard.cluster_ns, disks_low=True):
            shard.internal(op)
        assert shard.times("w") == versions[ended:]
    shard.settle()
    assert not shard.named()


def longest_step(workspaces: int) -> int:
    """Return the most work in one step of a minute in which all workspaces exceed their budget."""
    shard, costs = Remembering(), []
    for number in range(workspaces):
        shard.workspace(f"w{number}")
    for _ in range(5):
        for number in range(workspaces):
            shard.write(f"w{number}/f", 4 * GIB)
        shard.record()
        shard.wait(HOUR_NS)

    def tick():
        if op := shard.duty.next_command(shard.cluster_ns, disks_low=False):
            shard.internal(op)

    shard.create("changed")
    costs += [work(tick) for _ in range(workspaces // 3)]
    assert len(complete(shard, f"w{workspaces - 1}/f")) < len(shard.times(""))
    costs.append(work(lambda: shard.read(ListRetained())))
    costs.append(work(lambda: shard.internal(SetHistory(is_on=False))))
    while shard.machine.pending_work():
        costs.append(work(lambda: shard.internal(Reap(512))))
    assert not shard.count(Family.HISTORY)
    return max(costs)


@pytest.mark.long
def test_no_step_grows_with_the_number_of_workspaces():
    assert longest_step(1000) < 1.3 * longest_step(300)


@pytest.mark.parametrize(("parent", "name"), [("w", b"f"), ("", b"w")])
def test_an_idle_shard_frees_what_ends_without_an_event(shard, parent, name):
    trashed = shard.do(Trash(at(parent), name))
    shard.minutes()
    shard.do(EmptyTrash(((trashed.view, trashed.trash),)))
    shard.minutes(2 * DAY, step=60)
    shard.settle()
    assert not shard.named()
