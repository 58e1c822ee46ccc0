"""Check the records of clones and the logs of directories."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise

from nokv.state.context import JOB_LOG, is_alive, is_directory, load_inode
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.records import decode_cloned, decode_job, decode_log, decode_log_record
from nokv.state.store.txn import Present
from nokv.state.views import snapshots
from nokv.state.views.merge_bases import base_name
from nokv.types.limits import LOG_RECORDS_MAX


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


def check_logs(source: Present) -> None:
    """Check that each record is in one log, which a directory has or a job deletes."""
    records = {
        int.from_bytes(key, "big"): decode_log_record(value)
        for key, value in meta_rows(source, keys.LOG_RECORD_PREFIX)
    }
    listed: dict[int, list[int]] = defaultdict(list)
    for key, _ in meta_rows(source, keys.LOGGED_PREFIX):
        log, version = keys.U64X2.unpack(key)
        record = records.get(version)
        assert record is not None, f"log {log} lists record {version}, which does not exist"
        assert (record.log, record.version) == (log, version), f"record {version} is misplaced"
        listed[log].append(version)
    assert sum(map(len, listed.values())) == len(records), "a record that no log lists"
    for key, value in meta_rows(source, keys.LOG_OF_PREFIX):
        (view, ino), own = keys.U64X2.unpack(key), decode_log(value)
        what, versions = f"the log of inode {ino} in view {view}", listed.pop(own.number, [])
        assert len(versions) == min(own.records, LOG_RECORDS_MAX), f"{what} has a wrong count"
        assert versions[-1:] == [own.newest], f"{what} lacks its newest record"
        assert all(records[b].parent == a for a, b in pairwise(versions)), f"{what} has a gap"
        assert source.view(view) is not None, f"{what} has outlived its view"
        if is_alive(source, view):
            inode = load_inode(source, view, ino)
            assert inode is not None, f"{what} has outlived its directory"
            assert is_directory(inode), f"{what} belongs to a file"
    jobs = (decode_job(value) for _, value in meta_rows(source, keys.JOB_PREFIX))
    lost = listed.keys() - {job.a for job in jobs if job.kind == JOB_LOG}
    assert not lost, f"logs that no directory has and no job deletes: {sorted(lost)}"
