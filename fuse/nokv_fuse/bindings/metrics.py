"""Counts what a mount does, for `nokv stats` and Prometheus."""

from __future__ import annotations

import errno
import os
import resource
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from nokv.monitoring.exposition import LATENCY_BOUNDS_S, Exposition, Histogram
from nokv.monitoring.http import PROMETHEUS, Answer
from nokv.objects.cache.shared_settings import SharedCounts
from nokv.objects.interface import Data
from nokv.wire.clients import VERSION
from nokv_fuse.filesystem import Filesystem
from nokv_fuse.kernel.protocol import Header, Opcode
from nokv_fuse.stats import CacheStats, Durations, ReaderStats, Stats, WriteBackStats

READ: Final = Opcode.READ
WRITE: Final = Opcode.WRITE
"""Aliases, because access to a member of an enum is slow in Python 3.11."""

CHANGING: Final = (
    *(Opcode.CREATE, Opcode.MKNOD, Opcode.MKDIR, Opcode.SYMLINK, Opcode.LINK),
    *(Opcode.UNLINK, Opcode.RMDIR, Opcode.RENAME, Opcode.RENAME2),
    *(Opcode.WRITE, Opcode.FALLOCATE, Opcode.COPY_FILE_RANGE),
    *(Opcode.SETATTR, Opcode.SETXATTR, Opcode.REMOVEXATTR),
)


