"""Starting a node's processes: what they receive, and how they end with their parent."""

from __future__ import annotations

import os
import signal
import sys

import msgspec

from nokv.parent_death import set_parent_death_signal
from nokv.server.config import NodeConfig


class ProcessSpec(msgspec.Struct, frozen=True):
    """Start-up data of a child process.

    The supervisor writes it to standard input as one line of JSON.
    """

    config: NodeConfig
    parent: int
    """The supervisor's process id."""
    channel_fds: dict[int, int]
    """For each shard that the process serves, its end of the channel between shard and worker."""
    shard: int = 0
    """The number of the shard that a shard process serves."""


def die_with_parent(parent: int, number: int = signal.SIGKILL) -> None:
    """Make the system send this process a signal when its parent thread ends.

    Exits at once if the parent `parent` has already ended. Does nothing on systems without
    prctl(2). Raises OSError.
    """
    if not sys.platform.startswith("linux"):
        return
    set_parent_death_signal(number)
    if os.getppid() != parent:
        os._exit(1)
