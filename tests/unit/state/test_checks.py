"""The checks find the same damage in a state that they load, and in one that they stream."""

from __future__ import annotations

import pytest
from tests.unit.state.files import stored
from tests.unit.state.shard import at
from tests.unit.state.viewing import tree

from nokv.client import scratch
from nokv.state.check import invariants, streaming
from nokv.state.store.families import Family
from nokv.types.commands import Link, SetXattr, Unlink
from nokv.types.copies import Copy, CopyMode


def failed_checks(kv, sort):
    failed = []
    for subject, check in invariants.checks(kv, sort):
        try:
            check()
        except (AssertionError, LookupError):
            failed.append(subject)
    return failed


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    "family", ["DENTRY", "INODE", "BACKLINK", "XATTR", "USAGE", "REF", "DROP", "HISTORY", "RECLAIM"]
)
def test_a_lost_row_is_found_on_disk_too(family, monkeypatch, tmp_path):
    def on_disk():
        with monkeypatch.context() as patch:
            patch.setattr(streaming, "LOADED_MAX", 0)
            patch.setattr(scratch, "PAGE_ITEMS", 2)
            return failed_checks(shard.kv, lambda rows: scratch.sort_names(rows, tmp_path))

    shard, family = tree(), Family[family]
    shard.publish("a/big", stored(10))
    shard.publish("a/old", stored(10))
    shard.do(Link(at("a/big"), at("a"), b"link"))
    shard.do(Copy(at("a/big"), at("a"), b"copy", CopyMode.CREATE, 0o644))
    shard.do(SetXattr(at("a/big"), b"user.a", b"1"))
    shard.clone("a", "c")
    shard.publish("c/new", stored(10))
    shard.do(Unlink(at("a"), b"old"))
    assert on_disk() == []
    rows = list(shard.kv.scan(family, b"", b"\xff" * 9))
    assert rows
    for key, value in rows:
        shard.kv.write(family, [(key, None)])
        assert on_disk() == failed_checks(shard.kv, sorted) != []
        shard.kv.write(family, [(key, value)])
