"""Directories whose contents another shard keeps: commands and reads.

Shard 0 has the *entry* of such a placed directory: a view that leads to another shard. Its number
names the *tree* there, a directory in that shard's root, which holds the contents
(docs/reference/rules.md: Shards).
"""

from __future__ import annotations

from typing import ClassVar, Final

from nokv.types.values import ROOT_INODE, ROOT_VIEW, At, Lenient, Strict

SHARD_BITS: Final = 45
"""A shard counts inodes, views and versions from its own number, shifted by this, so that no two
shards have the same ones."""

SHARDS_MAX: Final = 255
"""So numbers of inodes and versions stay exact in JSON."""

MEMBERS_MAX: Final = 7
"""Maximum number of voters of a group, and of the members that begin a shard."""

HOSTS_MAX: Final = 9
"""Maximum number of nodes with a part of a shard, also while it moves."""

NODE_MAX: Final = 65_535
"""Highest number of a node."""

JOIN_STEP: Final = 100_000
"""A node that joins a shard gets its number there: a new multiple of this, and its own number."""

PLACED_MAX: Final = 1024
"""Maximum number of placed directories in a volume."""

REMEMBER_S: Final = 1.0
"""How long clients remember the way to a placed directory, counted from before they asked."""


class ShardMember(Strict, frozen=True):
    """A node with a part of a shard, and its addresses."""

    node: int
    """Its number in the shard's group (`node_of`)."""
    peer: str
    rpc: str


class AddShard(Strict, frozen=True, tag=77):
    """Shard 0: allow entries that lead to a shard, which its members then begin. Result: Done."""

    SINCE: ClassVar[int] = 5

    shard: int
    """Above all shards that the volume ever had."""
    members: tuple[ShardMember, ...]


class RemoveShard(Strict, frozen=True, tag=78):
    """Shard 0: refuse new entries that lead to a shard, for ever. Result: Done.

    No entry may lead there (NotEmpty).
    """

    SINCE: ClassVar[int] = 5

    shard: int


class JoinShard(Strict, frozen=True, tag=84):
    """Shard 0: let a node begin a part of a shard. The shard's group then adds it. Result: Done.

    Does nothing if the node has one.
    """

    SINCE: ClassVar[int] = 6

    shard: int
    member: ShardMember


class LeaveShard(Strict, frozen=True, tag=85):
    """Shard 0: let a node delete its part of a shard, whose group has removed it. Result: Done.

    Does nothing if the node has none.
    """

    SINCE: ClassVar[int] = 6

    shard: int
    node: int


class EndShard(Strict, frozen=True, tag=83):
    """Shard 0: let the nodes delete a removed shard, which has nothing left. Result: Done."""

    SINCE: ClassVar[int] = 5

    shard: int


class Place(Strict, frozen=True, tag=79):
    """Shard 0: create the entry of an empty directory on another shard. Result: ViewMade.

    `MakeTree` follows with the number of the new view.
    """

    SINCE: ClassVar[int] = 5

    parent: At
    name: bytes
    mode: int
    """Permission bits."""
    shard: int


class Displace(Strict, frozen=True, tag=80):
    """Shard 0: remove the entry of a tree that has ended, whatever its name is now. Result: Done.

    Does nothing if the entry is gone.
    """

    SINCE: ClassVar[int] = 5

    number: int


class MakeTree(Strict, frozen=True, tag=81):
    """Another shard: make the tree of an entry. Result: Done.

    Does nothing if the tree is there. Once a later one was made, it is too late (NotFound).
    """

    SINCE: ClassVar[int] = 5

    number: int
    mode: int
    """Permission bits."""
    uid: int
    gid: int


class EndTree(Strict, frozen=True, tag=82):
    """Another shard: remove the tree of an entry if it is empty (NotEmpty). Result: Done.

    Does nothing if the tree is gone.
    """

    SINCE: ClassVar[int] = 5

    number: int


class Route(Strict, frozen=True, tag=62):
    """Return where an address leaves this shard. Reply: Routed.

    Raises NotReady for a tree that is not made yet.
    """

    at: At


class ListPlaced(Strict, frozen=True, tag=63):
    """Return the shards and all entries that lead to them. Reply: PlacedReply."""


class Routed(Lenient, frozen=True, tag=38):
    """Where an address continues."""

    shard: int
    """The shard that was asked, if the address does not leave it."""
    at: At
    """Where the first `used` components of the path lead, as an address of that shard."""
    used: int = 0
    lasting: bool = False
    """Whether the client may remember it. It may not if a link or `..` was on the way, because only
    changes of the directories above a placed one are answered later (`REMEMBER_S`)."""


class Placed(Lenient, frozen=True):
    """An entry that leads to another shard."""

    number: int
    shard: int
    path: bytes
    """Empty if the caller may not search a directory above."""
    mode: int
    uid: int
    gid: int


class ListedShard(Lenient, frozen=True):
    """A shard other than 0, and the nodes that have a part of it."""

    number: int
    members: tuple[ShardMember, ...]
    ending: bool = False
    """Whether it was removed, and waits until its trash, snapshots and objects are gone."""


class PlacedReply(Lenient, frozen=True, tag=39):
    """The shards, and what is on them."""

    shards: tuple[ListedShard, ...]
    placed: tuple[Placed, ...]
    newest: int
    """The highest number that any shard ever had."""


def node_of(member: int) -> int:
    """Return the node behind a member of a shard's group.

    A group never uses a number again, so a node gets a new one each time it joins.
    """
    return member % JOIN_STEP


def shard_of(*numbers: int) -> int:
    """Return the shard that gave these inodes, views or versions."""
    return max(numbers) >> SHARD_BITS


def tree_at(number: int, path: tuple[bytes, ...] = (), *, follow: bool = True) -> At:
    """Return the address of a path in a tree, on the shard that has it."""
    return At(ROOT_VIEW, ROOT_INODE, (b"%d" % number, *path), follow)


def entry_at(number: int, path: tuple[bytes, ...], *, follow: bool = True) -> At:
    """Return the address in shard 0 of a path that begins with `..` in a placed directory."""
    return At(number, ROOT_INODE, path, follow)
