"""The kernel's ids of inodes, and the names under which it knows them.

The kernel refers to an inode by a node id until it forgets it. Two views can have the same inode
number, so ids come from a table. The table also remembers when each name was last given to the
kernel, because the kernel may use a name without asking for as long as its entry is valid.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

from msgspec import Struct

from nokv.client.inner import Components, st_ino
from nokv.errors import CrossesView
from nokv.types.limits import DEPTH_MAX, PATH_BYTES_MAX
from nokv.types.shards import SHARD_BITS
from nokv.types.values import At, Attr, FileType
from nokv_fuse.values import ROOT_NODE, TREE_BITS, Ctimes, Holes

Name = tuple[int, bytes]
"""The node id of a directory, and a name in it."""

Touch = Callable[[object], None]
"""Notes that an object has changed, so that the ledger records it before the next reply."""

UNRECORDED: Final[Touch] = deque[object](maxlen=0).append

VOLUME: Final = At()
"""The root of the whole namespace."""

NOWHERE: Final = (1 << SHARD_BITS) - 1
"""The view of files that only this mount knows, because they had no name yet.

It is the last number of shard 0, which answers Stale for it, as for other files without a name. A
larger one would wait for a shard that does not exist.
"""

DIRECTORY: Final = int(FileType.DIRECTORY)
"""A plain number, because comparing with an IntEnum is slow."""

KNOWN_MAX: Final = 80_000
"""Inodes after which the mount makes the kernel forget the oldest ones, because each needs 600
bytes. The kernel itself keeps them until the whole machine lacks memory. From 87,382 entries on,
a dictionary whose keys keep changing needs twice the memory."""

BATCH: Final = 5000
"""It does so after this many new inodes, for twice as many old ones. The kernel distrusts the
attributes in a listing that was in flight meanwhile, so this should be rare."""


NEVER_NS: Final = -(1 << 62)
"""Before the start of every monotonic clock."""


class Node(Struct, eq=False, gc=False):
    """An inode that the kernel knows.

    There may be millions, so they are no work for the garbage collector.
    """

    id: int
    view: int
    inode: int
    lookups: int = 0
    """Entries given to the kernel and not forgotten yet."""
    name: Name | None = None
    """The name last given to the kernel."""
    named_ns: int = 0
    """When the kernel got that name."""
    links: dict[Name, int] | None = None
    """The other names of a file, with the same time of each."""
    former: Name | None = None
    """A name that it has lost while it may have had others that the kernel does not know."""
    is_directory: bool = False
    is_top: bool = False
    """Whether paths begin here: the root of the mount, and a directory that covers another one."""
    is_retired: bool = False
    """Whether it is a file's former contents. The current ones get another node."""
    ino: int = 0
    """Its st_ino if a retired node had the usual one; else 0. `tail -F` waits for another."""
    is_searched: bool = False
    """Whether the kernel has looked up a name in the directory since it was last opened."""
    is_displaced: bool = False
    """Whether its name is known to lead elsewhere. The paths to check below it begin here."""
    has_moved: bool = False
    """Whether a running system call may have found it by a wrong name. See `Moves`."""
    gid: int = 0
    acl_groups: tuple[int, ...] = ()
    """The groups in its ACL, as the kernel last got it."""
    children: int = 0
    """The entries of a directory when the kernel last got its name."""
    page_starts: list[tuple[int, bytes]] | None = None
    """The position of each page of a directory in a snapshot, and the name before it. So a listing
    continues without a handle, also if its pages have left the memory."""
    may_be_removed: bool = False
    """Whether this mount has begun a command that removes a name of the file."""
    unbound: Name | None = None
    """The name that it lost last. A running system call may have found it by that name."""
    target: bytes | None = None
    """That of a symbolic link which a repeated call has looked up. Its name then gets no lifetime,
    so each READLINK follows a LOOKUP, and can succeed even if the link is replaced again."""

    # Only `Cache` writes the following fields.

    changes: int = 0
    """Increases when a command that changes the inode is sent, and when it has ended."""
    kept: tuple[Attr, int] | None = None
    """The attributes of a directory or an open file, and until when the kernel may use them
    (monotonic). Those of a file may be newer by now: see `File.contents`."""
    last: Attr | None = None
    """The attributes of a directory that the cluster sent last, however old they are."""
    ctimes: Ctimes = None
    """Those of `Contents`, while the file is not open."""
    holes: Holes = (0, 0)
    """As the cluster last counted them. The results of commands lack them."""
    acls: int = 0
    """`Attr.acls` at `read_ns`."""
    read_ns: int = NEVER_NS
    """When the cluster last sent the attributes."""
    version: int = 0
    """The newest version that is known."""
    given: int = 0
    """The version of the attributes that the kernel was last given."""
    given_ns: int = 0
    no_capability_ns: int = NEVER_NS
    """When the file had no capabilities."""
    mixed_until_ns: int = 0
    """Until then the kernel may have an older version from a concurrent reply."""
    unopened: int = 0
    """Lookups of a file since it was last opened, if they followed each other closely."""
    looked_up_ns: int = 0
    """The time of the last lookup."""
    cached: int = 0
    """The generation of the pages that the kernel may have; 0: unknown."""
    caching: int | None = None
    """The value of `cached` after the kernel has dropped its pages for the last OPEN. None before
    the first OPEN, when it has no pages."""

    @property
    def names(self) -> dict[Name, int]:
        """All names that the kernel may know, with the time when it was last given each."""
        return {**(self.links or {}), **({self.name: self.named_ns} if self.name else {})}

    @property
    def newest(self) -> Attr | None:
        """The last known attributes of a directory, with the changes of this mount."""
        return self.kept[0] if self.kept is not None else self.last

    def bind(self, name: Name, now_ns: int) -> None:
        """Note that the kernel is given a name."""
        if self.name is not None and self.name != name:
            self.links = self.links or {}
            self.links[self.name] = self.named_ns
            self.links.pop(name, None)
        self.name, self.named_ns, self.is_displaced = name, now_ns, False

    def unbind(self, name: Name) -> None:
        """Forget a name."""
        self.unbound = name
        if name != self.name:
            if self.links is not None:
                self.links.pop(name, None)
            return
        self.name, self.named_ns = self.links.popitem() if self.links else (None, 0)

    @property
    def at(self) -> At:
        """The address by number."""
        return At(self.view, self.inode)

    def is_of(self, attr: Attr) -> bool:
        """Return whether the attributes are those of this inode."""
        return (attr.view, attr.inode) == (self.view, self.inode)

    def is_current(self, attr: Attr) -> bool:
        """Return whether the attributes are those of this inode, and no newer ones are known."""
        return self.is_of(attr) and attr.version >= self.version

    def is_named(self, end: bytes) -> bool:
        """Return whether a name of the file ends like this. sqlite has two such files."""
        if self.links:
            return any(name.endswith(end) for _, name in self.names)
        return self.name is not None and self.name[1].endswith(end)


