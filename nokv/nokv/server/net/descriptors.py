"""Divides the file descriptors of a process among the stages of its connections."""

from __future__ import annotations

import resource
from typing import Final, NamedTuple

DESCRIPTORS_MAX: Final = 131_072
"""Further ones are not used, because each connection also needs memory."""
OWN_DESCRIPTORS: Final = 128
"""These remain for the node's files and peers, even under a low limit."""


class Limits(NamedTuple):
    """How many connections may be in each stage."""

    silent: int
    """Those that have not begun their handshake, or after it have sent no hello."""
    queued: int
    """Those that wait for their handshake, or for another process of the node."""
    handshakes: int
    served: int
    """The default of `rpc.connections_max`."""


def limits() -> Limits:
    """Return the limits of this process."""
    count, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if not 0 < count < DESCRIPTORS_MAX:
        count = DESCRIPTORS_MAX
    served = max(count // 2, min(1024, count - OWN_DESCRIPTORS))
    # All handshakes may end at once, which must take less time than an election timeout.
    return Limits(count // 16, count // 8, min(1024, count // 16), served)
