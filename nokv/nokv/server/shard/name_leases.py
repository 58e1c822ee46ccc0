"""The names of directories that the kernels of mounts may be using without a check.

chdir(2) sends no request to a mount. So the answer to a command that takes such a name from its
directory waits until the name has expired on all other machines. The command itself does not wait.

A mount of a subdirectory never looks up the path to its root. So a lease on a name in a directory
that may be such a root also covers that path.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace

from nokv.state.effects import DirectoryLeft
from nokv.state.machine import StateMachine
from nokv.types.commands import Command
from nokv.types.delegations import NAME_LATE_S, NAME_LEASE_S, REPORTED_NAMES_MAX, Name
from nokv.types.limits import NAME_BYTES_MAX
from nokv.types.reads import AttrReply, Lookup
from nokv.types.values import Caller
from nokv.wire.rpc import PollRecalls

GRANTED_S: Final = NAME_LEASE_S + NAME_LATE_S

NAMES_MAX: Final = 65_536
"""With more leases, all names count as leased."""

_ALL: Final = b""
"""All names of a directory."""


class _Lease(NamedTuple):
    holder: object
    """The connection that got the name last."""
    until_s: float
    others_until_s: float

    def end_for(self, client: object) -> float:
        """Return when the leases of all other connections end."""
        return self.others_until_s if client is self.holder else self.until_s


class NameLeases:
    """Only the leader grants leases. Every node notes the commands, because it may lead next."""

    def __init__(self, machine: StateMachine, now_s: Callable[[], float]) -> None:
        self._machine = machine
        self._now_s = now_s
        self._leases: OrderedDict[Name, _Lease] = OrderedDict()
        """In the order in which they end."""
        self._changes: OrderedDict[tuple[int, int], tuple[float, set[Name]]] = OrderedDict()
        """(session, sequence number) -> when all earlier leases end, and the changed names."""
        self._blind_until_s = 0.0

    def distrust(self) -> None:
        """Count all names as leased, because this node does not know all leases."""
        self._blind_until_s = self._now_s() + GRANTED_S

    def looked_up(self, read: Lookup, reply: object, client: object) -> AttrReply:
        """Return the reply to a lookup with its lease."""
        assert type(reply) is AttrReply
        name = read.parent.view, read.parent.inode, read.name
        self.grant(self._with_paths([name]) if read.path is None else [name], client)
        return replace(reply, is_leased=True)

    def polled(self, poll: PollRecalls, client: object, user: Caller | None) -> None:
        """Lease the names that a delegation has protected so far. `user` is that of a token."""
        names = (one for one in poll.names[:REPORTED_NAMES_MAX] if len(one[2]) <= NAME_BYTES_MAX)
        covered = [one for one in names if user is None or self._machine.covers(user, one[0])]
        self.grant(self._with_paths(covered), client)

    def _with_paths(self, names: list[Name]) -> list[Name]:
        """Add the names of all directories above these names."""
        found = dict.fromkeys(names)
        for name in names:
            above = self._machine.name_above(*name[:2])
            while above is not None and above not in found:
                found[above] = None
                above = self._machine.name_above(*above[:2])
        return list(found)

    def grant(self, names: Iterable[Name], client: object) -> None:
        """Note that the kernel of a mount may use these names from now on."""
        leases, now_s = self._leases, self._now_s()
        while leases and next(iter(leases.values())).until_s <= now_s:
            leases.popitem(last=False)
        for name in names:
            if len(leases) >= NAMES_MAX:
                self.distrust()
                return
            old = leases.pop(name, None)
            leases[name] = _Lease(client, now_s + GRANTED_S, old.end_for(client) if old else 0.0)

    def note(self, left: DirectoryLeft) -> None:
        """Note the effect of a command."""
        changes, now_s = self._changes, self._now_s()
        while changes and next(iter(changes.values()))[0] <= now_s:
            changes.popitem(last=False)
        _, names = changes.setdefault((left.session, left.seq), (now_s + GRANTED_S, set()))
        names.update(left.names)

    def prepare_answer(self, command: Command, client: object) -> float:
        """Grant the leases that an applied command implies. Return the seconds until its answer.

        Most answers need not wait.
        """
        key = command.session, command.seq
        for effect in self._machine.effects:  # results may come before effects
            if type(effect) is DirectoryLeft and (effect.session, effect.seq) == key:
                self.note(effect)
        if key not in self._changes:
            return 0.0
        latest_s, names = self._changes[key]
        keys = (*names, *((view, inode, _ALL) for view, inode, _ in names))
        leases = [self._leases[one] for one in keys if one in self._leases]
        end_s = max([self._blind_until_s, *(lease.end_for(client) for lease in leases)])
        if command.own or any(lease.holder is client for lease in leases):
            self.grant(names, client)  # its kernel gives the new name the old one's lifetime
        if command.own:  # these delegations end without a recall
            self.grant([(*place, _ALL) for place in command.own.returned], client)
        return max(0.0, min(latest_s, end_s) - self._now_s())
