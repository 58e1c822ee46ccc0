"""The ledger shows all rows of each whole write, wherever its writer dies."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from types import FrameType
from typing import Any

import pytest

from nokv_fuse.handover import ledger, rows
from nokv_fuse.handover.ledger import Ledger, new_file

HEAD: list[rows.Row] = [
    rows.Start("{}", "cluster", [], (), None),
    rows.Risks([], has_unsent=False, failure=None, lost_ns=0, notified=[], incomplete=[]),
]


class KilledError(Exception):
    pass


@pytest.fixture
def files() -> Iterator[tuple[int, int]]:
    made = new_file(), new_file()
    yield made
    for fd in made:
        os.close(fd)


def write(files: tuple[int, int], names: list[bytes], lines: int) -> int:
    """Record names, and die after so many lines of the ledger. Return how many are certain."""
    writer, done, traced = Ledger(files), 0, sys.gettrace()
    writer.checkpoint([*HEAD, rows.ListingRow(1, 7, 0, [])])

    def trace(frame: FrameType, *_: object) -> Any:
        nonlocal lines
        if frame.f_code.co_filename == ledger.__file__ and (lines := lines - 1) < 0:
            raise KilledError
        return trace

    sys.settrace(trace)
    with suppress(KilledError):
        for name in names:
            if not writer.append([rows.ListingRow(1, 7, done, [name])]):
                writer.checkpoint([*HEAD, rows.ListingRow(1, 7, 0, names[: done + 1])])
            done += 1
    sys.settrace(traced)
    return done


def test_a_writer_may_die_at_any_line(
    files: tuple[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ledger, "GROWTH", 1)
    monkeypatch.setattr(ledger, "SLACK_BYTES", 64)
    names = [b"%d" % number for number in range(9)]
    for lines in count():
        for fd in files:
            os.ftruncate(fd, 0)
        done = write(files, names, lines)
        tables = Ledger(files).read()
        assert tables.listings[0, 7].names in (names[:done], names[: done + 1])
        if done == len(names):
            break
    assert tables.checkpoint > 2