class Nodes:
    """The table of node ids. It reads no clock: callers pass the time.

    Args:
        top: the directory that is the root.
        tree: the number in the high bits of all ids.
        touch: also used by the open files and directories of these nodes.
    """

    def __init__(self, top: At = VOLUME, tree: int = 0, touch: Touch = UNRECORDED) -> None:
        self.touch: Final = touch
        self.on_forget: Callable[[Node], None] = lambda _: None
        """Receives each node that has left the table."""
        self.on_move: Callable[[Node], None] = lambda _: None
        """Receives a directory that a reply shows under another name, or replaced by another."""
        self.root: Final = Node(tree << TREE_BITS | ROOT_NODE, top.view, top.inode)
        self.root.is_directory = self.root.is_top = True
        self._nodes: dict[int, Node] = {self.root.id: self.root}
        self._inodes: dict[int, Node] = {}
        """By `_key`."""
        self._retired: dict[int, Node] = {}
        """The retired nodes that have the usual st_ino of their file, by `_key`."""
        self._named: dict[Name, Node] = {}
        self._next = self.root.id + 1
        self._checked = 0
        """`_next` at the last `surplus`."""

    def __len__(self) -> int:
        """Return the number of inodes in the table."""
        return len(self._nodes)

    def __iter__(self) -> Iterator[Node]:
        """Return all nodes."""
        return iter(self._nodes.values())

    def get(self, number: int) -> Node:
        """Return a node that the kernel has not forgotten.

        Raises:
            CrossesView: it belongs to another table.
        """
        if number >> TREE_BITS != self.root.id >> TREE_BITS:
            message = "one of the two files is in a snapshot"
            raise CrossesView(message)
        return self._nodes[number]

    def known(self, number: int) -> Node | None:
        """Return a node, or None if the kernel has forgotten it."""
        return self._nodes.get(number)

    def named(self, parent: int, name: bytes) -> Node | None:
        """Return the node that the kernel was last given for a name."""
        return self._named.get((parent, name))

    def of(self, attr: Attr | At) -> Node | None:
        """Return the node of an inode, if the kernel knows it."""
        if attr.inode == self.root.inode and attr.view == self.root.view:
            return self.root
        return self._inodes.get(_key(attr.view, attr.inode))

    def is_outdated(self, attr: Attr) -> bool:
        """Return whether newer attributes of an inode are known."""
        node = self._inodes.get(_key(attr.view, attr.inode))
        return node is not None and attr.version < node.version

    def give(self, attr: Attr, parent: int, name: bytes, now_ns: int) -> Node:
        """Return the node of an inode that is about to be given to the kernel under a name."""
        node, place = self.add(attr), (parent, name)
        if node.name == place:
            node.named_ns, node.is_displaced = now_ns, False
        else:
            self._bind(place, node, now_ns)
        return node

    def add(self, attr: Attr) -> Node:
        """Return the node of an inode that is about to be given to the kernel."""
        key = _key(attr.view, attr.inode)
        node = self._inodes.get(key)
        if node is None:
            number = self._next
            self._next = number + 1
            node = self._inodes[key] = self._nodes[number] = Node(number, attr.view, attr.inode)
            if key in self._retired:  # no snapshot has such a number
                node.ino = st_ino(attr.view, attr.inode, 1 << 63 | attr.version)
        node.lookups += 1
        node.gid, node.children = attr.gid, attr.children
        node.is_directory = attr.mode >> 12 == DIRECTORY
        self.touch(node)
        return node

    @property
    def last(self) -> int:
        """The highest id that was ever given out."""
        return self._next - 1

    def restore(self, nodes: Iterable[Node], last: int) -> None:
        """Fill a new table with the nodes of an earlier process, except for the root."""
        self._next = max(self._next, last + 1)
        for node in nodes:
            assert self.root.id < node.id <= last
            self._nodes[node.id] = node
            if not node.is_retired:
                self._inodes[_key(node.view, node.inode)] = node
            elif not node.ino:
                self._retired[_key(node.view, node.inode)] = node
            for name in node.names:
                self._named[name] = node

    def surplus(self) -> list[Node]:
        """Return inodes that the kernel should forget now, because it knows too many."""
        if len(self._nodes) <= KNOWN_MAX or self._next < self._checked + BATCH:
            return []
        self._checked = self._next
        oldest = list(islice(self._nodes.values(), 2 * BATCH))
        for node in oldest:  # the kernel may still need some: then others are next
            self._nodes[node.id] = self._nodes.pop(node.id)
        return [node for node in oldest if not node.is_top]

    def settle(self, node: Node, attr: Attr) -> None:
        """Record the inode that a file of O_TMPFILE got with its first name."""
        del self._inodes[_key(node.view, node.inode)]
        node.view, node.inode = attr.view, attr.inode
        self._inodes[_key(node.view, node.inode)] = node
        self.touch(node)

    def retire(self, node: Node) -> None:
        """Give an inode another node from now on, so that the kernel keeps their pages apart."""
        node.is_retired, key = True, _key(node.view, node.inode)
        if self._inodes.get(key) is node:
            del self._inodes[key]
        if node.id in self._nodes and not node.ino:
            self._retired[key] = node
        elif self._retired.get(key) is node:
            del self._retired[key]
        self.touch(node)

    def revive(self, node: Node) -> None:
        """Let a retired node show the current file again, because a bind mount holds on to it."""
        node.is_retired = False
        self._inodes.setdefault(_key(node.view, node.inode), node)
        self.touch(node)

    def forget(self, number: int, count: int) -> None:
        """Subtract from the lookup count of a node. The kernel never uses it again after 0."""
        node = self._nodes.get(number)
        if node is None or node is self.root:
            return
        node.lookups -= count
        self.touch(node)
        if node.lookups <= 0:
            for name in list(node.names):
                self.drop(*name)
            del self._nodes[number]
            self.retire(node)
            self.on_forget(node)

    def drop(self, parent: int, name: bytes) -> None:
        """Forget a name, because it was removed or leads elsewhere."""
        node = self._named.pop((parent, name), None)
        if node is not None:
            node.unbind((parent, name))
            self.touch(node)

    def lose(self, node: Node, name: Name) -> None:
        """Forget a name that another machine has taken from a node."""
        if node.is_directory:
            self.on_move(node)
        self.drop(*name)
        node.former = name

    def move(self, old: Name, new: Name, *, exchange: bool, now_ns: int) -> None:
        """Follow a rename."""
        one, other = self.named(*old), self.named(*new)
        self.drop(*old)
        self.drop(*new)
        if one is not None:
            self._bind(new, one, now_ns)
        if exchange and other is not None:
            self._bind(old, other, now_ns)

    def paths(self, node: Node, since_ns: int) -> list[At]:
        """Return the whole paths of the names given out since then; none for a top."""
        found = []
        for name, given_ns in ({} if node.is_top else node.names).items():
            if given_ns >= since_ns and (at := self._address(name)) is not None:
                found.append(at)
        return found

    def path(self, node: Node) -> At | None:
        """Return the whole path of a node's last name; None for a top or a displaced node."""
        return None if node.is_top or node.is_displaced else self._address(node.name)

    def in_parent(self, node: Node) -> At:
        """Return a node's last name in its directory, or else its inode."""
        if node.name is None or (parent := self.known(node.name[0])) is None:
            return node.at
        return At(parent.view, parent.inode, (node.name[1],))

    def _address(self, name: Name | None) -> At | None:
        place = self.place(name, is_checked=True)
        return None if place is None else At(place[0].view, place[0].inode, place[1], follow=False)

    def directories(self, node: Node) -> list[Node]:
        """Return the directories above a node, nearest first; a directory itself comes first."""
        found = [node] if node.is_directory else []
        above = node.name
        while above is not None and above[0] in self._nodes and len(found) <= DEPTH_MAX:
            found.append(self._nodes[above[0]])
            above = found[-1].name
        return found

    def places(self, node: Node) -> list[tuple[Node, Node, bytes]]:
        """Return (inode, directory, name) from a node up to a top, also by former names."""
        found: list[tuple[Node, Node, bytes]] = []
        while not node.is_top and len(found) <= DEPTH_MAX:
            name = node.name or node.former
            if name is None or name[0] not in self._nodes:
                break
            found.append((node, self._nodes[name[0]], name[1]))
            node = self._nodes[name[0]]
        return found

    def _bind(self, name: Name, node: Node, now_ns: int) -> None:
        before = self._named.get(name)
        self.touch(node)
        if before is None and node.name is None:
            self._named[name] = node
            node.bind(name, now_ns)
            return
        if before is not node:
            if before is not None:
                self.lose(before, name)
            self._named[name] = node
        if node.is_directory and node.name is not None and node.name != name:
            self.on_move(node)
            self.drop(*node.name)
        node.bind(name, now_ns)

    def place(
        self, name: Name | None, *, is_checked: bool = False
    ) -> tuple[Node, Components] | None:
        """Return a name's path, and its top. With `is_checked`, a displaced node is a top.

        Return None without a name, and if it has no path or one that is too long to check.
        """
        if name is None:
            return None
        parts = [name[1]]
        above = self._nodes.get(name[0])
        while above is not None and not (above.is_top or (is_checked and above.is_displaced)):
            if above.name is None or len(parts) > DEPTH_MAX:
                return None
            directory, part = above.name
            above = self._nodes.get(directory)
            parts.append(part)
        if above is None or sum(map(len, parts)) + len(parts) > PATH_BYTES_MAX:
            return None
        return above, tuple(parts[::-1])


def _key(view: int, inode: int) -> int:
    """Return one number for both. In the live view, it is the inode's own."""
    return view << 64 | inode if view else inode
