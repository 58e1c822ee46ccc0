"""Verifies backups, and finds the complete moments of a stream, without a trace in the bucket."""

from __future__ import annotations

import shutil
from collections.abc import Iterable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

from nokv.admin.missing_objects import Missing, fsck, incomplete_since
from nokv.admin.offline_state import placed_paths, reap, sources_in, with_paths
from nokv.backup.continuous.catalog import Stream
from nokv.backup.continuous.replay import Reached, Replay
from nokv.backup.format import pieces_of, read_head
from nokv.errors import BackupDamaged, BackupGone, DataDirectoryError
from nokv.kv.errors import StoreFailed
from nokv.kv.image import restore_image
from nokv.kv.lmdb_store import LmdbKV
from nokv.objects.interface import ObjectStore
from nokv.objects.volume_marker import check_volume
from nokv.times import moment_text
from nokv.types.sources import Source
from nokv.types.streams import COMPLETE, NEWEST


class Verified(NamedTuple):
    """The result of a verification."""

    reached: tuple[Reached, ...]
    damaged: list[str]
    """Objects of the stream that others replace."""
    missing: list[Missing]
    sources: tuple[Source, ...]
    behind: list[Reached]
    """As `Replay.behind`."""
    until_ns: int
    end_ns: int
    """As `Replay.end_ns`."""
    complete_ns: int | None = None
    """If files are affected, the newest moment that is complete, if there is one."""


async def verify(
    store: ObjectStore, stream: Stream, scratch: Path, until_ns: int = NEWEST
) -> Verified:
    """Replay a stream in an empty folder, and look for its objects. Raises as `Replay` does."""
    await check_volume(store, stream.volume.volume)
    try:
        until_ns = await exact_moment(store, stream, scratch / "moments", until_ns)
        found = await _verify(store, stream, scratch, until_ns)
        if (found.missing or found.behind) and until_ns == NEWEST:
            # A running cluster may have collected them, but then a later state does not need them.
            before = {(one.shard, one.object) for one in found.missing}
            found = await _verify(store, stream, scratch, until_ns)
            found = found._replace(
                missing=[m for m in found.missing if (m.shard, m.object) in before]
            )
        if found.missing or found.behind:
            complete_ns = await complete_moment(store, stream, scratch / "moments", until_ns)
            found = found._replace(complete_ns=complete_ns)
    except StoreFailed as error:
        raise DataDirectoryError(str(error), hint="choose another place with TMPDIR") from error
    return found


async def _verify(store: ObjectStore, stream: Stream, scratch: Path, until_ns: int) -> Verified:
    replay = Replay(store, stream, lambda shard: scratch / str(shard), until_ns=until_ns)
    await replay.catch_up()
    with closing(LmdbKV(scratch / "0")) as kv:
        sources = sources_in(kv)
    missing = await _missing(store, stream.volume.volume, scratch, replay.reached)
    reached, behind = tuple(replay.reached.values()), replay.behind()
    return Verified(reached, replay.replaced, missing, sources, behind, until_ns, replay.end_ns)


async def missing_in(store: ObjectStore, backup: Path, scratch: Path) -> list[Missing]:
    """Return the objects that a store lacks for a named backup. It needs an empty folder."""
    try:
        with backup.open("rb") as stream:
            head = read_head(stream)
            await check_volume(store, head.volume.volume)
            for image in head.images:
                restore_image(pieces_of(stream), scratch / str(image.shard))
        return await _missing(store, head.volume.volume, scratch, (n.shard for n in head.images))
    except StoreFailed as error:
        raise DataDirectoryError(str(error), hint="choose another place with TMPDIR") from error


async def _missing(
    store: ObjectStore, volume: str, scratch: Path, shards: Iterable[int]
) -> list[Missing]:
    with closing(LmdbKV(scratch / "0")) as kv:
        placed = placed_paths(kv)
    missing = []
    for shard in shards:
        with closing(LmdbKV(scratch / str(shard))) as kv:
            reap(kv)
            lacking, _ = await fsck(kv, store, volume, scratch / "fsck", shard)
            missing += with_paths(kv, lacking, placed)
    return missing


async def exact_moment(store: ObjectStore, stream: Stream, scratch: Path, until_ns: int) -> int:
    """Return a moment as it is, or find the one that COMPLETE means. Raises BackupDamaged."""
    if until_ns != COMPLETE:
        return until_ns
    if (found := await complete_moment(store, stream, scratch, NEWEST)) is None:
        raise BackupDamaged(describe_complete(None), hint="leave out --until to see what it lacks")
    return found


async def complete_moment(
    store: ObjectStore, stream: Stream, scratch: Path, until_ns: int
) -> int | None:
    """Return the newest moment up to `until_ns` for which the bucket has everything, or None.

    It creates and removes the folder `scratch`.
    """
    scratch.mkdir(parents=True, exist_ok=True)  # noqa: ASYNC240 - quick
    limits: dict[int, int] = {}  # the version of each shard that is known to be too new
    try:
        while until_ns >= 0:
            replay = Replay(
                store, stream, lambda n: scratch / str(n), accept_damage=True, until_ns=until_ns
            )
            await replay.catch_up()
            ends = [one.until_ns for one in replay.reached.values() if one.lost]
            ends += [one.until_ns for one in replay.behind()]
            for shard in (one.shard for one in replay.head.images):
                with closing(LmdbKV(scratch / str(shard))) as kv:
                    reap(kv)
                    volume, time_of = stream.volume.volume, partial(replay.time_of, shard)
                    since = await incomplete_since(
                        kv, store, volume, scratch / "fsck", shard, time_of
                    )
                since = limits[shard] = min(since, limits.get(shard, NEWEST))
                if since <= replay.reached[shard].version:
                    ends.append(time_of(since) - 1)
            if not ends:
                return until_ns
            until_ns = min(until_ns - 1, *ends)
    except BackupGone, BackupDamaged:
        pass
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
    return None


def describe_complete(moment_ns: int | None) -> str:
    """Describe the result of `complete_moment` for the operator."""
    if moment_ns is None:
        return "no moment of the continuous backup is complete"
    if moment_ns == NEWEST:
        return "the bucket is complete by now: if a mirror still writes to it, stop that"
    return f"the newest complete moment is {moment_text(moment_ns)}: --until complete restores it"


def describe_behind(one: Reached) -> str:
    """Describe a shard that `Replay.behind` has returned."""
    return (
        f"the log of shard {one.shard} ends before that of another, so moved files may be missing"
    )


def describe_end(wanted_ns: int, until_ns: int, end_ns: int) -> list[str]:
    """Return a warning if a replay has ended earlier than the operator may expect."""
    end = moment_text(end_ns - end_ns % 10**9)
    if wanted_ns == COMPLETE and until_ns < end_ns:
        return [f"this gives up the changes until {end}: without --until, you see what they lack"]
    if end_ns < until_ns < NEWEST:
        return [f"the log ends at {end}: the volume was idle since then, or this store is behind"]
    return []
