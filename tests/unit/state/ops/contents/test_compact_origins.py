"""A compaction in a clone changes the records that its own clones inherit, and caches follow."""

from __future__ import annotations

import pytest
from tests.machine.cold_twin import add_cold_twin
from tests.unit.state.ops.contents.test_compact import file_of, reading
from tests.unit.state.shard import at
from tests.unit.state.viewing import Views

from nokv.errors import NotFound
from nokv.types.commands import Atomic, Link, Op, SetAttr, Unlink

CHANGES = {
    "chmod": SetAttr(at("second/f"), mode=0o600),
    "link": Link(at("second/f"), at("second"), b"g"),
    "unlink": Unlink(at("second"), b"f"),
}


@pytest.fixture
def files() -> Views:
    """The file has a second name outside the cloned directory, which only the origin counts."""
    files = Views()
    add_cold_twin(files.machine)
    files.mkdir("d")
    file_of(files, "d/f", b"\1\1\1")
    files.do(Link(at("d/f"), at(), b"outside"))
    files.clone("d", "first")
    files.mkdir("first/change")  # or the next clone would inherit from `d` directly
    files.clone("first", "second")
    return files


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_a_node_that_has_read_the_file_before_uses_the_new_record(files: Views, change: Op) -> None:
    files.stat("second/f")
    files.do(reading(files, "first/f")())
    files.do(change)
    files.check()


def test_an_undone_compaction_leaves_nothing_in_the_cache(files: Views) -> None:
    files.mkdir("second/other")  # undoing the first change of a view empties the cache anyway
    steps = reading(files, "first/f")(), CHANGES["chmod"], Unlink(at(), b"missing")
    assert files.fails(Atomic(steps)) is NotFound
    files.do(CHANGES["link"])
    files.check()
