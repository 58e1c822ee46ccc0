"""The ledger shows all rows of each whole write, wherever its writer dies."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress

import pytest

from nokv_fuse.handover import rows
from nokv_fuse.handover.ledger import Ledger, new_file

HEAD: list[rows.Row] = [
    rows.Start("{}", "cluster", [], (), None),
    rows.Risks([], has_unsent=False, failure=None, lost_ns=0, told=[], incomplete=[]),
]


class KilledError(Exception):
    pass


@pytest.fixture
def files() -> Iterator[tuple[int, int]]:
    made = new_file(), new_file()
    yield made
    for fd in made:
        os.close(fd)


def test_a_writer_may_die_after_any_byte(
    files: tuple[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    left, pwrite = 0, os.pwrite

    def write_one(fd: int, data: bytes, offset: int) -> int:
        nonlocal left
        if not left:
            raise KilledError
        left -= 1
        return pwrite(fd, data[:1], offset)

    names = [b"%d" % number for number in range(6)]
    for limit in range(1000):
        for fd in files:
            os.ftruncate(fd, 0)
        ledger, done, left = Ledger(files), 0, limit
        ledger.checkpoint([*HEAD, rows.ListingRow(1, 7, 0, [])])
        with monkeypatch.context() as patch, suppress(KilledError):
            patch.setattr(os, "pwrite", write_one)
            for name in names:
                if done % 3 == 2:
                    ledger.checkpoint([*HEAD, rows.ListingRow(1, 7, 0, names[: done + 1])])
                else:
                    ledger.append([rows.ListingRow(1, 7, done, [name])])
                done += 1
        assert Ledger(files).read().listings[0, 7].names == names[:done]
        if done == len(names):
            return
    pytest.fail("the writer never reached its end")
