"""The cache of attributes and names, and the rules by which its entries expire.

| remembered | for | ends |
|---|---|---|
| attributes of directories and open files | GETATTR | after `valid_s`, or with a command about it |
| a page of a directory, for each caller | lookups in order | after PAGE_NS, or likewise |
| the file that a thread has looked up | its next OPEN | with `drop_found`, or a newer version |
| the names in new directories | lookups of absent names | after `absent_s`, or with a listing |

Replies and the mount's own commands go in; answers and lifetimes come out. These are step
functions: callers pass the monotonic time. No other module writes the cache fields of `Node`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from nokv.client.inner import OpenBody
from nokv.types.reads import UNCOUNTED, AttrReply, DirPage
from nokv.types.values import Attr
from nokv_fuse.metadata.nodes import NEVER_NS, Node
from nokv_fuse.values import ACL_BITS, CAPABILITY, FOREVER_S, Ctimes, Holes, Who

SLACK_NS: Final = 1_000_000_000
"""A name may be used this much later than the kernel got it, beside the time that it is valid."""

THREADS_MAX: Final = 1024
"""Threads whose last lookups, or last ESTALE, are remembered."""

LOOKUPS_MAX: Final = 2
"""Lookups of a file after which no open is expected. Programs often ask for the attributes of a
file right before they open it."""

SCAN: Final = 8
"""The same for all files that a thread looks up."""

IN_ORDER: Final = 4
"""Names in order after which a page is read."""

PAGE_NS: Final = 50_000_000
"""How long such a page answers lookups."""

NAMES_MAX: Final = 100_000
"""New directories and names in them that are remembered. One more, and all are forgotten."""


class NodeState(NamedTuple):
    """The state of an inode when a request was sent, to detect a concurrent change."""

    node: Node
    changes: int
    kept: tuple[Attr, int] | None
    sent_ns: int


class Found(Struct, frozen=True):
    """The result of a lookup."""

    attr: Attr
    hole_bytes: int = 0
    body: OpenBody | None = None
    """The contents of a file, if they were read with the attributes."""
    access: int | None = None
    """Which of R_OK, W_OK and X_OK the caller has; None: unknown."""
    is_reserved: bool = False
    """Whether the lookup has opened the file, which took over the body."""
    is_leased: bool = False
    """As in `AttrReply`."""
    target: bytes | None = None
    """That of a symbolic link, if the call is repeated."""


class Scan(Struct):
    """The lookups of one caller since it last opened a file.

    find(1) and git have a list of names, and ask for the attributes of one after the other.
    """

    files: int = 0
    place: tuple[Node, int] | None = None
    """The directory of the last lookup, and its `Node.changes`. A program that changes names
    between its lookups needs no others."""
    name: bytes = b""
    run: int = 0
    """Names that were looked up in order, since the last page was read."""
    is_ordered: bool = False
    """Whether it has ever looked up enough names in order for a page."""
    page: dict[bytes, AttrReply] = {}
    read_ns: int = 0
    commands: int = 0
    """`Requests.commands` when the page was read."""


class Cache:
    """The metadata cache of one tree.

    Args:
        valid_s: how long the kernel and the mount may use names and attributes.
        absent_s: how long a name may count as absent after another machine has made it.
    """

    def __init__(self, valid_s: float, absent_s: float = 0.0) -> None:
        self.valid_s: Final = valid_s
        self.used_ns: Final = int(valid_s * 1e9) + SLACK_NS
        """How long after it got a name the kernel may still use it."""
        self._valid_ns = int(valid_s * 1e9)
        self._absent_ns = int(absent_s * 1e9)
        self._scans: dict[Who, Scan] = {}
        self._found: dict[int, tuple[Who, Found]] = {}
        """By thread."""
        self._new: dict[int, tuple[int, set[bytes]]] = {}
        """New directories: until when each counts, and the names that were tried in it."""
        self._new_count = 0

    # ------------------------------------------------------------ attributes

    def attributes(self, node: Node, now_ns: int) -> tuple[Attr, float] | None:
        """Return the attributes of an inode if they are still valid, and for how many seconds."""
        if node.kept is None or node.kept[1] <= now_ns:
            return None
        return node.kept[0], (node.kept[1] - now_ns) / 1e9

    def ask(self, node: Node, now_ns: int) -> NodeState:
        """Return the state of an inode before a request, for `keep`."""
        return NodeState(node, node.changes, node.kept, now_ns)

    def keep(self, asked: NodeState, attr: Attr, *, is_result: bool = False) -> None:
        """Keep the attributes of a reply, unless a command crossed it.

        `is_result`: the request was itself a command in `changing`.
        """
        if asked.node.changes == asked.changes + (2 if is_result else 0):
            asked.node.kept = attr, asked.sent_ns + self._valid_ns

    def keep_last(self, directory: Node, attr: Attr) -> None:
        """Note attributes that the kernel does not get now."""
        directory.last = directory.last or attr

    def drop(self, node: Node) -> None:
        """Forget the attributes of an inode."""
        node.kept = None

    def outdated(self, node: Node) -> None:
        """Invalidate the attributes of a changed inode, including replies that are in flight."""
        node.changes += 1
        if node.kept is not None and node.kept[0].nlink:  # a removed directory has no others
            node.kept = None

    def refresh(self, nodes: Iterable[Node], now_ns: int) -> list[Node]:
        """Forget all attributes. Return the inodes whose attributes the kernel may still use."""
        since_ns = now_ns - 2 * self._valid_ns
        given = [node for node in nodes if node.given_ns > since_ns or node.kept]
        for node in given:
            if node.kept is not None and node.kept[0].nlink:  # a removed directory has no others
                node.kept = None
        return given

    def give(self, node: Node, attr: Attr, hole_bytes: int | None, now_ns: int) -> None:
        """Note attributes that the cluster has just sent, and that the kernel gets now."""
        version = attr.version
        if version >= node.version:
            node.version, node.gid, node.acls, node.read_ns = version, attr.gid, attr.acls, now_ns
            if node.is_directory:
                node.last = attr
        if node.given != version:
            if node.given and now_ns - node.given_ns < self._valid_ns:
                node.mixed_until_ns = now_ns + self._valid_ns
            node.given = version
        node.given_ns = now_ns
        if hole_bytes is not None:
            node.holes = attr.generation, hole_bytes

    def is_behind(
        self, directories: Sequence[Node], ctime_ns: int, age_ns: int, now_ns: int
    ) -> bool:
        """Return whether attributes of directories may be from before a change in the first one.

        The age of the change depends on two clocks, so the first one's own ctime counts too.
        """
        first = directories[0]
        is_unknown = first.newest is not None and first.newest.ctime_ns < ctime_ns
        if is_unknown and now_ns - first.given_ns < self._valid_ns:
            return True
        return any(age_ns < now_ns - one.read_ns < self._valid_ns for one in directories[1:])

    def committed(self, node: Node, version: int) -> None:
        """Note the version that a batch has given to attributes which the kernel has already."""
        node.version = max(node.version, version)

    def kernel_has(self, node: Node, attr: Attr, now_ns: int) -> bool:
        """Return whether the kernel certainly has this version of the attributes."""
        return attr.version == node.given and now_ns >= node.mixed_until_ns

    def locked(self, asked: NodeState, attr: Attr, directories: Sequence[Node]) -> None:
        """Keep what was read after a lock, and distrust what was read ahead above the file."""
        asked.node.acls = attr.acls
        self.keep(asked, attr)
        for directory in directories:
            directory.changes += 1

    # ------------------------------------------------------------ the mount's own commands

    @contextmanager
    def changing(self, *nodes: Node) -> Iterator[None]:
        """Enclose a command that changes these inodes."""
        for node in nodes:
            node.changes += 1
        try:
            yield
        finally:
            for node in nodes:
                node.changes += 1
                node.kept = None

    def names_changed(self, asked: NodeState, time_ns: int, links: int) -> None:
        """Calculate a directory's attributes after a command, if nothing else has changed it."""
        if asked.kept is not None and asked.node.changes == asked.changes + 2:
            attr, until_ns = asked.kept
            attr = replace(attr, nlink=attr.nlink + links, mtime_ns=time_ns, ctime_ns=time_ns)
            asked.node.kept = attr, until_ns

    def made(self, node: Node, attr: Attr, since_ns: int) -> None:
        """Keep the attributes of a new inode, which has no extended ones."""
        node.kept = attr, since_ns + self._valid_ns
        if not node.is_directory:
            node.no_capability_ns = since_ns

    def removed(self, node: Node, attr: Attr, now_ns: int) -> None:
        """Keep the attributes of a removed directory for the programs that work in it."""
        node.kept = replace(attr, nlink=0), now_ns + int(FOREVER_S * 1e9)

    # ------------------------------------------------------------ extended attributes

    def lacks(self, node: Node, name: bytes, now_ns: int) -> bool:
        """Return whether an inode is known to lack an extended attribute.

        The kernel asks for the ACLs of every inode. Most have none, as their attributes
        have just shown. It also asks for the capabilities of each file that a program writes.
        """
        since_ns = now_ns - self._valid_ns
        if name in ACL_BITS:
            return node.read_ns > since_ns and not node.acls & ACL_BITS[name]
        return name == CAPABILITY and node.no_capability_ns > since_ns

    def lacked(self, node: Node, name: bytes, sent_ns: int) -> None:
        """Note that the cluster did not find an extended attribute."""
        if name == CAPABILITY:
            node.no_capability_ns = sent_ns

    def xattrs_changed(self, node: Node, version: int) -> None:
        """Note a command that has changed extended attributes."""
        node.version, node.read_ns, node.no_capability_ns = version, NEVER_NS, NEVER_NS

    # ------------------------------------------------------------ the kernel's pages

    def keeps_pages(self, node: Node, generation: int, *, is_written: bool) -> bool:
        """Note an OPEN, and return whether the kernel's pages of the file are still right.

        It has no pages at the first OPEN. If it dropped them all the same, it would also drop those
        that other programs read meanwhile.
        """
        is_cached = node.cached == generation != 0 and not is_written
        has_no_others = is_cached or node.caching is None
        node.caching = 0 if is_written else generation
        node.cached = node.caching if has_no_others else 0
        return has_no_others and not is_written

    def used(self, node: Node, generation: int) -> None:
        """Note a request with a handle: the kernel drops older pages before it uses one."""
        if node.caching == generation:
            node.cached = generation

    def closed(self, node: Node, version: int, ctimes: Ctimes, holes: Holes) -> None:
        """Copy the state of a file to its node after its last handle was closed."""
        node.version = max(node.version, version)
        node.kept, node.ctimes, node.holes = None, ctimes, holes

    # ------------------------------------------------------------ the file for the next OPEN

    def expects_open(self, who: Who, node: Node | None, now_ns: int) -> bool:
        """Return whether a caller probably opens the file that it looks up."""
        if node is not None and now_ns - node.looked_up_ns > self.used_ns:
            node.unopened = 0
        is_watched = node is not None and node.unopened >= LOOKUPS_MAX
        return not is_watched and (who not in self._scans or self._scans[who].files < SCAN)

    def looked_up(self, who: Who, node: Node, now_ns: int) -> None:
        """Count the lookup of a file."""
        node.looked_up_ns = now_ns
        node.unopened += 1
        self.scan(who).files += 1

    def keep_found(self, who: Who, found: Found) -> None:
        """Keep a file for the next OPEN of a thread, which has no other."""
        assert who.pid not in self._found
        self._found[who.pid] = who, found

    def take_found(self, who: Who, node: Node) -> Found | None:
        """Note an OPEN, and return what its lookup found, unless this mount has published since."""
        node.unopened = 0
        self._scans.pop(who, None)
        return None if self.found(who, node) is None else self.drop_found(who.pid)

    def found(self, who: Who, node: Node) -> Found | None:
        """Return what `take_found` would."""
        finder, found = self._found.get(who.pid, (None, None))
        if found is None or finder != who or not node.is_current(found.attr):
            return None
        return found

    def drop_found(self, thread: int) -> Found:
        """Forget the file that a thread has looked up, and return it."""
        return self._found.pop(thread)[1]

    # ------------------------------------------------------------ lookups in order

    def is_scanning(self, who: Who) -> bool:
        """Return whether a caller has looked up a file since it last opened one."""
        return who in self._scans

    def scan(self, who: Who) -> Scan:
        """Return the lookups of a caller."""
        if who not in self._scans:
            remember(self._scans, who, Scan())
        return self._scans[who]

    def advance(
        self, scan: Scan, directory: Node, name: bytes, now_ns: int, in_order: int = IN_ORDER
    ) -> int:
        """Note a lookup. Return how many entries to read from its name on, for `keep_page`."""
        place = directory, directory.changes
        if place == scan.place and name == scan.name:  # ls(1) makes several calls for each name
            if now_ns - scan.read_ns >= PAGE_NS:
                scan.page.pop(name, None)
            return 0
        if place != scan.place or name < scan.name:
            scan.run, scan.page = 0, {}
        scan.place, scan.name = place, name
        scan.run += 1
        is_known = name in scan.page and now_ns - scan.read_ns < PAGE_NS
        if is_known or (not scan.page and scan.run < in_order):
            return 0
        wanted, scan.run, scan.page, scan.is_ordered = 2 * scan.run, 0, {}, True
        return wanted

    def keep_page(self, scan: Scan, asked: NodeState, page: DirPage, commands: int) -> None:
        """Keep a page that was requested when `Requests.commands` was `commands`."""
        if asked.node.is_of(page.directory) and asked.node.changes == asked.changes:
            scan.read_ns, scan.commands = asked.sent_ns, commands
            scan.page = {
                one.name: AttrReply(one.attr, hole_bytes=one.hole_bytes)
                for one in page.entries
                if one.attr is not None and one.hole_bytes != UNCOUNTED
            }

    def opened(self, who: Who, asked: NodeState, page: DirPage, commands: int) -> None:
        """Keep the first page of a directory for a caller that comes from the scan of another."""
        scan = self._scans.get(who)
        if scan and scan.is_ordered and scan.place and scan.place[0] is not asked.node:
            scan.place, scan.name, scan.run, scan.page = (asked.node, asked.changes), b"", 0, {}
            self.keep_page(scan, asked, page, commands)

    def is_on_page(self, who: Who, directory: Node, name: bytes, now_ns: int) -> bool:
        """Return whether `advance` would keep the caller's page, and that has the name."""
        scan = self._scans.get(who)
        if scan is None or scan.place != (directory, directory.changes):
            return False
        return name >= scan.name and name in scan.page and now_ns - scan.read_ns < PAGE_NS

    def unlinked(self, who: Who, directory: Node, name: bytes) -> None:
        """Let a caller's scan continue after it has removed a name, as that of `rm -r` does."""
        scan = self._scans.get(who)
        if scan is not None and scan.place == (directory, directory.changes - 2):
            scan.place = directory, directory.changes
            scan.page.pop(name, None)

    def drop_page(self, who: Who) -> None:
        """Forget a caller's page, because it is about to see a newer state."""
        if who in self._scans:
            self._scans[who].page = {}

    def scanned(self, scan: Scan, name: bytes, commands: int) -> AttrReply | None:
        """Return attributes of the page, unless this mount may have removed another name since."""
        found = scan.page.get(name)
        return None if found and found.attr.nlink > 1 and scan.commands != commands else found

    # ------------------------------------------------------------ absent names

    def was_empty(self, directory: Node, since_ns: int) -> None:
        """Note a new directory. tar, git and pip fill it, and the kernel looks up each name."""
        if self._absent_ns:
            self._new[directory.id] = since_ns + self._absent_ns, set()
            self._count_new()

    def making(self, directory: Node, name: bytes) -> None:
        """Note a name before its command is sent. If that fails, the name may exist already."""
        if directory.id in self._new:
            self._new[directory.id][1].add(name)
            self._count_new()

    def _count_new(self) -> None:
        self._new_count += 1
        if self._new_count > NAMES_MAX:
            self._new.clear()
            self._new_count = 0

    def absent_s(self, directory: Node, name: bytes, now_ns: int) -> float:
        """Return how much longer a name counts as absent; 0: the cluster has to be asked."""
        until_ns, names = self._new.get(directory.id, (0, ()))
        return 0.0 if name in names else max(0, until_ns - now_ns) / 1e9

    def listed(self, directory: Node) -> None:
        """Note a listing, in which a program may learn of names that others have made."""
        self._new.pop(directory.id, None)


def remember[K, V](threads: dict[K, V], thread: K, value: V) -> None:
    """Store a value for a thread, and forget the oldest one if there are too many."""
    if thread not in threads and len(threads) >= THREADS_MAX:
        del threads[next(iter(threads))]
    threads[thread] = value
