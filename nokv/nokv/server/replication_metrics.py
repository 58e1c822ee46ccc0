"""The metrics of replication."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from nokv.monitoring.exposition import Exposition
from nokv_replication import DurationHistogram, PeerStatus, Status

_NS: Final = 1e9
_FAILED: Final = "failed_"


def raft_metrics(out: Exposition, status: Status) -> None:
    """Add a replica's status and, if it leads, that of its followers."""
    out.gauge("nokv_raft_term", "Current term.", status.term)
    out.gauge("nokv_raft_leader", "1 while this node leads.", int(status.leads))
    out.gauge("nokv_raft_leader_node", "The current leader; 0 if unknown.", status.leader or 0)
    out.gauge("nokv_raft_commit_index", "Index of the last committed entry.", status.commit_index)
    out.gauge("nokv_raft_applied_index", "Index of the last applied entry.", status.applied_index)
    out.gauge(
        "nokv_raft_durable_index",
        "Index of the last entry committed to the store.",
        status.durable_index,
    )
    out.gauge(
        "nokv_raft_uncommitted_seconds",
        "Age of the oldest applied entry that is not committed to the store.",
        status.uncommitted_ns / _NS,
    )
    out.gauge("nokv_raft_first_index", "Index of the oldest entry in the log.", status.first_index)
    out.gauge("nokv_raft_log_bytes", "Size of the log's records.", status.log_bytes)
    out.gauge(
        "nokv_raft_log_droppable_bytes", "Log retained only for followers.", status.droppable_bytes
    )
    out.gauge(
        "nokv_raft_recent_sync_seconds",
        "Mean of the latest syncs of the log.",
        status.recent_sync_ns / _NS,
    )
    out.gauge(
        "nokv_raft_slow_disk", "1: syncs take a quarter of a heartbeat.", int(status.slow_disk)
    )
    out.gauge("nokv_raft_skips", "Entries skipped by an operator.", len(status.skips))
    _durations(out, "nokv_raft_log_sync_seconds", "Writing and syncing the log.", status.log_sync)
    _durations(
        out,
        "nokv_raft_commit_seconds",
        "Time from a proposal to its application, at the leader.",
        status.commit_latency,
    )
    _durations(
        out,
        "nokv_raft_store_commit_seconds",
        "Durable commits of the store.",
        status.machine_commit,
    )
    _peer_metrics(out, status.peers)
    images = [
        (f"{'to' if image.outgoing else 'from'} {image.peer}", image.size_bytes - image.done_bytes)
        for image in status.images
    ]
    out.gauges(
        "nokv_raft_image_left_bytes", "Bytes left to transfer of state images.", "image", images
    )
    counters = msgspec.structs.asdict(status.counters)
    failed = [(k.removeprefix(_FAILED), v) for k, v in counters.items() if k.startswith(_FAILED)]
    out.counters("nokv_raft_proposals_failed_total", "Failed proposals.", "reason", failed)
    for name, value in counters.items():
        if not name.startswith(_FAILED):
            text = f"Replication: {name.replace('_', ' ')}."
            out.counter(f"nokv_raft_{name}_total", text, value)


def _peer_metrics(out: Exposition, peers: Sequence[PeerStatus]) -> None:
    """Add one sample per peer. On followers, all except `connected` are 0."""
    samples: tuple[tuple[str, str, Callable[[PeerStatus], float]], ...] = (
        ("connected", "1 while connected.", lambda peer: int(peer.connected)),
        ("lag_entries", "Entries that the peer lacks.", lambda peer: peer.lag_entries),
        ("inflight_bytes", "Bytes sent but not acknowledged.", lambda peer: peer.inflight_bytes),
        ("free_bytes", "Free disk space, as reported by the peer.", lambda peer: peer.free_bytes),
        ("sync_seconds", "Mean of the peer's latest syncs.", lambda peer: peer.sync_ns / _NS),
        (
            "clock_skew_seconds",
            "Clock difference to the peer.",
            lambda peer: peer.wall_skew_ns / _NS,
        ),
    )
    for name, text, value in samples:
        values = [(str(peer.node), value(peer)) for peer in peers]
        out.gauges(f"nokv_raft_peer_{name}", text, "peer", values)


def _durations(out: Exposition, name: str, text: str, found: DurationHistogram) -> None:
    bounds_s = [bound / _NS for bound in found.bounds_ns]
    out.histogram(name, text, bounds_s, found.counts, found.total_ns / _NS)
