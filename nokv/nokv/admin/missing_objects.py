"""Finds objects that a restored volume needs but its bucket lacks.

It collects the names of all objects used by files, snapshots and clones in a scratch store on disk,
then removes those listed in the bucket. The rest is missing. Memory is limited to one page of the
listing, one transaction and MISSING_MAX missing objects.
"""

from __future__ import annotations

import shutil
import struct
from bisect import bisect_left
from collections.abc import Iterable
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final

import msgspec

from nokv.errors import InvalidArgument
from nokv.kv.lmdb_store import LmdbKV
from nokv.objects.interface import ObjectStore
from nokv.objects.layout import ObjectName, format_name, parse_name, volume_prefix
from nokv.paging import Pages
from nokv.progress import report_count, report_step
from nokv.state.store import keys
from nokv.state.store.backup_pins import is_inherited
from nokv.state.store.families import Family
from nokv.state.store.kv_interface import KV
from nokv.state.store.records import body_of, decode_chunk, decode_drop, is_whiteout
from nokv.types.values import StoredObject

DIRTY_BYTES_MAX: Final = 16 * 1024 * 1024
"""Size limit for the scratch store's open transaction."""
MISSING_MAX: Final = 100_000
"""The most missing objects of a shard that are returned."""
NAME: Final = struct.Struct(">QQIHH")
"""Session, upload, chunk, block and piece."""
_USER: Final = struct.Struct(">QQQ")
"""Inode, body and chunk."""
_BODY: Final = struct.Struct(">QQQ")
"""View, inode and body."""


class Missing(msgspec.Struct, frozen=True):
    """An object that a file needs and the bucket lacks."""

    inode: int
    body: int
    chunk: int
    object: tuple[int, int, int, int, int]
    """Session, upload, chunk, block and piece, as in the object's name."""
    shard: int = 0
    paths: tuple[str, ...] = ()
    """Of the present files that need it; empty if only snapshots do."""

    def name(self, volume: str) -> str:
        """Return the object's name in the store of a volume."""
        return format_name(ObjectName(volume, self.shard, *self.object))


async def fsck(
    state: KV, store: ObjectStore, volume: str, scratch: Path, shard: int = 0
) -> tuple[list[Missing], int]:
    """Return the missing objects of a shard, sorted by name, and its number of files with objects.

    `scratch` is the directory of the scratch store. It is removed before and afterwards. Raises
    ObjectStoreError, StoreFailed.
    """
    shutil.rmtree(scratch, ignore_errors=True)
    named = LmdbKV(scratch)
    try:
        files = _collect(state, named)
        await _strike(named, store, volume, shard)
        missing = []
        for key, _ in islice(named.scan(Family.META, b"", b"\xff" * NAME.size), MISSING_MAX):
            inode, body, chunk = _USER.unpack(key[NAME.size :])
            missing.append(Missing(inode, body, chunk, NAME.unpack(key[: NAME.size]), shard))
    finally:
        named.close()
        shutil.rmtree(scratch, ignore_errors=True)
    return missing, files


def _collect(state: KV, named: LmdbKV) -> int:
    """Add the objects of all readable bodies to the scratch store. Return the number of files.

    A replaced or deleted body remains readable if a version of its lifetime is pinned.
    """
    pins: dict[int, list[int]] = {}
    for key, _ in state.scan(Family.PIN, b"", b"\xff" * 9):
        view, version, _ = keys.pin_parts(key)
        if pins.get(view, [])[-1:] != [version] and not is_inherited(state, view, version):
            pins.setdefault(view, []).append(version)
    for _, value in state.scan(Family.DROP, b"", b"\xff" * 9):
        drop = decode_drop(value)
        versions = pins.get(drop.view, [])
        at = bisect_left(versions, drop.born)
        pinned = at < len(versions) and versions[at] < drop.death
        if drop.history and pinned:
            _, record, _ = keys.history_parts(drop.history)
            _name(named, record, drop.objects)
        elif drop.body and not pinned:
            named.write(Family.DROP, [(_BODY.pack(drop.view, drop.inode, drop.body), b"")])
            settle(named)
    files = 0
    last = (-1, -1)
    for key, value in state.scan(Family.CHUNK, b"", b"\xff" * 33):
        view, inode, body, _ = keys.chunk_parts(key)
        if (view, inode) != last:
            last = (view, inode)
            files += 1
            report_count("finding the objects of files", files)
        ended = named.get(Family.DROP, _BODY.pack(view, inode, body)) is not None
        if not ended and not is_whiteout(value):
            _name(named, key, decode_chunk(body_of(value)).objects)
    return files


def _name(named: LmdbKV, record: bytes, objects: Iterable[StoredObject]) -> None:
    """Add the objects of a chunk record."""
    _, inode, body, chunk = keys.chunk_parts(record)
    user = _USER.pack(inode, body, chunk)
    names = {NAME.pack(o.session, o.upload, o.chunk, o.block, o.piece) for o in objects}
    named.write(Family.META, [(name + user, b"") for name in sorted(names)])
    settle(named)


async def _strike(named: LmdbKV, store: ObjectStore, volume: str, shard: int) -> None:
    """Remove the objects that exist in the bucket from the scratch store."""
    count = 0
    async for page in Pages(partial(store.list, volume_prefix(volume)), ""):
        count += len(page.objects)
        report_step(f"listing objects: {count:,}")
        found: list[tuple[bytes, bytes | None]] = []
        for info in page.objects:
            try:
                name: ObjectName = parse_name(info.name)
            except InvalidArgument:
                continue  # not an object of NoKV
            if name.shard != shard:
                continue
            start = NAME.pack(*name[2:])
            users = named.scan(Family.META, start, start + b"\xff" * _USER.size)
            found += [(key, None) for key, _ in users]
        named.write(Family.META, found)
        settle(named)


def settle(scratch: LmdbKV) -> None:
    """Commit a scratch store if its transaction has become large."""
    if scratch.dirty_bytes >= DIRTY_BYTES_MAX:
        scratch.commit()