class Metrics:
    """Counts the requests of one mount. Each costs a few additions."""

    def __init__(self) -> None:
        self._started_s: Final = time.time()
        self._begun: Final[dict[int, tuple[int, float]]] = {}
        """Kind and begin of the requests without an answer, oldest first."""
        self._durations: Final[defaultdict[int, Histogram]] = defaultdict(Histogram)
        self._errors: Final[Counter[int]] = Counter()
        self._read_bytes = 0
        self._written_bytes = 0
        self.keeper = os.getpid()
        self.restarts = self.reloads = 0
        self.add_readers: Callable[[Stats], Stats] = lambda stats: stats

    def begin(self, request: Header) -> None:
        """Count a request that has arrived."""
        self._begun[request.unique] = request.opcode, time.monotonic()

    def end(self, request: Header, data: Data, code: int) -> None:
        """Count the answer to a request: its data, or an errno."""
        self.count(*self._begun.pop(request.unique), data, code)

    def end_read(self, unique: int, n_bytes: int, ended_s: float) -> None:
        """Count a READ that a reader has answered at this monotonic time."""
        self._durations[READ].observe(ended_s - self._begun.pop(unique)[1])
        self._read_bytes += n_bytes

    def count(self, opcode: int, begun_s: float, data: Data, code: int) -> None:
        """Count a request and its answer together. `begun_s` is a monotonic time."""
        self._durations[opcode].observe(time.monotonic() - begun_s)
        if code:
            self._errors[code] += 1
        elif opcode == READ:
            self._read_bytes += len(data)
        elif opcode == WRITE:
            self._written_bytes += int.from_bytes(data[:4], "little")

    def unanswered(self) -> set[int]:
        """Return the numbers of the running requests, except for those that wait for a lock."""
        return {unique for unique, (opcode, _) in self._begun.items() if opcode != Opcode.SETLKW}

    def changing_requests(self) -> int:
        """Return how many answered requests were of the kinds that change files."""
        return sum(sum(self._durations[one].counts) for one in CHANGING if one in self._durations)

    def stats(self, fs: Filesystem) -> Stats:
        """Return all figures. Does not ask the cluster."""
        waiting = [begun_s for opcode, begun_s in self._begun.values() if opcode != Opcode.SETLKW]
        return replace(
            self.add_readers(fs.stats()),
            process=os.getpid(),
            started_s=self._started_s,
            memory_bytes=resident_bytes("self"),
            operations={
                Opcode(opcode).name.lower(): Durations(one.total_s, one.counts)
                for opcode, one in self._durations.items()
            },
            bounds_s=list(LATENCY_BOUNDS_S),
            errors={errno.errorcode.get(code, str(code)): n for code, n in self._errors.items()},
            read_bytes=self._read_bytes,
            written_bytes=self._written_bytes,
            waiting=len(waiting),
            waiting_s=time.monotonic() - waiting[0] if waiting else 0.0,
            waiting_locks=len(self._begun) - len(waiting),
            keeper=self.keeper,
            restarts=self.restarts,
            reloads=self.reloads,
            version=VERSION,
        )

    def page(self, fs: Filesystem) -> Answer:
        """Return all figures for Prometheus."""
        now, out = self.stats(fs), Exposition()
        durations = [(Opcode(kind).name.lower(), one) for kind, one in self._durations.items()]
        out.histograms(
            "nokv_mount_request_seconds",
            "From a program's request to its answer.",
            "operation",
            durations,
        )
        errors = now.errors.items()
        out.counters("nokv_mount_errors_total", "Failed requests.", "errno", errors)
        cache = now.cache or CacheStats("", 0, 0, 0, 0, 0, "")
        journal = now.write_back or WriteBackStats(0, 0, 0, 0, is_held=False, failure="")
        readers, shared = now.readers or ReaderStats(0), now.shared_cache or SharedCounts()
        for name, text, total in (
            ("read_bytes", "Bytes sent to the kernel.", now.read_bytes),
            ("written_bytes", "Bytes received from the kernel.", now.written_bytes),
            ("store_requests", "Requests to the object store.", now.store_attempts),
            ("store_failures", "Failed requests to the object store.", now.store_failures),
            ("damaged_reads", "Reads of missing or corrupt objects.", now.damaged_reads),
            ("cache_hits", "Reads that the disk cache answered.", cache.hits),
            ("cache_hit_bytes", "Bytes of those reads.", cache.hit_bytes),
            ("cache_misses", "Reads that the disk cache could not answer.", cache.misses),
            ("shared_cache_hits", "Reads that a shared cache had.", shared.hits),
            ("shared_cache_hit_bytes", "Bytes of those reads.", shared.hit_bytes),
            ("shared_cache_misses", "Reads for which it fetched an object.", shared.misses),
            ("shared_cache_bypassed", "Reads that went to the bucket instead.", shared.bypassed),
            ("shared_cache_refills", "Damaged answers that it has repaired.", shared.refills),
            ("shared_cache_failures", "Times that it could not be used.", shared.failures),
            ("metadata_hits", "Reads that delegated directories answered.", now.metadata_hits),
            ("write_back_batches", "Batches that write-back has committed.", journal.batches),
            ("write_back_recalls", "Recalls of the write delegation.", journal.recalls),
            ("reader_reads", "Reads that reader processes answered.", readers.answered),
            ("readers_lost", "Reader processes that died or hung.", readers.lost),
            ("restarts", "Crashes after which another process took over.", now.restarts),
            ("reloads", "Replacements of the process by nokv mount --reload.", now.reloads),
        ):
            out.counter(f"nokv_mount_{name}_total", text, total)
        for name, text, value in (
            ("unpublished_bytes", "Written bytes that are not stored yet.", now.unpublished_bytes),
            ("readers", "Reader processes that are ready.", len(readers.processes)),
            ("open_files", "Open files.", now.open_files),
            ("requests_open", "Requests without an answer yet.", now.waiting),
            ("oldest_request_seconds", "Age of the oldest such request.", now.waiting_s),
            ("lock_waits", "Requests that wait for a lock.", now.waiting_locks),
            ("session_seconds", "How long the session lasts without an answer.", now.session_s),
            ("cache_bytes", "Size of the disk cache, for all processes.", cache.used_bytes),
            ("cache_limit_bytes", "Its limit; 0 without a cache.", cache.limit_bytes),
            ("delegations", "Directories that are kept in memory.", now.delegations or 0),
            (
                "unsent_changes",
                "Changes that write-back has yet to commit.",
                journal.unsent_changes,
            ),
            ("unsent_bytes", "Bytes of those changes.", journal.unsent_bytes),
            ("write_back_held", "1 while it has the write delegation.", int(journal.is_held)),
            ("write_back_failed", "1 after write-back lost changes.", int(bool(journal.failure))),
        ):
            out.gauge(f"nokv_mount_{name}", text, value)
        connected = ((address, int(live)) for address, live in now.nodes.items())
        out.gauges("nokv_mount_node_connected", "1 while connected.", "node", connected)
        usage = resource.getrusage(resource.RUSAGE_SELF)
        out.counter("process_cpu_seconds_total", "Processor time.", usage.ru_utime + usage.ru_stime)
        out.gauge("process_resident_memory_bytes", "Memory.", now.memory_bytes)
        out.gauge("process_start_time_seconds", "Seconds since the epoch.", now.started_s)
        return Answer(HTTPStatus.OK, PROMETHEUS, out.render())


def resident_bytes(process: int | str) -> int:
    """Return the memory of a process; 0 if /proc does not show it."""
    with suppress(OSError):
        return int(Path(f"/proc/{process}/statm").read_bytes().split()[1]) * resource.getpagesize()
    return 0
