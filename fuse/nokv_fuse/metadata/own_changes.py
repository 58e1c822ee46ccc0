"""Applies the mount's own commands to the directories that it holds, so that they need no recall.

Each command names the directories whose memory this module corrects. The cluster recalls all
others that it changes. So a command that this module does not know only costs time.
These are step functions without clock, loop or requests.
"""

from __future__ import annotations

from itertools import islice

from msgspec import Struct
from msgspec.structs import replace

from nokv.types import commands as c
from nokv.types.copies import CopyRange
from nokv.types.delegations import OWN_MAX, DelegationReply, Own
from nokv.types.reads import AttrReply, DirEntry
from nokv.types.results import AtomicDone, Done, MadeDelegated, Result
from nokv.types.values import At, Attr, FileType
from nokv_fuse.metadata.delegations import Grant
from nokv_fuse.metadata.held_directories import LISTING, HeldDirectories, Key, key_of
from nokv_fuse.metadata.nodes import Nodes

Name = tuple[At, bytes]


class Change(Struct):
    """A command without an outcome."""

    op: c.Op
    own: Own
    sent: int
    names: list[Name]
    """For a rename, the source comes first."""
    inodes: list[At]
    keys: list[Key]
    moved: DirEntry | None
    """The source of a rename, if memory knew it."""


class OwnChanges:
    """Follows each command from its sending to its outcome."""

    def __init__(self, held: HeldDirectories, nodes: Nodes) -> None:
        self._held = held
        self._nodes = nodes

    def begin(self, op: c.Op) -> Change | None:
        """Note that a command is sent. Return None if it concerns no delegation."""
        held, delegations = self._held, self._held.delegations
        names, inodes = _touched(op)
        places = [*(at for at, _ in names), *inodes]
        if any(at.path for at in places):
            return None
        places += filter(None, map(self._home, inodes))
        kept = [at for at in dict.fromkeys(places) if delegations.get(at)]
        returned = self._below(op, names)[: OWN_MAX - len(kept)]
        if not kept and not returned:
            return None
        moved = None
        if isinstance(op, c.Rename) and not op.flags & c.RenameFlag.EXCHANGE:
            moved = held.cache.entry(*names[0])
            inodes = [At(moved.view, moved.inode)] if moved else []
        keys = [key_of(at, part) for at, name in names for part in (name, LISTING)]
        keys += map(key_of, (*inodes, *returned))
        held.pending.update(keys)
        own = Own(
            delegations.holder,
            tuple([(at.view, at.inode) for at in kept]),
            tuple([(at.view, at.inode) for at in returned]),
            isinstance(op, c.Mkdir) and delegations.granted(op.parent) is not None,
        )
        return Change(op, own, held.tick, names, inodes, keys, moved)

    def _home(self, file: At) -> At | None:
        """Return the probable directory of a file."""
        node = self._nodes.of(file)
        name = None if node is None or node.is_directory else node.name or node.former
        directory = name and self._nodes.known(name[0])
        return directory.at if directory else None

    def _below(self, op: c.Op, names: list[Name]) -> list[At]:
        """Return the held directories that a command probably moves or removes."""
        nodes, delegations, found = self._nodes, self._held.delegations, list[At]()
        for at, name in names if isinstance(op, c.Rmdir | c.Rename) else ():
            parent = nodes.of(at)
            node = parent and nodes.named(parent.id, name)
            if node is None or not node.is_directory:
                continue
            if isinstance(op, c.Rename) and (path := nodes.path(node)):
                found += islice(delegations.below(path), OWN_MAX)
            elif delegations.get(node.at):
                found.append(node.at)
        return found

    def end(self, change: Change, result: Result | None, *, has_lease: bool) -> None:
        """Apply the result of a command; None: it has none.

        Two commands for one name have no known order, so the first result empties its directory.
        Without a lease, others may have changed a directory whose recall is still unknown. Its
        memory must then not spread to another directory.
        """
        held, delegations = self._held, self._held.delegations
        for key in change.keys:
            held.pending[key] -= 1
            if not held.pending[key]:
                del held.pending[key]
        if result is None or result.code:
            return
        for place in change.own.returned:
            delegations.end(At(*place))
        value = result.value.values[-1] if isinstance(result.value, AtomicDone) else result.value
        if isinstance(change.op, c.Rename) and value == Done():  # two names of one inode
            return
        grants = [one for place in change.own.kept if (one := delegations.granted(At(*place)))]
        is_certain = (
            len(grants) == len(change.own.kept)
            and all(held.accepts(grant, change.sent) for grant in grants)
            and not any(key_of(*name) in held.pending for name in change.names)
            and (not isinstance(change.op, c.Rename) or (has_lease and change.moved is not None))
        )
        for grant in grants:
            grant.has_times &= key_of(grant.at, LISTING) not in change.keys
            if grant.at in change.inodes:
                grant.attr = None
            if is_certain:
                self._apply(grant, change, getattr(value, "attr", None))
            else:
                held.empty(grant)
        if isinstance(value, MadeDelegated) and is_certain and has_lease:
            self._take_new(grants[0], change, value.attr)
        held.note_changes(change.keys)

    def _apply(self, grant: Grant, change: Change, attr: Attr | None) -> None:
        held, cache, at, sent = self._held, self._held.cache, grant.at, change.sent
        hole_bytes = _hole_bytes(change.op, attr, cache.attributes(at, attr)) if attr else None
        for inode in change.inodes:
            cache.drop_inode(at, inode)
        for index, (parent, name) in enumerate(change.names):
            if parent == at:
                if (old := cache.entry(at, name)) is not None:
                    cache.drop_inode(at, old)
                made = DirEntry(name, attr.inode, attr.mode >> 12, attr.view) if attr else None
                held.keep_entry(grant, name, change.moved if index else made, sent)
        if attr and at in change.inodes:
            held.keep_directory(grant, attr, sent)
        elif attr and hole_bytes is not None and held.accepts_file(grant, attr, sent):
            cache.keep_attributes(at, attr, hole_bytes)

    def _take_new(self, parent: Grant, change: Change, attr: Attr) -> None:
        """Hold a new directory, unless a recall or another command has overtaken its result."""
        held, at, above = self._held, At(attr.view, attr.inode), parent.path
        keys = key_of(at), key_of(at, LISTING)
        if not any(held.has_changed(key, change.sent) for key in keys):
            path = At(above.view, above.inode, (*above.path, change.names[0][1]), follow=False)
            grant = held.delegations.begin(at, path)
            held.confirm(grant, DelegationReply(attr, is_held=True), attr.version, change.sent)
            held.cache.begin_order(at)
            held.cache.end_order(at)


