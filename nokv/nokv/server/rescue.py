"""Keeps a node in its group if a damaged state ends the process of a shard.

The damage is recorded, and the supervisor starts the process again, in quarantine. If even that
fails, the next process does not open the state at all.
"""

from __future__ import annotations

import logging
import os
import time
from math import inf
from pathlib import Path
from typing import Final

from nokv.server.config import NodeConfig
from nokv.server.damage_file import read_damage, write_damage
from nokv.server.datadir import state_path
from nokv.server.process import CRASHES

log = logging.getLogger("nokv.damage")

RESTARTS_MAX: Final = 2
CRASHES_APART_S: Final = 600.0
"""Two crashes within this time count as damage, even if the scan passes."""
EXIT_FATAL: Final = os.EX_SOFTWARE
"""As in `nokv_replication.driver`, which the supervisor does not import."""


def record_damage(config: NodeConfig, shard: int, reason: str = "") -> str | None:
    """Record why a state is damaged, and return that. Without a reason, scan it first.

    Return an empty string if it is intact, and None if the scan has failed.
    """
    from nokv.server.scan_process import ScanFailed, ScanProcess  # the supervisor rarely needs LMDB

    data_dir = Path(config.data_dir)
    record = read_damage(data_dir, shard)
    try:
        reason = reason or record.damage or ScanProcess(state_path(data_dir, shard)).wait().damage
    except (ScanFailed, OSError) as error:
        log.warning("the state could not be scanned: %s", error)
        return None
    if reason and not record.damage:
        write_damage(data_dir, shard, record.with_damage(reason, time.time_ns()))
    return reason


class Rescue:
    """The supervisor's decisions about the process of one shard."""

    def __init__(self, config: NodeConfig, shard: int) -> None:
        self._config = config
        self._shard = shard
        self._found_ns = self._restarts = 0
        self._crashed_s = -inf
        self.is_lost = False
        """Whether the next process must not open the state."""

    def may_restart(self, code: int) -> bool:
        """Return whether damage may have ended the process, and another one is worth a try."""
        self.is_lost = False
        if self._config.damage.alerts_only:
            return False
        if code in CRASHES and record_damage(self._config, self._shard) == "":
            if self._is_first_crash():
                return True
            # Only writers use some pages, such as the list of free ones.
            record_damage(self._config, self._shard, "its process crashes again and again")
        record = read_damage(Path(self._config.data_dir), self._shard)
        if not record.damage or not (code in CRASHES or code == EXIT_FATAL):
            return False
        self._restarts = self._restarts + 1 if record.found_ns == self._found_ns else 1
        self._found_ns, self.is_lost = record.found_ns, self._restarts >= RESTARTS_MAX
        return self._restarts <= RESTARTS_MAX

    def _is_first_crash(self) -> bool:
        before_s, self._crashed_s = self._crashed_s, time.monotonic()
        return self._crashed_s - before_s > CRASHES_APART_S
