"""Damages the state of one replica after the other, and checks that it harms no other.

It also does the owner's part: it scans, remembers conditions, and ends a tie as an operator would.
"""

from random import Random
from typing import TYPE_CHECKING

from tests.simulation.checker import require
from tests.simulation.machine import ListStorage
from tests.simulation.node import Node
from tests.simulation.ports import MS_NS, SECOND_NS

from nokv_replication import Condition, Tie

if TYPE_CHECKING:
    from tests.simulation.cluster import Simulation

KINDS = ("changed item", "wrong result", "wrong record", "lost state")
SHARE = 0.4
"""Of the runs that have damage."""
LOOK_NS = 200 * MS_NS
TIE_NS = 10 * SECOND_NS
"""How long the operator waits for a tie to end, once nothing else is broken."""


class Damage:
    """The damage of one run. It has random numbers of its own."""

    def __init__(self, simulation: Simulation, rng: Random, share: float) -> None:
        self._simulation = simulation
        self._rng = rng
        self._is_on = rng.random() < share
        self._scan_share = rng.choice((0.0, 0.05, 0.5))
        self.has_spread = False
        """A wrong state was sent while nobody could judge it, so the promise has ended."""
        self._victim: Node | None = None
        self._tied_ns = 0

    def begin(self) -> None:
        if self._is_on:
            self._look()

    def _look(self) -> None:
        simulation, victim = self._simulation, self._victim
        simulation.at(simulation.now_ns + LOOK_NS, self._look)
        if victim is not None and not victim.dead and victim.storage.is_intact:
            simulation.atlas.damaged.discard(victim.node)
            simulation.stats["damage ended"] += 1
            self._victim = None
        if simulation.is_healing or self._rng.random() < self._scan_share:
            for node in simulation.nodes.values():
                if not node.storage.scan():
                    self.found(node)
        if simulation.is_healing:
            self._end_ties()
        elif self._victim is None and not self.has_spread and self._rng.random() < 0.2:
            self._strike()

    def _strike(self) -> None:
        simulation, kind = self._simulation, self._rng.choice(KINDS)
        nodes = simulation.leaders() if self._rng.random() < 0.5 else []
        node = self._rng.choice(nodes or list(simulation.nodes.values()))
        storage = node.storage
        assert isinstance(storage, ListStorage)
        if node.dead or node.stranger or not storage.count or not simulation.may_wipe(node):
            return
        self._victim = node
        simulation.atlas.damaged.add(node.node)
        simulation.stats[f"fault {kind}"] += 1
        simulation.note(node.node, kind)
        if kind == "changed item":
            storage.change(self._rng.randrange(storage.count))
        elif kind == "lost state":
            simulation.crash(node, power=False)
            storage.condition = Condition.DAMAGED | Condition.LOST
            simulation.checker.state_lost(node.node)
            simulation.restart_later(node)
        else:
            storage.next_apply = kind

    def _end_ties(self) -> None:
        simulation = self._simulation
        running = [one for one in simulation.nodes.values() if one.group]
        behind = [one for one in running if one.group._receiver.too_far_base is not None]
        tied = [one for one in running if one.group.tie != Tie.NONE and one not in behind]
        # The only other voter of the quorum needs entries that only the damaged state has.
        stuck = [one for one in simulation.leaders() if one.storage.condition and behind]
        self._tied_ns = self._tied_ns + LOOK_NS if tied or stuck else 0
        if self._tied_ns >= TIE_NS:
            self._tied_ns = 0
            self._trust(max(tied or stuck, key=lambda one: one.storage.is_intact))

    def _trust(self, node: Node) -> None:
        simulation = self._simulation
        simulation.stats["states that the operator trusted"] += 1
        if not node.storage.is_intact:
            self.has_spread = True
            simulation.crash(node, power=False)
            node.storage.accept()
            simulation.start(node)
        node.group.trust()
        for leader in simulation.leaders():
            leader.group.transfer(node.node, lambda _: None)

    # ------------------------------------------------------------------ the owner

    def found(self, node: Node) -> None:
        node.storage.condition |= Condition.DAMAGED
        if node.group is not None:
            node.group.set_condition(node.storage.condition)

    def outvoted(self, node: Node, reason: str, _is_ordered: bool) -> Condition:
        is_right = not node.storage.is_intact or self.has_spread
        require(is_right, f"node {node.node} is intact, and is quarantined: {reason}")
        node.storage.condition |= Condition.DAMAGED
        return node.storage.condition

    # ------------------------------------------------------------------ the promise

    def offers_image(self, node: Node, receiver: int) -> None:
        """A wrong state may leave a leader only if too few other voters can judge it."""
        group = node.group
        if not self._is_on or not group._images.sender._held.source.is_wrong:
            return
        judges = [
            peer
            for peer in group._peers.all.values()
            if peer.voter and peer.node != receiver and not peer.lacks_log
            if group._peers.answers(peer, group._now_ns)
        ]
        is_tied = group.tie == Tie.RECORDS
        is_excused = is_tied or 1 + len(judges) < group._configurations.quorum
        require(is_excused or self.has_spread, f"node {node.node} offers a wrong state")
        self.has_spread = True

    def serves(self, node: Node) -> None:
        """While an intact majority exists, a replica that is known as damaged serves nothing."""
        is_known = self._is_on and node.storage.condition
        require(not is_known or self.has_spread, f"node {node.node} serves from a damaged state")

    def is_healed(self, nodes: list[Node]) -> bool:
        if not self._is_on:
            return True
        if self.has_spread:
            return len({node.watched.digest() for node in nodes}) == 1
        return not any(node.storage.condition or node.storage.is_wrong for node in nodes)