def _touched(op: c.Op) -> tuple[list[Name], list[At]]:
    """Return the names and the inodes that a command changes; nothing if they are unknown."""
    match op:
        case c.Create() | c.Mkdir() | c.Mknod() | c.Symlink() | c.Unlink() | c.Rmdir():
            return [(op.parent, op.name)], []
        case c.Publish(name=b""):
            return [], [op.parent]
        case c.Publish(publish_mode=c.PublishMode.CREATE):
            return [(op.parent, op.name)], []
        case c.Link():
            return [(op.parent, op.name)], [op.source]
        case c.Rename():
            return [(op.source, op.source_name), (op.target, op.target_name)], []
        case (
            c.SetAttr()
            | c.SetXattr()
            | c.RemoveXattr()
            | c.SetEtag()
            | c.ClearRange()
            | CopyRange()
        ):
            return [], [op.target]
        case c.Atomic(ops=(first, *others), published=None):
            names, inodes = _touched(first)
            same = inodes or [replace(at, path=(name,)) for at, name in names]
            is_simple = not names or isinstance(first, c.Publish)
            if is_simple and all(_touched(one) == ([], same) for one in others):
                return names, inodes
    return [], []


def _hole_bytes(op: c.Op, attr: Attr, before: AttrReply | None) -> int | None:
    """Return the bytes in the holes of a file after a command; None if only a read can tell."""
    if not attr.size or attr.mode >> 12 != FileType.REGULAR:
        return 0
    if before and (before.attr.generation, before.attr.size) == (attr.generation, attr.size):
        return before.hole_bytes
    first = op.ops[0] if isinstance(op, c.Atomic) else op
    chunks = first.chunks if isinstance(first, c.Publish) else ()
    written = sum([extent.length for chunk in chunks for extent in chunk.extents])
    return 0 if written == attr.size else None
