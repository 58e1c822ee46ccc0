"""Shrinks limits and times of the nodes, the SDK and the mount, so that programs meet them."""

from __future__ import annotations

import importlib
import random
import sys

from tests.simulation.whole.repeatable import PACKAGES

from nokv_fuse.live import open_file_checks

PAGE = 128
SUM = 256
BLOCK = 1024
CHUNK = 2048

SIZES: dict[str, object] = {
    "nokv.types.limits.SUM_BYTES": SUM,
    "nokv.types.limits.BLOCK_BYTES": BLOCK,
    "nokv.types.limits.CHUNK_BYTES": CHUNK,
    "nokv.types.limits.FILE_BYTES_MAX": 2**31 * CHUNK - 1,
    "nokv.types.limits.MERGED_INLINE_BYTES_MAX": BLOCK,
    "nokv.state.reads.list_inline.PAGE_BYTES": BLOCK // 2,
    "nokv.client.files.compaction.CROWDED_INLINE_BYTES": BLOCK // 2,
    "nokv.client.files.compaction.KEPT_INLINE_BYTES": SUM,
    "nokv.objects.transfer.upload._HOLE": bytes(SUM),
    "nokv.objects.transfer.upload_sources.EAGER_BYTES": SUM,
    "nokv.client.files.small_file_packs.PACKED_BYTES_MAX": SUM,
    "nokv.client.files.prefetch.SMALL_BYTES": BLOCK,
    "nokv.client.files.read_many.GAP_BYTES": SUM // 2,
    "nokv_fuse.values.PAGE_BYTES": PAGE,
    "nokv_fuse.files.file.EARLY_BYTES": BLOCK,
    "nokv_fuse.files.inline_files.SYNCED": 4,
    "nokv_fuse.files.inline_files.BATCH": 4,
    "nokv_fuse.files.contents.APPENDED_MAX": CHUNK // 2,
    "nokv_fuse.files.read_ahead.WHOLE_BYTES": 2 * SUM,
    "nokv_fuse.files.read_ahead.PIECE_BYTES": 2 * SUM,
    "nokv_fuse.live.open_file_checks.QUIET_ROUNDS": 2,
}
"""They depend on each other, so each run has all of them."""

CHOICES: dict[str, tuple[float, ...]] = {
    # Nodes
    "nokv.kv.image._RECORDS_BYTES": (2000,),
    "nokv.server.worker.garbage_collector.DROPS_PAGE": (2, 5),
    "nokv.server.worker.garbage_collector.SESSIONS_PAGE": (1, 3),
    "nokv.server.shard.leader_duties.EXPIRE_IN_FLIGHT_MAX": (1,),
    "nokv.server.shard.name_leases.NAMES_MAX": (2,),
    "nokv.server.shard.session_expiry.SUSPECTS_MAX": (1,),
    "nokv.types.delegations.HOLDERS_MAX": (1,),
    "nokv.types.limits.RANGES_PAGE_MAX": (1, 2),
    "nokv.types.limits.CACHED_RANGES_MAX": (3,),
    # The SDK
    "nokv.client.cluster.node_routing.SPREAD_CALLS": (1, 2),
    "nokv.client.cluster.upload_numbers.BLOCK_MIN": (1, 2),
    "nokv.client.files.compaction.CROWDED_EXTENTS": (2, 4),
    "nokv.client.files.publish.BATCH_OPS": (2,),
    "nokv.client.files.small_file_packs.PACK_FILES_MAX": (2,),
    "nokv.client.reads.PAGE": (2,),
    # The mount
    "nokv_fuse.cluster.MAP_BYTES": (100,),
    "nokv_fuse.files.file.PUBLISH_S": (0.3, 1.0),
    "nokv_fuse.files.inline_files.FILES_MAX": (2,),
    "nokv_fuse.live.open_file_checks.QUIET_NS": (3 * 10**9,),
    "nokv_fuse.live.open_file_checks.ROUND_S": (1.0,),
    "nokv_fuse.metadata.listing.FIRST": (1, 2),
    "nokv_fuse.metadata.listing.PAGE": (2, 3),
    "nokv_fuse.metadata.listing.PAGE_PLUS": (2, 3),
    "nokv_fuse.metadata.nodes.KNOWN_MAX": (8,),
    "nokv_fuse.metadata.nodes.BATCH": (2,),
    "nokv_fuse.writeback.batch.STEPS_MAX": (4, 8),
    "nokv_fuse.writeback.commit_journal.QUEUED_MAX": (2,),
}
"""A run shrinks about half of these."""

OFTEN: dict[str, float] = {
    "nokv.types.delegations.QUIET_S": 0.2,
    "nokv.types.delegations.QUIET_MAX_S": 1.0,
    "nokv.types.locks.CACHE_QUIET_S": 0.5,
    "nokv_fuse.metadata.delegations.REFUSED_MAX_NS": 10**9,
}
"""Otherwise the caches would rest for most of a run. So most runs have all of these."""


def choose(rng: random.Random) -> dict[str, object]:
    chosen = {name: rng.choice(values) for name, values in CHOICES.items() if rng.random() < 0.5}
    return SIZES | chosen | (OFTEN if rng.random() < 0.85 else {})


def shrink(limits: dict[str, object]) -> None:
    """Set each constant for good, wherever a module has imported it."""
    modules = [vars(one) for name, one in list(sys.modules.items()) if name.startswith(PACKAGES)]
    usual = {path: _find(path) for path in limits}
    for path, value in limits.items():
        name = path.rpartition(".")[2]
        for names in modules:
            if names.get(name) is usual[path]:
                names[name] = value


def follow_s() -> float:
    """Return how soon an open file shows a change: three rounds, with a node that lags."""
    return 3 * open_file_checks.ROUND_S + open_file_checks.STALE_MS / 1000


def _find(path: str) -> object:
    module, _, name = path.rpartition(".")
    return getattr(importlib.import_module(module), name)
