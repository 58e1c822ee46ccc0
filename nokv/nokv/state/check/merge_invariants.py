"""Check the records of clones and the logs of directories."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

from nokv.state.check.streaming import Cursor, Sort, jobs_of
from nokv.state.context import JOB_LOG, is_alive, is_directory, load_inode
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.records import Log, decode_cloned, decode_log
from nokv.state.store.txn import Present
from nokv.state.tree.logs import load_record
from nokv.state.views import snapshots
from nokv.state.views.merge_bases import base_name
from nokv.types.limits import LOG_RECORDS_MAX

_DIRECTORY = b"d"
"""Marks an owner of a log that is not a job."""


def meta_rows(source: Present, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the META rows with a prefix, without it."""
    rows = source.scan(Family.META, prefix, keys.after_prefix(prefix))
    return ((key[len(prefix) :], value) for key, value in rows)


def check_clones(source: Present) -> None:
    """Check that only living views have a record, and that no two of them share a base."""
    bases: set[int] = set()
    for key, value in meta_rows(source, keys.CLONED_PREFIX):
        view, cloned = int.from_bytes(key, "big"), decode_cloned(value)
        assert is_alive(source, view), f"view {view} has ended, and has the record of a clone"
        assert not cloned.base or cloned.base not in bases, f"two clones have base {cloned.base}"
        bases.add(cloned.base)
        base = snapshots.stored(source, base_name(cloned.base))
        is_right = base is None or (base.automatic and base.snapshot == cloned.base)
        assert is_right, f"the base of view {view} is another snapshot"


def check_logs(source: Present, sort: Sort = sorted) -> None:
    """Check that each record is in one log, which a directory has or a job deletes."""
    owners, listed = Cursor(sort(_owners_of_logs(source))), 0
    for key, _ in meta_rows(source, keys.LOGGED_PREFIX):
        log, version = keys.U64X2.unpack(key)
        record, listed = load_record(source, version), listed + 1
        assert record is not None, f"log {log} lists record {version}, which does not exist"
        assert (record.log, record.version) == (log, version), f"record {version} is misplaced"
        found = owners.take(keys.pack(log))
        assert found, f"no directory has log {log}, and no job deletes it"
        assert found.count(_DIRECTORY) <= 1, f"several directories have log {log}"
    records = sum(1 for _ in meta_rows(source, keys.LOG_RECORD_PREFIX))
    assert listed == records, "a record that no log lists"
    for key, value in meta_rows(source, keys.LOG_OF_PREFIX):
        view, ino = keys.U64X2.unpack(key)
        _check_log(source, view, ino, decode_log(value))


def _owners_of_logs(source: Present) -> Iterator[bytes]:
    for _, value in meta_rows(source, keys.LOG_OF_PREFIX):
        yield keys.pack(decode_log(value).number) + _DIRECTORY
    yield from (keys.pack(job.a) for job in jobs_of(source) if job.kind == JOB_LOG)


def _check_log(source: Present, view: int, ino: int, own: Log) -> None:
    what = f"the log of inode {ino} in view {view}"
    rows = meta_rows(source, keys.LOGGED_PREFIX + keys.pack(own.number))
    versions = [int.from_bytes(key, "big") for key, _ in rows]
    assert len(versions) == min(own.records, LOG_RECORDS_MAX), f"{what} has a wrong count"
    assert versions[-1:] == [own.newest], f"{what} lacks its newest record"
    for before, version in pairwise(versions):
        record = load_record(source, version)
        assert record is not None
        assert record.parent == before, f"{what} has a gap"
    assert source.view(view) is not None, f"{what} has outlived its view"
    if is_alive(source, view):
        inode = load_inode(source, view, ino)
        assert inode is not None, f"{what} has outlived its directory"
        assert is_directory(inode), f"{what} belongs to a file"
