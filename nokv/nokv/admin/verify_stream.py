"""Verifies a continuous backup, and finds its complete moments, without a trace in the bucket."""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from nokv.admin.missing_objects import Missing, fsck, incomplete_since
from nokv.admin.offline_state import placed_paths, reap, sources_in, with_paths
from nokv.backup.moments import moment_text
from nokv.backup.streams.catalog import Stream
from nokv.backup.streams.replay import Reached, Replay
from nokv.errors import BackupDamaged, BackupGone, DataDirectoryError
from nokv.kv.errors import StoreFailed
from nokv.kv.lmdb_store import LmdbKV
from nokv.objects.interface import ObjectStore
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
    complete_ns: int | None = None
    """If files are affected, the newest moment that is complete, if there is one."""


async def verify(
    store: ObjectStore, stream: Stream, scratch: Path, until_ns: int = NEWEST
) -> Verified:
    """Replay a stream in an empty folder, and look for its objects. Raises as `Replay` does."""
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
        placed, sources = placed_paths(kv), sources_in(kv)
    missing = []
    for shard in replay.reached:
        with closing(LmdbKV(scratch / str(shard))) as kv:
            reap(kv)
            lacking, _ = await fsck(kv, store, stream.volume.volume, scratch / "fsck", shard)
            missing += with_paths(kv, lacking, placed)
    reached, damaged = tuple(replay.reached.values()), [*replay.damaged.values()]
    return Verified(reached, damaged, missing, sources, replay.behind(), until_ns)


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
                    volume = stream.volume.volume
                    since = await incomplete_since(kv, store, volume, scratch / "fsck", shard)
                if since != NEWEST:
                    ends.append(replay.time_of(shard, since) - 1)
            if not ends:
                return until_ns
            until_ns = min(until_ns - 1, *ends)
    except (BackupGone, BackupDamaged):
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
