"""The HTTP pages of a node.

- `/healthz`: 200 while the event loop runs.
- `/readyz`: 200 if clients may use this node: within `http.ready_lag_ms`, a leader with a quorum
  confirmed that the node's state is current. Otherwise 503 with the reason, for example a lagging
  follower, a leader without a quorum, or a node that is starting or stopping. After its start a
  node also waits for its other shards. Later they are only named, because most clients can go on.
  A node that `nokv start` has added waits until it votes in all of them.
- `/status`: JSON, for people and scripts.
- `/metrics`: Prometheus. The samples of other shards have the label `shard`.
"""

from __future__ import annotations

import json
import os
import resource
import time
from collections.abc import Callable, Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

import msgspec

from nokv.monitoring.exposition import Exposition
from nokv.monitoring.http import JSON, PROMETHEUS, TEXT, Answer
from nokv.server.datadir import JOINING_FILE, further_shards
from nokv.server.replication_metrics import raft_metrics
from nokv.server.shard.shard import Shard
from nokv.state.ops.backup import backups_of

PUBLIC: Final = ("/healthz", "/metrics", "/readyz")
"""The pages that other machines can read with `http.public`."""

HISTORIES_MAX: Final = 1000
"""The workspaces that retain most have metrics of their own."""


class NodeView:
    """The pages of one shard process."""

    def __init__(self, shard: Shard) -> None:
        self._shard = shard
        self._started_s = time.time()

    def routes(self) -> Mapping[str, Callable[[], Answer]]:
        """Return a mapping of paths to pages."""
        return {
            "/healthz": self.healthz,
            "/readyz": self.readyz,
            "/status": self.status,
            "/metrics": self.metrics,
        }

    def healthz(self) -> Answer:
        """Report that the process is alive."""
        return Answer(HTTPStatus.OK, TEXT, b"ok\n")

    def readyz(self) -> Answer:
        """Report whether clients may use this node, or the reason if not."""
        shard = self._shard
        reason = shard.not_ready()
        others: dict[int, str] = {}
        if shard.hosting is not None:
            reason = reason or shard.hosting.starting()
            others = shard.hosting.problems()
        if not reason and Path(shard.config.data_dir, JOINING_FILE).exists():
            reason = "joining: this node is not a voter of all shards yet; its log has the reason"
        if reason:
            return Answer(HTTPStatus.SERVICE_UNAVAILABLE, TEXT, f"{reason}\n".encode())
        lines = ["ready", *(f"shard {number}: {text}" for number, text in others.items())]
        return Answer(HTTPStatus.OK, TEXT, "".join(f"{line}\n" for line in lines).encode())

    def status(self) -> Answer:
        """Return the node's state as JSON."""
        shard = self._shard
        status = shard.group.status()
        age_ms = shard.service.freshness.age_ms()
        value: dict[str, Any] = {
            "pid": os.getpid(),
            "ready": not self._shard.not_ready(),
            "not_ready_reason": self._shard.not_ready(),
            "problem": status.problem,
            "lag_ms": None if age_ms == float("inf") else round(age_ms, 3),
            "durable_index": status.durable_index,
            "first_index": status.first_index,
            "last_index": status.last_index,
            "uncommitted_ms": round(status.uncommitted_ns / 1e6, 3),
            "recent_sync_ms": round(status.recent_sync_ns / 1e6, 3),
            "slow_disk": status.slow_disk,
            "skips": status.skips,
            "followers": status.peers,
            "images": status.images,
            "raft": status.counters,
            "volume": shard.identity.cluster.volume.volume,
            "connections": len(shard.rpc.connections),
            "requests_open": shard.rpc.admission.requests,
            "disk_low": shard.space.low,
            "tls_expires_s": None if shard.tls is None else shard.tls.expires_s,
            "shards": {
                number: {"ready": not reason, "not_ready_reason": reason}
                for number, reason in self._others().items()
            },
            **msgspec.structs.asdict(shard.service.status()),
        }
        text = json.dumps(value, default=_plain, indent=2, sort_keys=True)
        return Answer(HTTPStatus.OK, JSON, text.encode() + b"\n")

    def metrics(self) -> Answer:
        """Return counters, gauges and histograms."""
        out = Exposition()
        raft_metrics(out, self._shard.group.status())
        self._rpc(out)
        self._state(out)
        self._health(out)
        self._history(out)
        self._network(out)
        self._process(out)
        if not self._shard.number:
            reasons = {0: self._shard.not_ready(), **self._others()}
            ready = [(str(number), int(not reason)) for number, reason in reasons.items()]
            text = "1 while this node's part of a shard is ready."
            out.gauges("nokv_shard_ready", text, "shard", ready)
        for number, metrics in [] if self._shard.hosting is None else self._shard.hosting.metrics():
            out.add(metrics, f'shard="{number}"')
        return Answer(HTTPStatus.OK, PROMETHEUS, out.render())

    def _others(self) -> dict[int, str]:
        """Return the other shards of this node, and why each is not ready, or an empty string."""
        if self._shard.hosting is None:
            return {}
        problems = self._shard.hosting.problems()
        here = further_shards(Path(self._shard.config.data_dir))
        return {number: problems.get(number, "") for number in here}

    def _rpc(self, out: Exposition) -> None:
        rpc = self._shard.rpc
        out.gauge("nokv_rpc_connections", "Open client connections.", len(rpc.connections))
        out.gauge(
            "nokv_rpc_requests_open", "Requests without an answer yet.", rpc.admission.requests
        )
        out.gauge("nokv_rpc_request_bytes", "Bytes of open requests.", rpc.admission.request_bytes)
        out.counter("nokv_rpc_requests_total", "Requests received.", rpc.requests_total)
        out.counter(
            "nokv_rpc_overloaded_total",
            "Refused because of full queues.",
            rpc.admission.overloaded_total,
        )
        out.counter(
            "nokv_rpc_deadline_exceeded_total",
            "Deadlines missed.",
            rpc.late_total,
        )
        out.counter(
            "nokv_rpc_hostile_total",
            "Connections closed because of malformed data.",
            rpc.hostile_total,
        )
        out.counter("nokv_rpc_handshakes_total", "TLS handshakes of clients.", rpc.handshakes_total)
        seconds = rpc.seconds
        out.histogram(
            "nokv_rpc_request_seconds",
            "From a request's arrival to its answer.",
            seconds.bounds_s,
            seconds.counts,
            seconds.total_s,
        )

    def _state(self, out: Exposition) -> None:
        shard, counters = self._shard, self._shard.port.machine.counters
        out.gauge("nokv_state_version", "Version of the last command.", counters.version)
        out.gauge("nokv_state_files", "Inodes of every kind.", counters.files)
        out.gauge("nokv_state_size_bytes", "Total size of all files.", counters.size_bytes)
        out.gauge("nokv_state_cluster_seconds", "Cluster time.", counters.cluster_ns / 1e9)
        out.gauge("nokv_state_jobs", "Pending background jobs.", counters.jobs)
        out.gauge("nokv_state_drops", "Bodies waiting for garbage collection.", counters.drops)
        out.gauge("nokv_state_history", "Rows of history.", counters.history)
        out.gauge("nokv_state_sessions", "Sessions and tombstones.", counters.sessions)
        out.gauge("nokv_state_store_bytes", "Size of the store's file.", shard.kv.file_bytes())
        written = shard.port.machine.written().items()
        rows, sizes = ([(kind, counts[at]) for kind, counts in written] for at in (0, 1))
        out.counters("nokv_state_written_rows_total", "Rows written or deleted.", "kind", rows)
        out.counters("nokv_state_written_bytes_total", "Their keys and values.", "kind", sizes)
        if not shard.number and not shard.group.is_quarantined:
            text = "Start of the newest complete backup, in seconds since the epoch; 0: no backup."
            out.gauge("nokv_backup_last_seconds", text, self._last_backup_ns() / 1e9)
        out.gauge("nokv_disk_free_bytes", "Free space for state and log.", shard.free_bytes)
        out.gauge(
            "nokv_disk_low",
            "1 while growth is refused.",
            int(shard.space.low),
        )
        tokens = shard.tokens
        out.gauge("nokv_tokens_in_use", "Tokens that have connections.", tokens.in_use)
        text = "Connections refused or ended because they had no valid token."
        out.counter("nokv_tokens_refused_total", text, tokens.refused_total)
        text = "Connections refused or ended because shard 0 did not confirm their token."
        out.counter("nokv_tokens_unconfirmed_total", text, tokens.unconfirmed_total)
        gauges = (
            "sessions_live",
            "checkpoint",
            "watches_open",
            "watches_lagging",
            "bucket_failing",
            "backup_lag_seconds",
            "backup_copies",
            "backup_failing",
            "delegations",
            "delegation_holders",
        )
        for name, value in shard.service.counters().items():
            text = f"Service: {name.replace('_', ' ')}."
            if name in gauges:
                out.gauge(f"nokv_{name}", text, value)
            else:
                out.counter(f"nokv_{name}_total", text, value)

    def _health(self, out: Exposition) -> None:
        health = self._shard.integrity.health()
        text = "End of the last scan of the state, in seconds since the epoch; 0: none yet."
        out.gauge("nokv_state_scanned_seconds", text, health.scanned_ns / 1e9)
        out.gauge("nokv_state_damaged", "1 while the state is damaged.", int(bool(health.damage)))
        text = "1 while a damaged node applies and serves nothing."
        out.gauge("nokv_state_quarantined", text, int(health.is_quarantined))
        text = "1 while the second damage in a day waits for an operator."
        out.gauge("nokv_state_damaged_again", text, int(health.is_repeated))
        text = "Time of a repair in the last day, in seconds since the epoch; 0: none."
        out.gauge("nokv_state_repaired_seconds", text, health.repaired_ns / 1e9)
        text = "1 while the voters differ, and none has a majority."
        out.gauge("nokv_state_tie", text, int(bool(health.tie)))
        text = "For how long the leader has found no other voter to confirm a deletion."
        out.gauge("nokv_deletions_wait_seconds", text, health.deletions_wait_s)

    def _history(self, out: Exposition) -> None:
        """Add the leader's last survey. It has no paths, because the page may be public."""
        rows = self._shard.duties.history.retained
        text = "Contents that only history retains, at the leader."
        out.gauge("nokv_history_bytes", text, sum(one.size_bytes for one in rows))
        living = (one for one in rows if not one.is_removed)
        rows = sorted(living, key=lambda one: -one.size_bytes)[:HISTORIES_MAX]
        sizes = [(str(one.view), one.size_bytes) for one in rows]
        out.gauges("nokv_history_workspace_bytes", "The same for a workspace.", "view", sizes)
        text = "The oldest time in the history of a workspace, in seconds since the epoch."
        times = [(str(one.view), one.oldest_wall_ns / 1e9) for one in rows]
        out.gauges("nokv_history_oldest_seconds", text, "view", times)

    def _last_backup_ns(self) -> int:
        own = self._shard.identity.cluster.cluster
        kept = (one for _, one in backups_of(self._shard.kv) if not one.ended_cluster_ns)
        return max(
            (one.created_wall_ns for one in kept if one.complete and one.cluster == own), default=0
        )

    def _network(self, out: Exposition) -> None:
        shard = self._shard
        out.counter(
            "nokv_raft_connections_rejected_total",
            "Peer connections closed because of malformed data or a wrong identity.",
            shard.network.rejected,
        )
        if shard.tls is not None:
            out.gauge(
                "nokv_tls_expires_seconds",
                "Expiry of the certificate or its authority, in seconds since the epoch.",
                shard.tls.expires_s,
            )
            out.gauges(
                "nokv_tls_client_expires_seconds",
                "Expiry of the clients' certificates that expire first.",
                "client",
                shard.service.clients.expiries(),
            )

    def _process(self, out: Exposition) -> None:
        usage = resource.getrusage(resource.RUSAGE_SELF)
        out.counter("process_cpu_seconds_total", "Processor time.", usage.ru_utime + usage.ru_stime)
        out.gauge("process_resident_memory_max_bytes", "Peak memory.", usage.ru_maxrss * 1024)
        out.gauge("process_start_time_seconds", "Seconds since the epoch.", self._started_s)


def _plain(value: object) -> object:
    """Convert bytes and structs for JSON."""
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, msgspec.Struct):
        return {name: getattr(value, name) for name in value.__struct_fields__}
    raise TypeError(type(value).__name__)
