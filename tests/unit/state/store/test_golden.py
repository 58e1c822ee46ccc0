"""The bytes of every record and key: a changed, moved or removed field changes a line here.

After a field was appended on purpose, write the file anew:
`python -m tests.unit.state.store.test_golden > tests/unit/state/store/golden.txt`.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import msgpack
import msgspec
import pytest
from tests.unit.state.shard import Shard

from nokv.state.store import keys, records
from nokv.state.store.families import Family
from nokv.state.store.records import (
    Acls,
    Backup,
    Cloned,
    Counters,
    Delegation,
    Dentry,
    Drop,
    EventRecord,
    Flattening,
    FlattenTodo,
    Inode,
    Job,
    Kept,
    Log,
    Nested,
    Origin,
    PackRecord,
    Pin,
    Position,
    Replacement,
    Schedule,
    Session,
    Snapshot,
    StoredEvent,
    Track,
    TrashEntry,
    Usage,
    View,
    Work,
    Writer,
    encode,
)
from nokv.state.tree.locks import Hold, LockTable, Wait
from nokv.types.formats import CHUNK_SUM_FORMAT, encode_at, needed_format
from nokv.types.merges import Region
from nokv.types.sources import ForeignObject, Source
from nokv.types.tokens import Token
from nokv.types.values import Lease, Scope, StoredChunk, StoredExtent, StoredObject, Volume

GOLDEN = Path(__file__).with_name("golden.txt")

OBJECT = StoredObject(2**40 + 1, 7, 3, 2, 1, 1000, b"\x01" * 8)
EVENT = StoredEvent(9, 1, 0, 0, b"name", 5, 1, b"to", 100, 8, 2**32 + 1, 4, (b"a", b"b"))
RECORDS: dict[str, msgspec.Struct] = {
    "counters": Counters(1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, bytes(16)),
    "inode": Inode(
        0o100644, 1000, 100, 2, 2**40, 1, 2, 3, 4, 5, 6, 7, 8, 9, 1, 11, b"\x02" * 32, b"t", 12
    ),
    "inode with lists": Inode(
        0o040750, 0, 0, 2, 0, 1, 1, 1, 0, acls=Acls(b"\x02\0\0\0a", b"\x02\0\0\0d")
    ),
    "lock table": LockTable(
        (Hold(0, 9, 2**32 + 1, 7, True, 3),), (Wait(8, 4, 2**63, 2**32 + 2, 6, False, 5),)
    ),
    "inode, defaults": Inode(0o040755, 0, 0, 2, 0, 1, 1, 1, 0),
    "inode, replaced": Inode(
        0o040755, 0, 0, 2, 0, 1, 1, 1, 0, replacement=Replacement(0, (0, 5), 9, 5)
    ),
    "inode, imported": Inode(0o100644, 0, 0, 1, 9, 1, 1, 1, 0, imported=b"\x07" * 16),
    "dentry": Dentry(8, 5),
    "dentry of a graft": Dentry(4, 1, 7, 2),
    "usage": Usage(3, 2**40),
    "view": View(1, 2, 3, 4, (0, 1, b"n"), 5, 6),
    "writer": Writer(2**32 + 1, 2, 3, 4, 5, True),
    "pin": Pin(2**32 + 1),
    "delegation": Delegation(3, (4, 5), (keys.dentry(0, 1, b"a"),), 6),
    "session": Session(
        b"\x03" * 16, 30, 1, 2, 3, 4, 5, 6, (Lease(0, 1, 2, 3),), ((0, 9),), 7, 8, 9, 10
    ),
    "drop of a body": Drop(0, 5, 2, 3, 4, 5),
    "drop of objects": Drop(
        0, 5, 2, 3, 4, 5, (OBJECT,), b"history", (3,), size_bytes=6, pins=(7, 8)
    ),
    "kept": Kept(1, 2),
    "moment": records.StoredMoment(1, 2, 3, 4),
    "moments": records.Moments(True, 1, 2, (records.StoredMoment(3, 4, 5),), 6, True),
    "grave": records.Grave(1, 0o100600, 2, 3, None, (4, b"name")),
    "pack": PackRecord(1, b"\x05\x01", b"\x06" * 8),
    "job": Job(1, 0, 5, 6),
    "drop with births": Drop(0, 5, 2, 3, 4, 5, (OBJECT,), b"history", (3,), size_bytes=7),
    "drop of an origin": Drop(1, 5, 0, 3, 4, 5, flat=True),
    "trash entry": TrashEntry(b"/a/b", 5, b"b", 1000, 7, 8),
    "flattening": Flattening(7, 6, (5, 4), 9, b"\x01key"),
    "flatten todo": FlattenTodo(b"name", 3),
    "usage with a quota": Usage(3, 2**40, 1, 10, 2**50),
    "events": EventRecord(123, ((5, 1), (1,)), (EVENT,)),
    "backup": Backup("b", "c", 9, "bucket", 2, 2**32 + 1, 3, 4, True, 5, 6, b"\x04" * 16, 7),
    "origin": Origin("c", 9, (("c1", "backups/x/"),), 5, True, True, (1, 2)),
    "snapshot": Snapshot(
        9, b"/a", 1, 2, 8, (1, 2), 7, 3, 2**32 + 1, True, (Nested(2, 1, 5, b"n"),), 12
    ),
    "cloned": Cloned((1, 2), b"/a", 3, 4, (Region(1, 2, 4, -1, 5, b"n"),), 6, 7, b"make", 8, 9),
    "work": Work(2, 1, 3, b"make", 4),
    "log": Log(1, 2, 3),
    "schedule": Schedule(1, (2, 3, 4, 5), 6, 7, b"/a", b"/1", 8, 9, (("s", 10),), (11, 12), "s"),
    "track": Track(1, 2, 3),
    "token": Token("agent", b"\x05" * 32, 1, 2, (3,), (Scope(2, 4, 5),), 6, 7, is_revoked=True),
    "position": Position(10, 2, b"config", ((7, 1, 0xE3069283),)),
    "chunk": StoredChunk(
        (OBJECT,), (StoredExtent(0, 5, 0, 10, 3), StoredExtent(5, 1, -1, 0, 4, b"x"))
    ),
    "foreign object": ForeignObject(1, "a/key", 9, "etag", "version", b"seal"),
    "source": Source("http://e", "bucket", "prefix", "region", "profile", anonymous=True),
    "volume": Volume("0" * 32, "s3", "http://e", "bucket", "prefix", "region"),
}

DENTRY = keys.dentry(0, 3, b"name")
KEYS: dict[str, bytes] = {
    "key inode": keys.inode(1, 2),
    "key dentry": DENTRY,
    "key xattr": keys.xattr(0, 2, b"user.a"),
    "key chunk": keys.chunk(0, 2, 3, 4),
    "key backlink": keys.backlink(0, 2, 3),
    "key pin": keys.pin(0, 5, 6),
    "key session": keys.session(2**32 + 1),
    "key result": keys.result(2**32 + 1, 7),
    "key consumed": keys.consumed(2**32 + 1, 8),
    "key nonce": keys.nonce(b"\x04" * 16),
    "key live": keys.live(2**32 + 1),
    "key lock": keys.lock(1, 2, 1),
    "key lock of an owner": keys.lock_of(2**32 + 1, 7, keys.lock(1, 2, 1)),
    "key lock wait": keys.lock_wait(2**32 + 1, 7, 8),
    "key job": keys.job(9),
    "key backup": keys.backup(9),
    "key snapshot": keys.snapshot("s"),
    "key maker": keys.maker(9),
    "key track": keys.track(9),
    "key tracked": keys.tracked(1, 2, 9),
    "key cloned": keys.cloned(1),
    "key log of": keys.log_of(1, 2),
    "key logged": keys.logged(8, 9),
    "key log record": keys.log_record(9),
    "key token": keys.token(2**48 + 1),
    "key token name": keys.token_name("agent"),
    "key token end": keys.token_end(8, 2**48 + 1),
    "key token session": keys.token_session(2**48 + 1, 2**32 + 1),
    "key scope": keys.scope(9),
    "key source": keys.source(9),
    "key trash": keys.TRASH,
    "key merged": keys.merged(1, 2),
    "key reserved": keys.RESERVED,
    "key flatten": keys.flatten(1),
    "key flatten todo": keys.flatten_todo(1, 2),
    "key graft": keys.graft(1, 2, b"name"),
    "key kept": keys.kept(1, 3, 2),
    "key changed": keys.changed(1, 2, 3),
    "key history": keys.history(Family.DENTRY, DENTRY, 10),
    "key reclaim": keys.reclaim(8, 7, Family.DENTRY, DENTRY, 10),
    "key touched": keys.touched(8, Family.DENTRY, DENTRY),
    "key ref": keys.ref(OBJECT, 0, 2, 3, 4, 5),
}


def _values() -> dict[str, bytes]:
    """Return what golden.txt must hold."""
    newest = {name: encode(record) for name, record in RECORDS.items()}
    first = {
        f"{name}, format 1": encode_at(record, 1)
        for name, record in RECORDS.items()
        if needed_format(record) == 1
    }
    changed = {name: data for name, data in first.items() if data not in newest.values()}
    return newest | changed | KEYS


def _lines() -> dict[str, str]:
    return dict(line.rsplit(": ", 1) for line in GOLDEN.read_text().splitlines())


def test_every_record_and_key_has_golden_bytes() -> None:
    assert {name: value.hex() for name, value in _values().items()} == _lines()


def test_every_record_type_has_a_line() -> None:
    kinds = {
        kind
        for kind in vars(records).values()
        if isinstance(kind, type)
        and issubclass(kind, msgspec.Struct)
        and kind.__module__ == records.__name__
    }
    nested = {Acls, Replacement, StoredEvent, Nested}
    assert kinds - nested <= {type(record) for record in RECORDS.values()}


@pytest.mark.parametrize("name", RECORDS)
def test_records_decode_again_and_with_an_independent_decoder(name: str) -> None:
    record = RECORDS[name]
    data = bytes.fromhex(_lines()[name])
    assert msgspec.msgpack.decode(data, type=type(record)) == record
    assert msgpack.unpackb(data) == _plain(record)


@pytest.mark.parametrize("name", RECORDS)
def test_records_of_a_later_release_are_refused(name: str) -> None:
    record = RECORDS[name]
    longer = msgspec.msgpack.encode([*_plain(record), "more"])
    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(longer, type=type(record))


def test_keys_take_each_other_apart() -> None:
    assert keys.history_parts(KEYS["key history"]) == (Family.DENTRY, DENTRY, 10)
    assert keys.reclaim_parts(KEYS["key reclaim"]) == (8, 7, Family.DENTRY, DENTRY, 10)
    assert keys.lock_parts(KEYS["key lock"]) == (1, 2, 1)
    assert keys.chunk_parts(KEYS["key chunk"]) == (0, 2, 3, 4)
    assert keys.graft_parts(KEYS["key graft"]) == (1, 2, b"name")
    assert keys.kept_first(KEYS["key kept"]) == 2


def test_family_numbers_do_not_change() -> None:
    names = (
        "META INODE DENTRY XATTR CHUNK VIEW PIN SESSION LOCK HISTORY RECLAIM DROP REF TOUCHED "
        "USAGE EVENT FIELDS BACKLINK"
    )
    assert [family.name for family in Family] == names.split()
    assert [family.value for family in Family] == list(range(18))


def test_a_stored_record_is_its_version_and_an_array() -> None:
    shard = Shard()
    made = shard.create("f")
    row = shard.kv.get(Family.DENTRY, keys.dentry(0, 1, b"f"))
    assert row is not None
    assert int.from_bytes(row[:8], "big") == made.version
    assert msgpack.unpackb(row[8:]) == [8, made.inode, None, None]


def _plain(value: Any) -> Any:
    if isinstance(value, msgspec.Struct):
        return [_plain(getattr(value, name)) for name in value.__struct_fields__]
    if isinstance(value, tuple):
        return [_plain(one) for one in value]
    return value


if __name__ == "__main__":
    for key, golden in _values().items():
        sys.stdout.write(f"{key}: {golden.hex()}\n")


def test_every_changed_bit_of_a_chunk_record_is_noticed() -> None:
    chunk = StoredChunk((), (StoredExtent(0, 5, -1, 0, 7, b"small"),))
    assert records.encode_chunk(chunk, 1) == encode(chunk)
    body = records.encode_chunk(chunk, CHUNK_SUM_FORMAT)
    assert msgpack.unpackb(body)[:2] == msgpack.unpackb(encode(chunk))
    assert records.decode_chunk(body) == chunk == records.decode_chunk(encode(chunk))
    for bit in range(8 * len(body)):
        changed = (int.from_bytes(body) ^ 1 << bit).to_bytes(len(body))
        with pytest.raises(msgspec.DecodeError):
            records.decode_chunk(changed)
