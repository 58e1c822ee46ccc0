"""Decides when the log is compacted, and how much of it remains for slow followers."""

from __future__ import annotations

from nokv_replication.images.outgoing import ImageSender
from nokv_replication.raft.apply import Applier
from nokv_replication.storage.log import Log
from nokv_replication.types import GroupConfig


class LogCompaction:
    """Drops the segments whose entries the state machine has made durable."""

    def __init__(self, log: Log, config: GroupConfig) -> None:
        self._log = log
        self._config = config
        self.is_keeping = True
        """Whether log is retained for slow followers. False while disk space is low."""

    def step(self, applier: Applier, sender: ImageSender, *, committed: bool) -> int:
        """Compact after the state machine has committed. Return the number of dropped segments."""
        keep_bytes = self._config.log_keep_bytes if self.is_keeping else 0
        # Low disk space may block writes for long, so compaction cannot wait for a commit then.
        if keep_bytes and not committed:
            return 0
        keep_index = sender.keep_index()
        drop_index = applier.durable_index
        if keep_index is not None:
            drop_index = min(drop_index, keep_index)
        return self._log.drop_to(drop_index, keep_bytes)

    @property
    def image_log_bytes_max(self) -> int:
        """How large the log may grow while the receiver of a state image delays compaction."""
        # Receivers may use the log that is retained for slow followers anyway.
        config = self._config
        return max(config.image_log_bytes, config.log_keep_bytes) if self.is_keeping else 0
