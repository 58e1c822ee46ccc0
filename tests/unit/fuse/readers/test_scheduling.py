"""The bookkeeping of readers, against readers that are late, stop and die."""

from __future__ import annotations

import random

import pytest

from nokv_fuse.readers import scheduling
from nokv_fuse.readers.scheduling import IDLE_TICKS, SILENT_TICKS, Action, Assignments


@pytest.mark.parametrize("seed", range(20))
def test_each_request_comes_out_once(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduling, "OPEN_MAX", 4)
    draw, book = random.Random(seed), Assignments[int](3, is_fixed=bool(seed % 2))
    running: dict[int, list[int]] = {}
    given: list[int] = []
    out: list[int | None] = []

    def end(number: int) -> None:
        del running[number]
        out.extend(book.end(number))

    def tick() -> None:
        for action, number in book.tick(is_saturated=draw.random() < 0.7):
            assert (number in running) == (action is not Action.START)
            if action is Action.START:
                assert not book.is_suspended
                running[number] = []
            elif action is not Action.PING:
                end(number)

    for unique in range(1000):
        number, luck = draw.randrange(3), draw.random()
        if luck < 0.4:
            if book.assign(number, unique, unique) is not None:
                given.append(unique)
                running[number].append(unique)
                assert len(set(running[number]) - set(out)) <= 4
        elif luck < 0.5:
            out.append(book.take_back(unique - draw.randrange(10)))
        elif luck < 0.7:
            tick()
        elif luck < 0.72:
            book.is_suspended = draw.random() < 0.2
        elif number in running and luck < 0.74:
            end(number)
        elif number in running:
            book.reported(number)
            if jobs := running[number]:
                out.append(book.settle(number, jobs.pop(draw.randrange(len(jobs)))))
    for _ in range(SILENT_TICKS + 1):  # all readers are stopped
        tick()
    assert sorted(one for one in out if one is not None) == given != []


def test_readers_follow_the_load() -> None:
    book = Assignments[int](1, is_fixed=False)
    assert not any(book.tick(is_saturated=bool(turn % 2)) for turn in range(10))
    assert book.tick(is_saturated=True) == [(Action.START, 0)]
    assert book.assign(0, 0, 0) is None
    for turn in range(2 * IDLE_TICKS - 1):
        book.reported(0)
        if turn <= IDLE_TICKS:
            assert book.assign(0, turn, turn) == 0
        assert book.tick(is_saturated=False) == [(Action.PING, 0)]
    assert book.tick(is_saturated=False) == [(Action.RETIRE, 0)]


def test_a_reader_that_cannot_start_is_tried_less_and_less() -> None:
    book, starts = Assignments[int](1, is_fixed=True), []
    for turn in range(400):
        if book.tick(is_saturated=False):
            starts.append(turn)
            book.end(0)
    assert starts == [0, 1, 4, 11, 26, 57, 120, 240, 360]
