"""Starting a node's processes: what they receive, and how they end with their parent."""

from __future__ import annotations

import os
import signal
import sys
from typing import Final

import msgspec

from nokv.host.parent_death import set_parent_death_signal
from nokv.server.config import NodeConfig

CRASHES: Final = frozenset((-signal.SIGSEGV, -signal.SIGBUS, -signal.SIGABRT, -signal.SIGFPE))
"""Exit codes of a process that has crashed by itself. SIGKILL comes from outside."""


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
    is_lost: bool = False
    """Whether a shard process must not open its state, which has ended the previous ones."""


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
