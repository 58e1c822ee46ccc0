"""The figures that `nokv stats` reads from a mount, as JSON."""

from __future__ import annotations

from msgspec import Struct

from nokv.objects.cache.shared_settings import SharedCounts


class Durations(Struct):
    """How long the requests of one kind took."""

    total_s: float
    counts: list[int]
    """One count per item of `Stats.bounds_s`, not cumulative, and one for longer durations."""


class CacheStats(Struct):
    """The disk cache. The sizes are those of all processes, the reads those of this mount."""

    folder: str
    used_bytes: int
    limit_bytes: int
    hits: int
    hit_bytes: int
    misses: int
    error: str
    """Why the last write failed; empty if it succeeded."""
    refused_bytes: int = 0
    """The bytes for which it had no room."""


class WriteBackStats(Struct):
    """The journal of a mount with write-back."""

    unsent_changes: int
    unsent_bytes: int
    """A part of `Stats.unpublished_bytes`."""
    batches: int
    recalls: int
    """How often another client had to wait for the delegation."""
    is_held: bool
    failure: str
    """Why changes were lost; empty without a loss."""


class ReaderStats(Struct):
    """The reader processes of a mounted snapshot. `Stats` includes their reads and requests."""

    limit: int
    processes: list[int] = []
    """The readers that are ready."""
    memory_bytes: int = 0
    answered: int = 0
    returned: int = 0
    """Reads that the server took back, and ran itself."""
    lost: int = 0
    """Readers that died, or were killed because they were silent."""


class BusyProcess(Struct):
    """A thread that uses the mount."""

    uid: int
    pid: int
    """The id of the thread; 0 outside of the mount's PID namespace, and for the kernel."""
    requests: int


class Busiest(Struct):
    """The origins of most requests in the last minute, each with their number."""

    users: list[tuple[int, int]]
    processes: list[BusyProcess]
    directories: list[tuple[str, int]]
    """Only for root and the mount's own user. Others get only their own requests."""


class Stats(Struct, kw_only=True):
    """The state of a mount, and what it did since its start."""

    process: int = 0
    started_s: float = 0.0
    """Seconds since the epoch."""
    memory_bytes: int = 0
    operations: dict[str, Durations] = {}
    bounds_s: list[float] = []
    errors: dict[str, int] = {}
    """The failed requests by errno."""
    read_bytes: int = 0
    """Bytes sent to the kernel, which serves repeated reads by itself."""
    written_bytes: int = 0
    unpublished_bytes: int
    """Written bytes that are not stored yet."""
    open_files: int
    waiting: int = 0
    """Requests without an answer yet, except for those that wait for a lock."""
    waiting_s: float = 0.0
    """Age of the oldest one."""
    waiting_locks: int = 0
    session_s: float
    """How long the session remains valid if no node answers any more; 0: no session."""
    nodes: dict[str, bool]
    """Whether each node of the cluster is connected."""
    refusal: str = ""
    """Why the cluster has locked this mount out; empty if it has not."""
    store_attempts: int
    store_failures: int
    store_error: str
    """The error of the last request to the object store; empty if it succeeded."""
    damaged_reads: int = 0
    """Reads that failed because an object is missing or does not match its checksums."""
    cache: CacheStats | None = None
    delegations: int | None = None
    """Directories that are kept in memory; None without the metadata cache."""
    metadata_hits: int = 0
    """Reads that this memory answered."""
    write_back: WriteBackStats | None = None
    keeper: int = 0
    """The process that was started; it lives as long as the mount."""
    restarts: int = 0
    """Crashes after which another process took over. Most figures then begin again."""
    reloads: int = 0
    readers: ReaderStats | None = None
    """None if the mount never starts any."""
    version: str = ""
    """Of the serving process; empty for 0.4.0 and older."""
    shared_cache: SharedCounts | None = None
    busiest: Busiest | None = None
