"""Implements `nokv backup verify bucket:latest`: a restore that leaves no trace in the bucket."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from nokv.admin.missing_objects import Missing, fsck
from nokv.admin.restore import placed_paths, reap, sources_in, with_paths
from nokv.backup.streams.catalog import Stream
from nokv.backup.streams.replay import Reached, Replay
from nokv.errors import DataDirectoryError
from nokv.kv.errors import StoreFailed
from nokv.kv.lmdb_store import LmdbKV
from nokv.objects.interface import ObjectStore
from nokv.types.sources import Source


class Verified(NamedTuple):
    """The result of a verification."""

    reached: tuple[Reached, ...]
    damaged: list[str]
    """Objects of the stream that others replace."""
    missing: list[Missing]
    sources: tuple[Source, ...]


async def verify(store: ObjectStore, stream: Stream, scratch: Path) -> Verified:
    """Replay a stream in an empty folder, and look for its objects. Raises as `Replay` does."""
    try:
        first = await _verify(store, stream, scratch)
        if not first.missing:
            return first
        # A running cluster may have collected them, but then a later state does not need them.
        later = await _verify(store, stream, scratch)
    except StoreFailed as error:
        raise DataDirectoryError(str(error), hint="choose another place with TMPDIR") from error
    before = {(one.shard, one.object) for one in first.missing}
    return later._replace(missing=[m for m in later.missing if (m.shard, m.object) in before])


async def _verify(store: ObjectStore, stream: Stream, scratch: Path) -> Verified:
    replay = Replay(store, stream, lambda shard: scratch / str(shard))
    await replay.catch_up()
    with closing(LmdbKV(scratch / "0")) as kv:
        placed, sources = placed_paths(kv), sources_in(kv)
    missing = []
    for shard in replay.reached:
        with closing(LmdbKV(scratch / str(shard))) as kv:
            reap(kv)
            lacking, _ = await fsck(kv, store, stream.volume.volume, scratch / "fsck", shard)
            missing += with_paths(kv, lacking, placed)
    return Verified(tuple(replay.reached.values()), [*replay.damaged.values()], missing, sources)
