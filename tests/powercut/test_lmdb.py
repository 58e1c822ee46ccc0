"""Power cuts under the LMDB store, on a disk that loses what was not synced."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest
from tests.powercut.harness import (
    DIGESTS,
    Acknowledged,
    DiedError,
    Workload,
    first_problem,
    run_steps,
)

from nokv_campaign.powercut.disk import PowerCutDisk, why_unusable

pytestmark = [
    pytest.mark.fuse,
    pytest.mark.skipif(bool(why_unusable()), reason=why_unusable() or "usable"),
]

COMMANDS = ("step", "step", "reopen", "step", "step", "step")
OPENING = {0, 5, 10, 11}
"""Syncs of a run of COMMANDS that openings make; they matter only after a failure."""


@pytest.fixture
def new_disk(tmp_path: Path) -> Iterator[Callable[[], PowerCutDisk]]:
    disks: list[PowerCutDisk] = []

    def make() -> PowerCutDisk:
        place = tmp_path / f"disk-{len(disks)}"
        (place / "mount").mkdir(parents=True)
        (place / "backing").mkdir()
        disks.append(PowerCutDisk(place / "mount", place / "backing"))
        return disks[-1]

    yield make
    for disk in disks:
        disk.close()


INSTALLS = ("step", "step", "install", "step")


def problem_of_a_run(
    disk: PowerCutDisk, images: Path, seeds: list[int], commands: Sequence[str] = COMMANDS
) -> tuple[int, str]:
    """Run the commands, cut the power at every event, and judge every survivor."""
    disk.take_images(images, seeds)
    workload = Workload(disk.mountpoint / "state")
    try:
        acknowledged = run_steps(workload, commands, lambda: len(disk.events()))
    finally:
        workload.kill()
    disk.take_image()
    return first_problem(images, "state", acknowledged)


def test_a_cut_at_any_event_leaves_a_committed_state(
    new_disk: Callable[[], PowerCutDisk], tmp_path: Path
) -> None:
    disk, seeds = new_disk(), [1, 2, 3, 4]
    judged, problem = problem_of_a_run(disk, tmp_path / "images", seeds)
    assert problem == ""
    assert judged == (len(disk.events()) + 1) * (len(seeds) + 1)
    # Creation and five steps, each a sync of the data and one of the meta page; the two directories
    # of the creation; and two openings, each a sync of the parent and one of both meta pages.
    assert len(disk.syncs()) == 2 * (1 + 5) + 2 + 2 * 2, disk.syncs()


@pytest.mark.planted("state", "a sync is missing")
def test_any_one_sync_taken_away_is_found(
    new_disk: Callable[[], PowerCutDisk], tmp_path: Path
) -> None:
    found: dict[int, str] = {}
    for number in set(range(18)) - OPENING:
        disk = new_disk()
        disk.ignore_sync(number)
        _, problem = problem_of_a_run(disk, tmp_path / f"images-{number}", [1])
        found[number] = f"{disk.syncs()[number]}: {problem}"
        assert problem, f"nobody missed sync {number}, {disk.syncs()[number]}"
        assert len(disk.syncs()) == 18
        disk.close()
    print(*found.values(), sep="\n")


def problem_after_a_failure(
    disk: PowerCutDisk, images: Path, failing_sync: int, seeds: list[int]
) -> str:
    """Let a sync fail, which ends the process, and the next one go on; judge every survivor.

    The next process repeats the step in other pages, as a node does that replays its log.
    """
    disk.fail_sync(failing_sync)
    disk.take_images(images, seeds)
    acknowledged, deaths = Acknowledged(), 0
    for commands in (("step", "step", "reopen"), ("backwards", "step")):
        workload = Workload(disk.mountpoint / "state")
        try:
            run_steps(workload, commands, lambda: len(disk.events()), acknowledged)
        except DiedError:
            deaths += 1
        finally:
            workload.kill()
    assert deaths == 1
    disk.take_image()
    return first_problem(images, "state", acknowledged)[1]


@pytest.mark.long
def test_no_failed_sync_is_believed(new_disk: Callable[[], PowerCutDisk], tmp_path: Path) -> None:
    # Those of the creation, of an opening and of a step.
    for number in range(8):
        disk = new_disk()
        problem = problem_after_a_failure(disk, tmp_path / f"images-{number}", number, [1, 2])
        assert problem == "", f"after {disk.syncs()[number]} (sync {number}) failed"
        disk.close()


@pytest.mark.planted("state", "a sync is missing")
@pytest.mark.parametrize(
    ("failing", "ignored"),
    [
        pytest.param(4, 5, id="the store's name"),
        pytest.param(7, 9, id="the meta pages"),
    ],
)
def test_the_syncs_of_an_opening_are_missed_after_a_failure(
    new_disk: Callable[[], PowerCutDisk], tmp_path: Path, failing: int, ignored: int
) -> None:
    disk = new_disk()
    disk.ignore_sync(ignored)
    assert problem_after_a_failure(disk, tmp_path / "images", failing, list(range(8)))


def test_a_cut_at_any_event_of_an_installation_leaves_old_or_new(
    new_disk: Callable[[], PowerCutDisk], tmp_path: Path
) -> None:
    disk, seeds = new_disk(), [1, 2]
    judged, problem = problem_of_a_run(disk, tmp_path / "images", seeds, INSTALLS)
    assert problem == ""
    assert judged == (len(disk.events()) + 1) * (len(seeds) + 1)


@pytest.mark.planted("state", "a sync is missing")
@pytest.mark.parametrize(
    ("number", "name"),
    [
        (13, "sync data.mdb"),
        (14, "sync of a synchronous write of data.mdb"),
        (17, "sync directory /"),
    ],
)
def test_the_syncs_of_an_installation_are_missed(
    new_disk: Callable[[], PowerCutDisk], tmp_path: Path, number: int, name: str
) -> None:
    """The image's last commit, and its new name. The others only repeat what a later one does."""
    disk = new_disk()
    disk.ignore_sync(number)
    _, problem = problem_of_a_run(disk, tmp_path / "images", [1], INSTALLS)
    assert disk.syncs()[number] == name
    assert problem


@pytest.mark.long
def test_machines_that_lose_power_again_and_again(new_disk: Callable[[], PowerCutDisk]) -> None:
    """The real thing: the running process gets errors, and the next one opens the same mount."""
    disk = new_disk()
    committed = 0
    for number in range(30):
        sync_fails = number % 3 == 1
        if sync_fails:
            disk.fail_sync(len(disk.syncs()) + number % 7)
        else:
            disk.cut_at(len(disk.events()) + number)
        workload = Workload(disk.mountpoint / "state")
        try:
            _, step, digest = workload.listen()
            assert step in {committed, committed + 1}, f"cut {number}"
            assert digest == DIGESTS[step], f"cut {number}"
            committed = step
            while True:
                committed = workload.ask("step")[1]
        except DiedError:
            pass
        finally:
            workload.kill()
        if not sync_fails:  # after a failed sync the page cache stays
            disk.cut(seed=None if number % 3 == 0 else number)
    assert committed > 20
