"""The supervisor: starts and monitors the shard and worker processes of a node.

There is one process for each shard of which the node is a member, and one worker for all. The
signer starts when a client with a token first needs it. If shard 0's process ends, the node ends
with its exit code, and the service manager decides about a restart, unless a damaged state is the
cause (`rescue.py`). The others are restarted with increasing delays. All end with the supervisor,
even if it is killed.

It has no event loop and few imports, so that an idle node uses little memory.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from nokv._guard import EXIT_REFUSED
from nokv._signals import heeded
from nokv.server import checkpoint_channel
from nokv.server.config import NodeConfig
from nokv.server.datadir import further_shards
from nokv.server.process import ProcessSpec
from nokv.server.rescue import Rescue

log = logging.getLogger("nokv.supervisor")

_STOP: Final = frozenset((signal.SIGTERM, signal.SIGINT, signal.SIGHUP))
_WATCHED: Final = _STOP | {signal.SIGCHLD, signal.SIGUSR1, signal.SIGUSR2}
"""SIGUSR1: the node has begun or deleted another shard. SIGUSR2: a client needs the signer."""
BACKOFF_MIN_S: Final = 0.5
BACKOFF_MAX_S: Final = 30.0
STABLE_S: Final = 60.0
"""A process that ran at least this long is restarted without an increased delay."""
WORKER_STOP_S: Final = 5.0
SHARD_STOP_EXTRA_S: Final = 10.0
"""Additional time after `timing.stop_ms` before the shard process is killed."""


class _Kept:
    """A process that is started again when it has ended, with increasing delays.

    Args:
        start: starts it.
        name: for the log.
        stays_down: whether it is not started again after it refused to start.
        on_end: gets the exit code.
    """

    def __init__(
        self,
        start: Callable[[], subprocess.Popen[bytes]],
        name: str,
        *,
        stays_down: bool,
        on_end: Callable[[int], object] = lambda _: None,
    ) -> None:
        self._on_end = on_end
        self._start = start
        self._name = name
        self._stays_down = stays_down
        self._started_s = time.monotonic()
        self._backoff_s = BACKOFF_MIN_S
        self._process: subprocess.Popen[bytes] | None = start()
        self.due_s: float | None = None
        """When it is started again; None while it runs or stays down."""

    def mind(self) -> None:
        """Start it again once its delay is over."""
        now_s = time.monotonic()
        process = self._process
        if process is not None and process.poll() is not None:
            self._on_end(process.returncode)
            lived_s = now_s - self._started_s
            self._backoff_s = (
                BACKOFF_MIN_S if lived_s >= STABLE_S else min(self._backoff_s * 2, BACKOFF_MAX_S)
            )
            # A process that refuses to start has logged the reason.
            refused = process.returncode == EXIT_REFUSED
            down = refused and self._stays_down
            log.log(
                logging.DEBUG if refused else logging.WARNING,
                "%s ended%s",
                self._name,
                "" if down else " and will be restarted",
                extra={"fields": {"code": process.returncode, "in_s": self._backoff_s}},
            )
            self._process = None
            self.due_s = None if down else now_s + self._backoff_s
        if self.due_s is not None and now_s >= self.due_s:
            self.due_s, self._started_s = None, now_s
            self._process = self._start()

    def terminate(self) -> None:
        """Ask it to end, and do not start it again."""
        self.due_s = None
        if self._process is not None:
            self._process.terminate()

    def end(self, patience_s: float) -> None:
        """Ask it to end, and kill it if that takes too long."""
        self.terminate()
        if self._process is not None:
            _wait(self._process, self._name, patience_s)
        self._process = None


class Supervisor:
    """The processes of one node."""

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._channels = {0: checkpoint_channel.make_pair()}
        """For each shard, its own and the worker's end of the channel between them."""
        self._rescues = {0: Rescue(config, 0)}
        self._shard: subprocess.Popen[bytes] | None = None
        self._worker: _Kept | None = None
        self._signer: _Kept | None = None
        self._further: dict[int, _Kept] = {}
        """The processes of further shards."""

    def run(self) -> int:
        """Run the node until a signal or the end of shard 0's process. Returns the exit code.

        Blocks the handled signals in this process, because it waits for them explicitly.
        """
        watched = heeded(*_WATCHED)
        signal.pthread_sigmask(signal.SIG_BLOCK, watched)
        self._shard = self._start_shard(0)
        self._match_shards()
        while True:
            code = self._shard.poll()
            if code is not None and self._rescues[0].may_restart(code):
                log.warning("the state of shard 0 may be damaged, so its process starts again")
                self._shard = self._start_shard(0)
            elif code is not None:
                if code < 0:  # otherwise it has logged the reason
                    log.error("signal %d ended the process of shard 0, so the node ends", -code)
                self._end_others()
                return code if code >= 0 else 128 - code
            for kept in self._kept():
                kept.mind()
            arrived = signal.sigtimedwait(watched, self._patience_s())
            if arrived is not None and arrived.si_signo in _STOP:
                log.info("received %s", signal.Signals(arrived.si_signo).name)
                return self._stop()
            if arrived is not None and arrived.si_signo == signal.SIGUSR1:
                self._match_shards()
            if arrived is not None and arrived.si_signo == signal.SIGUSR2 and self._signer is None:
                start = partial(self._start, "nokv.server.signer", {})
                self._signer = _Kept(start, "the signer", stays_down=False)

    def _kept(self) -> list[_Kept]:
        others = [one for one in (self._worker, self._signer) if one is not None]
        return others + list(self._further.values())

    def _patience_s(self) -> float:
        due = [kept.due_s for kept in self._kept() if kept.due_s is not None]
        return max(0.0, min(due) - time.monotonic()) if due else 3600.0

    def _start_shard(self, shard: int) -> subprocess.Popen[bytes]:
        end, _ = self._channels[shard]
        return self._start("nokv.server.shard", {shard: end.fileno()}, shard)

    def _start_worker(self) -> subprocess.Popen[bytes]:
        ends = {shard: end.fileno() for shard, (_, end) in self._channels.items()}
        return self._start("nokv.server.worker", ends)

    def _start(self, module: str, ends: dict[int, int], shard: int = 0) -> subprocess.Popen[bytes]:
        spec = ProcessSpec(self._config, os.getpid(), ends, shard, self._rescues[shard].is_lost)
        process = subprocess.Popen(
            [sys.executable, "-m", "nokv.server.launch", module],
            stdin=subprocess.PIPE,
            pass_fds=tuple(ends.values()),
        )
        assert process.stdin is not None, "Popen was called with a pipe"
        try:
            with process.stdin as pipe:
                pipe.write(msgspec.json.encode(spec) + b"\n")
        except BrokenPipeError:
            log.error("%s ended before it received its configuration", module)
        return process

    def _match_shards(self) -> None:
        """Run the processes of the other shards of this node, and a worker that serves all."""
        here = further_shards(Path(self._config.data_dir))
        for shard in self._further.keys() - set(here):
            self._further.pop(shard).end(self._shard_patience_s)
            for end in self._channels.pop(shard):
                end.close()
        for shard in here:
            if shard not in self._further:
                self._channels[shard] = checkpoint_channel.make_pair()
                rescue = self._rescues[shard] = Rescue(self._config, shard)
                self._further[shard] = _Kept(
                    partial(self._start_shard, shard),
                    f"the process of shard {shard}",
                    stays_down=True,
                    on_end=rescue.may_restart,
                )
        if self._config.worker.enabled:
            if self._worker is not None:
                self._worker.end(WORKER_STOP_S)
            self._worker = _Kept(self._start_worker, "the worker", stays_down=False)

    # ------------------------------------------------------------ stopping

    def _end_others(self) -> None:
        """End all processes but that of shard 0. The worker ships their logs until then."""
        for kept in self._further.values():
            kept.terminate()
        for kept in self._further.values():
            kept.end(self._shard_patience_s)
        for other in (self._worker, self._signer):
            if other is not None:
                other.end(WORKER_STOP_S)

    @property
    def _shard_patience_s(self) -> float:
        return self._config.timing.stop_ms / 1000 + SHARD_STOP_EXTRA_S

    def _stop(self) -> int:
        """Stop all processes within their time limits and return the exit code of shard 0's."""
        assert self._shard is not None, "the shard process was not started"
        self._shard.terminate()
        for kept in self._kept():
            if kept is not self._worker:
                kept.terminate()
        code = _wait(self._shard, "the shard process", self._shard_patience_s)
        self._end_others()
        if code == -signal.SIGTERM:
            return 0  # SIGTERM arrived before the process could handle it
        return code if code >= 0 else 128 - code


def _wait(process: subprocess.Popen[bytes], name: str, patience_s: float) -> int:
    """Wait for the end of a process that was asked to end, and kill it if that takes too long."""
    try:
        return process.wait(patience_s)
    except subprocess.TimeoutExpired:
        log.error("killing %s because it does not stop", name)
        process.kill()
        return process.wait()
