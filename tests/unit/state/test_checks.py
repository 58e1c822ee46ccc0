"""The checks find the same damage in a state that they load, and in one that they stream."""

from __future__ import annotations

import pytest
from tests.unit.state.files import stored
from tests.unit.state.shard import at
from tests.unit.state.viewing import tree

from nokv.client import scratch
from nokv.state.check import invariants, streaming
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.types.commands import Atomic, Create, Link, RemoveTree, SetXattr, Unlink
from nokv.types.copies import Copy, CopyMode


def failed_checks(kv, sort):
    failed = []
    for subject, check in invariants.checks(kv, sort):
        try:
            check()
        except AssertionError, LookupError:
            failed.append(subject)
    return failed


def lose_each(shard, family, prefix, monkeypatch, tmp_path):
    """Remove each row in turn, and return the checks that fail without the last one."""

    def on_disk():
        with monkeypatch.context() as patch:
            patch.setattr(streaming, "LOADED_MAX", 0)
            patch.setattr(scratch, "PAGE_ITEMS", 2)
            return failed_checks(shard.kv, lambda rows: scratch.sort_names(rows, tmp_path))

    assert on_disk() == []
    rows = list(shard.kv.scan(family, prefix, prefix + b"\xff" * 9))
    assert rows
    for key, value in rows:
        shard.kv.write(family, [(key, None)])
        failed = on_disk()
        assert failed == failed_checks(shard.kv, sorted) != []
        shard.kv.write(family, [(key, value)])
    return failed


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    "family", ["DENTRY", "INODE", "BACKLINK", "XATTR", "USAGE", "REF", "DROP", "HISTORY", "RECLAIM"]
)
def test_a_lost_row_is_found_on_disk_too(family, monkeypatch, tmp_path):
    shard, family = tree(), Family[family]
    shard.publish("a/big", stored(10))
    shard.publish("a/old", stored(10))
    shard.do(Link(at("a/big"), at("a"), b"link"))
    shard.do(Copy(at("a/big"), at("a"), b"copy", CopyMode.CREATE, 0o644))
    shard.do(SetXattr(at("a/big"), b"user.a", b"1"))
    shard.clone("a", "c")
    shard.publish("c/new", stored(10))
    shard.do(Unlink(at("a"), b"old"))
    lose_each(shard, family, b"", monkeypatch, tmp_path)


@pytest.mark.parametrize(
    "prefix", [keys.JOB_PREFIX, keys.LOG_OF_PREFIX, keys.LOGGED_PREFIX, keys.LOG_RECORD_PREFIX]
)
def test_a_lost_job_or_row_of_a_log_is_found(prefix, monkeypatch, tmp_path):
    shard = tree()
    for path in ("x", "y", "z", "z/below"):
        shard.mkdir(path)
        for name in (b"1", b"2"):
            shard.do(Atomic((Create(at(path), name, 0o644),), published=at(path)))
    shard.do(RemoveTree(at(""), b"z"))
    subject = "the tree" if prefix == keys.JOB_PREFIX else "logs"
    assert subject in lose_each(shard, Family.META, prefix, monkeypatch, tmp_path)
