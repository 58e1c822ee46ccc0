"""The server's side of its readers: starts and ends them, sends jobs, and handles their reports."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import Final

from msgspec import DecodeError, msgpack
from msgspec.structs import astuple, replace

from nokv.objects.cache.disk import CLOSE_S
from nokv.wire.secret import TOKEN_ENV
from nokv_fuse.bindings.direct import Binding
from nokv_fuse.bindings.metrics import resident_bytes
from nokv_fuse.kernel.device import Device
from nokv_fuse.kernel.protocol import Header, Read
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.readers.limits import share_bytes
from nokv_fuse.readers.messages import BATCH, MESSAGE_BYTES, Counts, Job, Report, Setup
from nokv_fuse.readers.scheduling import TICK_S, Action, Assignments
from nokv_fuse.readers.selection import Selection
from nokv_fuse.stats import ReaderStats, Stats

PROGRAM: Final = "nokv_fuse.readers.reader"

SATURATED: Final = 0.7
"""The server counts as saturated if it gets READs, and uses this share of one core."""

POLL_S: Final = 0.005

_LOG: Final = logging.getLogger("nokv.mount")
_encode: Final = msgpack.Encoder().encode
_decode: Final = msgpack.Decoder(Report).decode


@dataclass(slots=True)
class _Child:
    process: subprocess.Popen[bytes]
    channel: socket.socket
    unsent: list[Job] = field(default_factory=list)
    counts: Counts = field(default_factory=Counts)
    cache: tuple[int, str] = (0, "")


class Pool:
    """The readers of a mounted snapshot. `Assignments` describes `count` and `is_fixed`."""

    def __init__(
        self,
        fs: LiveFilesystem,
        device: Device,
        binding: Binding,
        environment: Mapping[str, str],
        count: int,
        *,
        is_fixed: bool,
    ) -> None:
        from importlib.metadata import version

        self._loop = asyncio.get_running_loop()
        self._device = device
        self._binding = binding
        self._environment = {key: one for key, one in environment.items() if key != TOKEN_ENV}
        self._memory = fs.memory
        self._selection = Selection(fs)
        core = fs.requests.core
        disk = self._disk = core.storage.disk
        self._setup = Setup(
            version("nokv"),
            core.volume,
            self._selection.uses_store,
            b"" if disk is None else os.fsencode(disk.folder.path.parent),
            core.caller.token,
            share_bytes(count, fs.memory.limit_bytes),
            disk is not None and disk.is_default,
        )
        self._assignments = Assignments[tuple[Header, Read, Job]](count, is_fixed=is_fixed)
        self._children: dict[int, _Child] = {}
        self._killed: list[subprocess.Popen[bytes]] = []
        """Not reaped yet. A process that waits for a disk may need long to end."""
        self._stats = ReaderStats(count)
        self._earlier = Counts()
        """The sums of the readers that have ended."""
        self._buffer = memoryview(bytearray(MESSAGE_BYTES))
        self._has_reads = False
        self._used_s = time.process_time()
        self._timer = self._loop.call_later(0, self._tick)

    # ------------------------------------------------------------ requests

    def offer(self, header: Header, read: Read) -> bool:
        """Give a READ to a reader. Return False if the server has to answer it."""
        self._has_reads = True
        if not self._children or (job := self._selection.job(header, read)) is None:
            return False
        number = self._assignments.assign(hash(job.object), job.unique, (header, read, job))
        if number is None:
            return False
        self._binding.metrics.begin(header)
        unsent = self._children[number].unsent
        unsent.append(job)
        if len(unsent) >= BATCH:
            self._send(number)
        return True

    def flush(self) -> None:
        """Send the jobs that `offer` has collected."""
        for number, child in self._children.items():
            if child.unsent:
                self._send(number)

    def take_back(self, unique: int) -> None:
        """Run a READ in the server, if a reader has it."""
        if (request := self._assignments.take_back(unique)) is not None:
            self._repeat(request)

    def _repeat(self, request: tuple[Header, Read, Job]) -> None:
        self._stats.returned += 1
        self._binding.repeat(*request[:2])

    def _send(self, number: int) -> None:
        child = self._children[number]
        jobs, child.unsent = child.unsent, []
        try:
            child.channel.send(_encode(jobs))
        except OSError:  # the reader is behind, or has ended
            for job in jobs:
                self.take_back(job.unique)

    def _receive(self, number: int) -> None:
        child, assignments = self._children[number], self._assignments
        try:
            report = _decode(self._buffer[: child.channel.recv_into(self._buffer)])
            # Only now is it certain that the reader dies with this process, even if it is stopped.
            if assignments.reported(number):
                socket.send_fds(child.channel, [b"\0"], [self._device.made.connection])
        except BlockingIOError:
            return
        except OSError, DecodeError:  # the end of the socket is an empty message
            self._end(number, loss="" if self._timer.cancelled() else "has ended")  # see `finish`
            return
        for unique in report.fetching:
            if (request := assignments.find(number, unique)) is not None:
                self._selection.note_fetch(request[0], request[2])
        for unique, ended_s in report.answered:
            if (request := assignments.settle(number, unique)) is not None:
                self._stats.answered += 1
                self._binding.metrics.end_read(unique, request[2].count, ended_s)
        for unique in report.returned:
            if (request := assignments.settle(number, unique)) is not None:
                self._selection.note_return(request[0])
                self._repeat(request)
        if self._disk is not None and report.cache[0] != child.cache[0]:
            self._disk.folder.usage.used_bytes = report.cache[0]
        child.counts, child.cache = report.counts, report.cache

    # ------------------------------------------------------------ processes

    def _tick(self) -> None:
        self._timer = self._loop.call_later(TICK_S, self._tick)
        used_s = time.process_time()
        is_saturated = self._has_reads and used_s - self._used_s >= SATURATED * TICK_S
        self._has_reads, self._used_s = False, used_s
        self._killed = [one for one in self._killed if one.poll() is None]
        self._selection.tick()
        is_needed = is_saturated and self._selection.has_jobs
        for action, number in self._assignments.tick(is_saturated=is_needed):
            if action is Action.START:
                self._start(number)
            elif action is Action.PING:
                self._send(number)
            else:
                self._end(number, loss="does not answer" if action is Action.KILL else "")

    def _start(self, number: int) -> None:
        try:
            child = self._children[number] = self._spawn()
        except OSError as error:
            _LOG.warning("a reader could not start: %s", error)
            self._assignments.end(number)
            return
        self._loop.add_reader(child.channel, self._receive, number)
        self._memory.resize(-self._setup.memory_bytes)

    def _spawn(self) -> _Child:
        here, there = socket.socketpair(type=socket.SOCK_SEQPACKET)
        command = sys.executable, "-P", "-Xutf8", "-m", PROGRAM, self._device.directory
        with there, ExitStack() as undo:
            undo.enter_context(here)
            here.setblocking(False)  # noqa: FBT003
            here.send(_encode(self._setup))
            process = subprocess.Popen(
                [*command, str(there.fileno())],
                stdin=subprocess.DEVNULL,
                pass_fds=[there.fileno()],
                env=self._environment,
                process_group=0,  # Ctrl-C is for the server, which may still have programs
            )
            undo.pop_all()
        return _Child(process, here)

    def _end(self, number: int, *, loss: str = "") -> None:
        """Kill a reader, and repeat its requests. The kernel refuses a second reply."""
        child = self._children.pop(number)
        self._loop.remove_reader(child.channel)
        child.channel.close()
        child.process.kill()
        self._killed.append(child.process)
        self._memory.resize(self._setup.memory_bytes)
        self._earlier = _sum(self._earlier, child.counts)
        if loss:
            self._stats.lost += 1
            _LOG.warning(
                "lost a reader: process %d %s; its reads are repeated", child.process.pid, loss
            )
        for request in self._assignments.end(number):
            self._repeat(request)

    def suspend(self) -> None:
        """End all readers until `resume`."""
        self._assignments.is_suspended = True
        for number in list(self._children):
            self._end(number)

    def resume(self) -> None:
        """Let readers start again."""
        self._assignments.is_suspended = False

    async def finish(self) -> None:
        """End all readers, after a moment for their writes to the disk cache."""
        self._timer.cancel()
        end_s = time.monotonic() + CLOSE_S
        for child in self._children.values():
            with suppress(OSError):
                child.channel.shutdown(socket.SHUT_WR)
        while self._assignments.ready and time.monotonic() < end_s:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        self.suspend()
        for process in self._killed:
            with suppress(subprocess.TimeoutExpired):
                process.wait(max(0, end_s - time.monotonic()))

    def add_to(self, stats: Stats) -> Stats:
        """Add the figures of the readers to those of the server."""
        children = self._children.values()
        counts = _sum(self._earlier, *(one.counts for one in children))
        processes = [self._children[number].process.pid for number in self._assignments.ready]
        memory_bytes = sum(map(resident_bytes, processes))
        stats.readers = replace(self._stats, processes=processes, memory_bytes=memory_bytes)
        stats.store_attempts += counts.attempts
        stats.store_failures += counts.failures
        if (shared := stats.shared_cache) is not None:
            stats.shared_cache = shared = replace(shared)
            shared.hits += counts.shared_hits
            shared.hit_bytes += counts.shared_hit_bytes
            shared.misses += counts.shared_misses
        if (cache := stats.cache) is not None:
            cache.hits += counts.hits
            cache.hit_bytes += counts.hit_bytes
            cache.misses += counts.misses
            cache.refused_bytes += counts.refused_bytes
            cache.error = max([cache.error, *(one.cache[1] for one in children)])
        return stats


def _sum(*counts: Counts) -> Counts:
    return Counts(*map(sum, zip(*map(astuple, counts), strict=True)))
