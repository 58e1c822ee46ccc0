"""Read delegations: commands, reads and their limits (docs/reference/rules.md: Delegations).

The holders of a delegated directory answer from memory. A command that would change it waits until
they have dropped that memory, unless it comes from the only holder.
"""

from __future__ import annotations

from typing import ClassVar, Final

from nokv.types.formats import DELEGATIONS_FORMAT
from nokv.types.values import At, Attr, Lenient, Strict

Place = tuple[int, int]
"""(view, inode) of a directory."""

Name = tuple[int, int, bytes]
"""(view, inode) of a directory, and a name in it."""

NAME_LEASE_S: Final = 0.25
"""How long a kernel may use the name of a directory, counted from before the mount asked."""

NAME_LATE_S: Final = 0.05
"""How long after a reply the kernel may begin to count the lifetime of its name."""

REPORTED_NAMES_MAX: Final = 1024
"""Names in one poll."""

HOLDERS_MAX: Final = 8
"""Holders that a delegation names. With one more, it counts for everybody."""

DELEGATIONS_MAX: Final = 32_768
"""Delegated directories of a shard. At the limit, a request recalls the oldest ones."""

EVICTED: Final = 256
"""How many that are."""

EVICTED_AGE_NS: Final = 600 * 10**9
"""Younger delegations are not evicted, because a fleet would otherwise evict constantly."""

OWN_MAX: Final = 256
"""Directories in one `Own`."""

WAY_MAX: Final = 64
"""Names on the way to a delegated directory."""

LEASE_S: Final = 1.75
"""How long a holder may use its memory after it sent a poll that the leader then answered."""

BRIEF_LEASE_S: Final = 0.5
"""The same after a brief poll. Writers wait for its end, because no further poll may follow."""

QUIET_S: Final = 5.0
"""How long a recalled directory is not delegated again. Each further recall doubles that."""

QUIET_MAX_S: Final = 300.0
"""The longest such time. If no recall follows it for so long, the next one is QUIET_S again."""


class Own(Strict, frozen=True):
    """The directories whose holder sends a command, and corrects its own memory afterwards.

    A directory counts only if it has no other holder, and is not recalled.
    """

    holder: int
    kept: tuple[Place, ...] = ()
    """The command may change these, but not the names that lead to them."""
    returned: tuple[Place, ...] = ()
    """It may also move or remove these. Their delegations end if it succeeds."""
    wants_new: bool = False
    """A `Mkdir` in a kept directory delegates the new one, while there is much room."""


class Delegate(Strict, frozen=True, tag=91):
    """Delegate a directory to a holder, if that is possible now. Result: Done."""

    SINCE: ClassVar[int] = DELEGATIONS_FORMAT

    view: int
    inode: int
    holder: int
    """A random number that the holder has chosen."""


class EndRecalls(Strict, frozen=True, tag=92):
    """Delete the delegations that were recalled at these versions; internal. Result: Done."""

    SINCE: ClassVar[int] = DELEGATIONS_FORMAT

    versions: tuple[int, ...]


class GetDelegation(Strict, frozen=True, tag=65):
    """Return whether a directory is delegated to a holder. Reply: DelegationReply."""

    at: At
    holder: int


class DelegationReply(Lenient, frozen=True, tag=41):
    """A directory, and its delegation."""

    attr: Attr
    is_held: bool
    """The holder has it, it is not recalled, and it covers each name on the path of the address."""
