"""Ends a shard's process if damage to the state keeps its event loop busy for ever.

One changed bit can make a directory its own parent. A walk then never ends, so the node cannot
take the result of its regular scan, and a leader even continues its heartbeats. A timer of CPU time
interrupts such work, and scans the state meanwhile. Long work on an intact state continues.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import traceback
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Final, NoReturn

from nokv.server.config import NodeConfig
from nokv.server.datadir import state_path
from nokv.server.rescue import EXIT_FATAL, record_damage
from nokv.server.scan_process import ScanFailed, ScanProcess

log = logging.getLogger("nokv.damage")

STUCK_S: Final = 3.0
"""After so much CPU time without a turn of the loop, the scan starts. Waiting does not count."""
POLL_S: Final = 0.5
FRAMES_SHOWN: Final = 8


@contextmanager
def ending_if_stuck(config: NodeConfig, shard: int) -> Generator[None]:
    """Watch the running loop of the main thread during the block."""
    watch = _Watch(config, shard)
    if not config.damage.alerts_only:
        signal.signal(signal.SIGVTALRM, watch.on_signal)
        watch.on_turn()
    try:
        yield
    finally:
        watch.stop()


class _Watch:
    def __init__(self, config: NodeConfig, shard: int) -> None:
        self._config = config
        self._shard = shard
        self._scan: ScanProcess | None = None
        self._next_turn: asyncio.TimerHandle | None = None

    def on_turn(self) -> None:
        """Restart the timer, because the loop is not stuck."""
        self.stop()
        signal.setitimer(signal.ITIMER_VIRTUAL, STUCK_S)
        self._next_turn = asyncio.get_running_loop().call_later(POLL_S, self.on_turn)

    def stop(self) -> None:
        """Cancel both timers and the scan."""
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        if self._next_turn is not None:
            self._next_turn.cancel()
        scan, self._scan = self._scan, None
        if scan is not None:
            scan.cancel()

    def on_signal(self, _: int, frame: FrameType | None) -> None:
        """Look for damage. Never raise, because a command would fail on this replica alone."""
        try:
            if not _is_in_state_machine(frame):  # Other long work may be a repair.
                signal.setitimer(signal.ITIMER_VIRTUAL, POLL_S)
            elif damage := self._poll():
                self._end(damage, frame)
        except BaseException:  # noqa: BLE001
            os._exit(EXIT_FATAL)

    def _poll(self) -> str:
        """Start or poll the scan, and return the damage that it has found."""
        try:
            if self._scan is None:
                self._scan = ScanProcess(state_path(Path(self._config.data_dir), self._shard))
            found = self._scan.poll()
        except ScanFailed, OSError:
            self._scan = None
            signal.setitimer(signal.ITIMER_VIRTUAL, STUCK_S)
            return ""
        if found is None:
            signal.setitimer(signal.ITIMER_VIRTUAL, POLL_S)
            return ""
        self._scan = None
        return found.damage

    def _end(self, damage: str, frame: FrameType | None) -> NoReturn:
        """Record the damage, so that the supervisor starts the next process in quarantine."""
        record_damage(self._config, self._shard, damage)
        stack = "".join(traceback.format_stack(frame, limit=FRAMES_SHOWN)).rstrip()
        message = "the process is stuck, and its state is damaged: %s"
        log.critical(message, damage, extra={"fields": {"stack": stack}})
        os._exit(EXIT_FATAL)


def _is_in_state_machine(frame: FrameType | None) -> bool:
    modules = (one.f_globals.get("__name__", "") for one, _ in traceback.walk_stack(frame))
    return any(name.startswith("nokv.state.") for name in modules)
