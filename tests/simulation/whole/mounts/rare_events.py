"""Counts the rare events that a run reaches. A search that misses one says nothing about it."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from enum import StrEnum


class Event(StrEnum):
    # Nodes
    LEADER_CHANGED = "another node leads"
    IMAGE_INSTALLED = "a node installs a state image"
    LEADS_AFTER_IMAGE = "a node leads right after an image"
    COMMAND_REPEATED = "a stored result answers a repeated command"
    SESSION_EXPIRED = "the leader ends a session"

    # Caches
    DELEGATED = "a directory is delegated"
    RECALLED = "a change waits for a recall"
    OWN_CHANGE = "a mount changes a directory that it holds"
    NAME_FROM_KERNEL = "the kernel uses a name without asking"
    PAGE_FROM_KERNEL = "the kernel uses a page without asking"
    CALL_REPEATED = "the kernel repeats a call after ESTALE"
    LONG_LISTING = "a listing needs several replies"
    DISK_CACHE_HIT = "the disk cache answers a read"
    DISK_CACHE_DAMAGED = "a checksum rejects bytes of the disk cache"

    # Locks
    LOCK_CACHED = "a mount caches a lock"
    LOCK_RETURNED_WITH_RANGES = "a cached lock returns while a program holds a part"
    LOCK_QUEUED = "a lock waits in the queue"
    LOCK_INTERRUPTED = "a signal ends the wait for a lock"
    LOCK_LOST = "a program loses its lock with the session"
    LOCKS_MOVED = "a mount reclaims locks before their session expires"
    LOCKS_RECLAIMED = "a mount reclaims locks after their session has expired"
    CACHED_LOCK_RECLAIMED = "a mount reclaims locks that were under a cached one"
    RECLAIM_REFUSED = "the cluster refuses a reclaim"
    LOCK_WAIT_REPEATED = "a wait for a lock continues in the next session"
    HOLDER_OVERTAKEN = "another client gets the lock of a mount that is away"
    DEAD_HOLDER_OVERTAKEN = "another client gets the lock of a dead mount"
    LOCK_OUTLASTS_TTL = "a lock is held for longer than a session's time to live"

    # Files
    WRITE_CROSSES_CHUNKS = "a write crosses chunks"
    COMPACTED = "a crowded chunk is compacted"
    PACKED = "closed files move to a pack"
    REPACKED = "the worker rewrites a pack"
    CHANGE_FOLLOWED = "an open file must show another client's change"
    REPLACED_UNDER_READER = "a program reads an open file that was replaced as a whole"
    PAGES_MERGED = "a mount merges a page of a mapping"
    DIRTY_PAGE_DROPPED = "the kernel writes a page back in order to drop it"
    SYNC_FAILED = "a sync reports lost changes"
    BATCH_COMMITTED = "write-back commits a batch"
    WRITES_RECALLED = "a change waits for a mount with write-back"

    # History and collection
    HISTORY_READ = "a program reads a file in the history"
    SNAPSHOT_READ = "a program reads a file in a snapshot"
    MOMENT_ENDED = "a time of the history ends"
    COLLECTED = "the collector deletes an object"
    SWEPT = "the collector deletes an upload that no file got"


hits: Counter[str] = Counter()
"""Of this process."""
listeners: defaultdict[Event, list[Callable[[object], None]]] = defaultdict(list)
"""Each gets the subject of the next event, once."""


def reach(event: Event, subject: object = None) -> None:
    hits[event.value] += 1
    for listener in listeners.pop(event, ()):
        listener(subject)
