"""Finds objects that a restored volume needs but its bucket lacks.

It collects the names of all objects used by files, snapshots and clones in a scratch store on disk,
then removes those listed in the bucket. The rest is missing. Memory is limited to one page of the
listing, one transaction and MISSING_MAX missing objects.
"""

from __future__ import annotations

import shutil
import struct
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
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
from nokv.state.bodies.extents import Hold, holds_of
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.kv_interface import KV
from nokv.state.store.records import (
    Drop,
    body_of,
    decode_chunk,
    decode_drop,
    decode_pin,
    is_whiteout,
)
from nokv.types.streams import NEWEST
from nokv.types.values import StoredObject

DIRTY_BYTES_MAX: Final = 16 * 1024 * 1024
"""Size limit for the scratch store's open transaction."""
MISSING_MAX: Final = 100_000
"""The most missing objects of a shard that are returned."""
REWRITE_NS: Final = 600 * 10**9
"""A file that is empty for longer does not count as being written again."""
NAME: Final = struct.Struct(">QQIHH")
"""Session, upload, chunk, block and piece."""
_USER: Final = struct.Struct(">QQQ")
"""Inode, body and chunk."""
_BODY: Final = struct.Struct(">QQQ")
"""View, inode and body."""


class Missing(msgspec.Struct, frozen=True):
    """An object that a file needs and the bucket lacks, or has only a part of."""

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
    found, files = await _lacking(partial(_collect, state), store, volume, scratch, shard)
    missing = []
    for key in found:
        inode, body, chunk = _USER.unpack(key[NAME.size :])
        missing.append(Missing(inode, body, chunk, NAME.unpack(key[: NAME.size]), shard))
    return missing, files


async def incomplete_since(
    state: KV,
    store: ObjectStore,
    volume: str,
    scratch: Path,
    shard: int,
    time_of: Callable[[int], int],
) -> int:
    """Return a version from which on each state lacks an object, as far as this one shows that.

    A program empties a file before it writes it again, so the lack of the new bytes begins there.
    """
    found, _ = await _lacking(partial(_collect_holds, state), store, volume, scratch, shard)
    since = NEWEST
    for death, born, emptied in sorted(
        (_USER.unpack(key[NAME.size :]) for key in found), reverse=True
    ):
        if death >= since:
            is_rewrite = emptied and time_of(born) - time_of(emptied) < REWRITE_NS
            since = min(since, emptied if is_rewrite else born)
    return since


async def _lacking(
    fill: Callable[[LmdbKV], int], store: ObjectStore, volume: str, scratch: Path, shard: int
) -> tuple[list[bytes], int]:
    """Return the keys of the missing objects among those that `fill` adds, and its result."""
    shutil.rmtree(scratch, ignore_errors=True)
    named = LmdbKV(scratch)
    try:
        count = fill(named)
        await _strike(named, store, volume, shard)
        rows = islice(named.scan(Family.META, b"", b"\xff" * NAME.size), MISSING_MAX)
        return [key for key, _ in rows], count
    finally:
        named.close()
        shutil.rmtree(scratch, ignore_errors=True)


def _drops(state: KV) -> Iterator[tuple[Drop, bool]]:
    """Yield each ended hold, and whether a snapshot or clone still has it.

    The pins of sessions end with a restore, and the original may have ended those of backups.
    """
    pins: dict[int, list[int]] = {}
    for key, value in state.scan(Family.PIN, b"", b"\xff" * 9):
        (view, version, _), pin = keys.pin_parts(key), decode_pin(value)
        if pin.snapshot or pin.clone:
            pins.setdefault(view, []).append(version)
    for _, value in state.scan(Family.DROP, b"", b"\xff" * 9):
        drop = decode_drop(value)
        versions = pins.get(drop.view, [])
        at = bisect_left(versions, drop.born)
        yield drop, at < len(versions) and versions[at] < drop.death


def _collect_holds(state: KV, named: LmdbKV) -> int:
    """Add all held objects to the scratch store, with the versions that need them."""

    def add(holds: list[Hold], death: int, inode: bytes = b"") -> None:
        first, emptied = min((born for _, born in holds), default=0), 0
        if inode:
            before = named.scan(Family.HISTORY, inode, inode + keys.pack(first + 1), reverse=True)
            emptied = next((int.from_bytes(key[-8:]) for key, _ in before), 0)
        for obj, born in holds:
            _add(named, [obj], _USER.pack(death, born, emptied if born == first else 0))

    for drop, pinned in _drops(state):
        if drop.history:
            add([*zip(drop.objects, drop.births, strict=True)], NEWEST if pinned else drop.death)
        elif drop.body:
            body = _BODY.pack(drop.view, drop.inode, drop.body)
            named.write(Family.DROP, [(body, keys.pack(NEWEST if pinned else drop.death))])
            named.write(Family.HISTORY, [(_BODY.pack(drop.view, drop.inode, drop.death), b"")])
            settle(named)
    for key, value in state.scan(Family.CHUNK, b"", b"\xff" * 33):
        if not is_whiteout(value):
            death = named.get(Family.DROP, key[: _BODY.size]) or keys.pack(NEWEST)
            add(holds_of(decode_chunk(body_of(value)), 0), int.from_bytes(death), key[:16])
    return 0


def _collect(state: KV, named: LmdbKV) -> int:
    """Add the objects of all readable bodies to the scratch store. Return the number of files."""
    for drop, pinned in _drops(state):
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
    _add(named, objects, _USER.pack(inode, body, chunk))


def _add(named: LmdbKV, objects: Iterable[StoredObject], user: bytes) -> None:
    sizes = {NAME.pack(o.session, o.upload, o.chunk, o.block, o.piece): o.length for o in objects}
    named.write(Family.META, [(name + user, keys.pack(sizes[name])) for name in sorted(sizes)])
    settle(named)


async def _strike(named: LmdbKV, store: ObjectStore, volume: str, shard: int) -> None:
    """Remove the objects that the bucket has in their full size from the scratch store."""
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
            found += [(key, None) for key, size in users if int.from_bytes(size) <= info.length]
        named.write(Family.META, found)
        settle(named)


def settle(scratch: LmdbKV) -> None:
    """Commit a scratch store if its transaction has become large."""
    if scratch.dirty_bytes >= DIRTY_BYTES_MAX:
        scratch.commit()
