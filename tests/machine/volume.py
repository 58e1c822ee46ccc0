"""Two shards of one volume: directories are placed and removed between all other commands.

Who places or removes one may stop after each step, and requests arrive late and more than once. No
schedule may lose a directory or leave one without a name.
"""

from __future__ import annotations

from tests.machine.rules import NamespaceMachine

from nokv.errors import NotFound
from nokv.types.shards import Displace, EndTree, MakeTree, Place
from nokv.types.views import ViewMade
from nokv_model.core.tree import ROOT
from nokv_model.ops.place_on_shard import placed_in

PLACING = ("change_shards", "place", "displace")
"""Rules of a shard alone that care for no other."""


class Volume:
    """One example. Each shard is compared with its own model as well."""

    def __init__(self, machine: type[NamespaceMachine], seed: int) -> None:
        self.first, self.second = machine(2 * seed), machine(2 * seed + 1)
        self.requests: list[MakeTree] = []
        """For each entry ever made, how to make its tree."""
        self.made: list[int] = []
        """Trees that somebody was told are there."""
        self.ended: list[int] = []
        """Trees that somebody was told have ended."""

    @property
    def shards(self) -> tuple[NamespaceMachine, NamespaceMachine]:
        """Shard 0 and shard 1."""
        return self.first, self.second

    def run(self, steps: int) -> None:
        """Run the example."""
        draw = self.first.draw
        try:
            for number, shard in enumerate(self.shards):
                shard.start(number, without=PLACING)
            self.requests += [MakeTree(number, 0o777, 0, 0) for number in self.entries()]
            for _ in range(steps):
                if draw.chance(2):
                    draw.one((self.place, self.make, self.end, self.drop))()
                else:
                    draw.one(self.shards).step()
                lost = self.trees() - self.entries()
                assert not lost, f"trees that nothing names: {lost}"
            self.finish()
            for shard in self.shards:
                shard.finish()
        finally:
            for shard in self.shards:
                shard.world.close()

    def entries(self) -> set[int]:
        """Numbers of the placed directories, as shard 0 names them."""
        return {root.view for root in placed_in(self.first.world.model.state.forest)}

    def trees(self) -> set[int]:
        """Numbers of the placed directories that shard 1 has."""
        names = self.second.world.model.state.forest.inodes[ROOT].entries
        return {int(name) for name in names if name.isdigit()}

    def place(self) -> None:
        """Make an entry."""
        done = self.first.act(Place(*self.first.draw.place(), 0o777, 1)).value
        if isinstance(done, ViewMade):
            self.requests.append(MakeTree(done.view, 0o777, 0, 0))

    def make(self) -> None:
        """Make the tree of an entry, soon or late."""
        request = self.first.draw.one(self.requests)
        code = self.second.act(request).code
        (self.ended if code == NotFound.code else self.made).append(request.number)

    def end(self) -> None:
        """End a tree if it is empty."""
        if self.made:
            number = self.first.draw.one(self.made)
            if not self.second.act(EndTree(number)).code:
                self.ended.append(number)

    def drop(self) -> None:
        """Remove the entry of a tree that has ended."""
        if self.ended:
            self.first.act(Displace(self.first.draw.one(self.ended)))

    def finish(self) -> None:
        """Do what the worker does when clients left something half-done."""
        for request in self.requests:
            if request.number in self.entries() and self.second.act(request).code:
                self.first.act(Displace(request.number))
        assert self.trees() == self.entries()
