"""The context of one operation: its caller, its version, and the changes that many share."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from nokv.errors import CrossesShard, ResultTooLarge
from nokv.types.commands import NewInode, Pack
from nokv.types.events import EventKind
from nokv.types.formats import (
    EVENT_DETAILS_FORMAT,
    FLAGS_BELOW_FORMAT,
    LASTING_TRASH_FORMAT,
    LINUX_RIGHTS_FORMAT,
    TRASH_SOURCE_FORMAT,
)
from nokv.types.limits import CTIME_SKEW_NS_MAX, NESTED_VIEWS_MAX
from nokv.types.locks import LockKind
from nokv.types.merges import BASE_PREFIX
from nokv.types.reads import Event
from nokv.types.values import ROOT_VIEW, At, Caller, FileType
from nokv_model.core import acls
from nokv_model.core.access import (
    FROZEN,
    SETGID,
    SETUID,
    Resolver,
    in_group,
    is_root,
    require_depth,
    require_flags_clear,
)
from nokv_model.core.body import EMPTY, Content
from nokv_model.core.sessions import Session
from nokv_model.core.state import Snapshot, State
from nokv_model.core.tree import Forest, Inode, Key, file_type


@dataclass
class Choices:
    """An implementation's choices. The model follows them only where the rules are open."""

    renumbered: set[int] = field(default_factory=set)
    """Versions of the Bring steps that took a new inode number."""
    forgotten: set[int] = field(default_factory=set)
    """The merges whose records it has deleted."""
    written: dict[Key, int] = field(default_factory=dict)
    """The version of each file in `State.loosened`, which shows when the reaper reached it."""


@dataclass
class Merging:
    """The state that the steps of one merge share."""

    source: Snapshot
    dry_run: bool
    writer: Caller
    """Whose rights the running step has in the target."""
    chown_to: Inode | None = None
    """A copy of the directory whose owner gets what the steps bring."""
    stages: list[Inode] = field(default_factory=list)
    brought: dict[Key, Key] = field(default_factory=dict)
    """New inode -> its source."""
    holds: int = 0
    inline_bytes: int = 0


@dataclass
class Step:
    """The context of one operation. It changes `state`; the caller restores that after an error."""

    state: State
    wall_ns: int
    cluster_ns: int
    caller: Caller
    session: Session | None
    seq: int
    version: int
    events: list[Event] = field(default_factory=list)
    places: set[Key] = field(default_factory=set)
    """Directories below which something changed; none of them may be too deep."""
    continued: dict[Key, Key] = field(default_factory=dict)
    """New inode -> old inode, for directories that were replaced and keep their identity."""
    limited: dict[Key, tuple[int, int]] = field(default_factory=dict)
    """Directory with a quota -> its usage before this command."""
    replaced_quotas: dict[Key, tuple[int, int]] = field(default_factory=dict)
    """Those that it has replaced after changing the usage. They still judge this command."""
    packs: dict[int, Pack] = field(default_factory=dict)
    """The packs that the command declared, by upload."""
    opened: set[int] = field(default_factory=set)
    """Uploads of packs that a file was published from."""
    new: NewInode | None = None
    """In a batch: what the holder has chosen for the inode that the step makes."""
    taken: set[int] = field(default_factory=set)
    """Views that the command snapshots, clones or delegates."""
    successors: list[tuple[int, Key]] = field(default_factory=list)
    """(view, the directory that takes its place), for scopes."""
    merging: Merging | None = None
    choices: Choices = field(default_factory=Choices)

    @property
    def forest(self) -> Forest:
        """Return the current namespace."""
        return self.state.forest

    @property
    def session_number(self) -> int:
        """Return the session's id, or 0 for the node itself."""
        return self.session.number if self.session else 0

    @property
    def resolver(self) -> Resolver:
        """Return a resolver with the rights of this command."""
        return Resolver(self.forest, self.caller, self.session_number)

    def source_resolver(self, at: At) -> Resolver:
        """Return a resolver for a copy's source or a predicate, which may lie in the trash."""
        if at.inode or self.state.format < TRASH_SOURCE_FORMAT:
            return self.resolver
        trash = {key: entry.uid for key, entry in self.state.trash.items()}
        return Resolver(self.forest, self.caller, trash=trash)

    def touch(self, inode: Inode, *, modified: bool = False, at_ns: int = 0) -> None:
        """Set ctime and the record's version, and mtime if the content changed."""
        earliest = max(1, inode.ctime_ns, self.wall_ns - CTIME_SKEW_NS_MAX)
        latest = self.wall_ns + CTIME_SKEW_NS_MAX
        inode.ctime_ns = at_ns if earliest <= at_ns <= latest else self.wall_ns
        if modified:
            inode.mtime_ns = self.wall_ns
        inode.version = self.version

    def make(
        self, mode: int, parent: Inode | None, view: int | None = None, umask: int = 0
    ) -> Inode:
        """Create an inode that the caller owns, in the parent's view or in `view`.

        It inherits the group of a set-gid directory, and its ACLs.
        """
        gid = self.caller.gid
        directory = file_type(mode) == FileType.DIRECTORY
        if parent is not None and parent.mode & SETGID and self.new is None:
            gid = parent.gid
            if directory:
                mode |= SETGID
        is_other_group = not is_root(self.caller) and not in_group(self.caller, gid)
        if not directory and is_other_group and mode & 0o010:
            mode &= ~SETGID
        if view is None:
            view = parent.view if parent is not None else ROOT_VIEW
        inode = Inode(
            view=view,
            number=self.state.next_inode,
            mode=mode,
            uid=self.caller.uid,
            gid=gid,
            atime_ns=self.wall_ns,
            mtime_ns=self.wall_ns,
            ctime_ns=self.wall_ns,
            version=self.version,
        )
        if self.new is None:
            self.state.next_inode += 1
        else:
            inode.number, inode.uid, inode.gid = self.new.inode, self.new.uid, self.new.gid
            inode.atime_ns, inode.ctime_ns = self.new.atime_ns, self.new.ctime_ns
        self.forest.inodes[inode.key] = inode
        self.inherit_lists(inode, parent, umask)
        return inode

    def inherit_lists(self, inode: Inode, parent: Inode | None, umask: int = 0) -> None:
        """Give a new inode its directory's default ACL, or else apply the umask."""
        default = parent.default_acl if parent is not None else None
        if default is None or inode.is_symlink:
            inode.mode &= ~umask
            return
        made = acls.of_new(default, inode.mode)
        inode.mode = inode.mode & ~0o777 | acls.mode_bits(made)
        inode.access_acl = None if acls.is_minimal(made) else made
        inode.default_acl = default if inode.is_directory else None

    def attach(self, parent: Inode, name: bytes, inode: Inode) -> None:
        """Add a name for the inode; this modifies the directory."""
        self.forest.attach(parent, name, inode)
        self.places.add(parent.key)
        self.touch(parent, modified=True)

    def remove(self, parent: Inode, name: bytes) -> None:
        """Remove a name. Without another name, the inode and everything below it are removed too.

        Raises ResultTooLarge if too many views are below it.
        """
        entry = self.forest.inodes[parent.entries[name]]
        self.require_few_views(entry)
        self.after_unlink(self.detach(parent, name))

    def detach(self, parent: Inode, name: bytes) -> Inode:
        """Remove a name and return its inode; this modifies the directory."""
        inode = self.forest.detach(parent, name)
        self.places.add(parent.key)
        self.touch(parent, modified=True)
        return inode

    def after_unlink(self, inode: Inode) -> None:
        """Update or remove an inode that has just lost a name."""
        if inode.names:
            self.touch(inode)
        else:
            self.drop(inode)

    def require_no_flags_below(self, directory: Inode) -> None:
        """Raise Immutable if anything in a tree is immutable or append-only."""
        if self.state.format >= FLAGS_BELOW_FORMAT:
            for inode in self.forest.walk(directory):
                require_flags_clear(inode, FROZEN)

    def require_few_views(self, inode: Inode) -> None:
        """Raise ResultTooLarge if too many views are below an inode to be removed.

        Raises CrossesShard if other shards have the contents of one.
        """
        if inode.is_directory and len(self.forest.views_below(inode)) - 1 > NESTED_VIEWS_MAX:
            message = "too many views below the directory"
            raise ResultTooLarge(message)
        require_here(self.forest, inode)

    def drop(self, inode: Inode) -> None:
        """Remove an inode without names, everything below it, and views that lose their root."""
        gone, loosened = self.forest.drop(inode)
        for one in gone:
            self.set_content(one, EMPTY, body=0)
            for kind in LockKind:
                self.state.locks.pop((*one.key, kind), None)
        self.state.loosened |= loosened
        for view in self.state.live_views():
            if self.state.root_of(view.number) not in self.forest.inodes:
                self.state.views[view.number] = replace(view, dead=self.version)
                if origin := self.state.origins.pop(view.number, None):
                    self.state.snapshots.pop(f"{BASE_PREFIX}{origin.base}", None)
                kept = None
                if self.state.format >= LASTING_TRASH_FORMAT:
                    kept = self.forest.hidden(view.number)
                else:
                    for entry in [entry for entry in self.state.trash if entry[0] == view.number]:
                        del self.state.trash[entry]
                for key in [key for key in self.forest.staged if key[0] == view.number]:
                    if self.forest.inodes[key] is not kept:
                        self.drop(self.forest.inodes[key])

    def set_content(self, inode: Inode, content: Content, *, body: int) -> None:
        """Set an inode's content and body id; a different old body ends here."""
        content = tuple(run if run.born else run._replace(born=self.version) for run in content)
        if inode.body not in {0, body}:
            self.state.show((inode.view, inode.body), self.version, self.cluster_ns, EMPTY)
        inode.content, inode.body = content, body
        self.state.show((inode.view, body), self.version, self.cluster_ns, content)

    def resized(self, inode: Inode) -> None:
        """Record that the usage of the directories above the inode changes."""
        self.places |= {directory for directory, _ in inode.names}

    def check_depth(self) -> None:
        """Raise NameTooLong if something changed too deep in its tree, or in a buried view."""
        for key in self.places & set(self.forest.inodes):
            place: Key | None = key
            while place is not None:  # then the directory that holds its view
                require_depth(self.forest, self.forest.inodes[place])
                place = self.forest.parent(self.forest.top(self.forest.inodes[place]))

    def new_body(self) -> int:
        """Return a new body id."""
        body = self.state.next_body
        self.state.next_body += 1
        return body

    def clear_privileges(self, inode: Inode) -> None:
        """Clear set-uid, and set-gid if the group may execute or the caller is outside of it.

        Called after an unprivileged caller changed the file.
        """
        inode.mode &= ~SETUID
        is_member = is_root(self.caller) or in_group(self.caller, inode.gid)
        if inode.mode & 0o010 or (self.state.format >= LINUX_RIGHTS_FORMAT and not is_member):
            inode.mode &= ~SETGID

    def event(
        self,
        kind: EventKind,
        inode: Inode,
        place: tuple[Inode, bytes],
        to: tuple[Inode, bytes] | None = None,
        names: tuple[bytes, ...] = (),
        generation: int | None = None,
        to_name: bytes = b"",
        other: Inode | None = None,
        kept_bytes: int = 0,
    ) -> None:
        """Record an event, unless its place is in a staged tree or in a trash."""
        parent, name = place
        self.places.add(parent.key)
        if not self.forest.is_shown(parent):
            return
        lacks_details = self.state.format < EVENT_DETAILS_FORMAT
        self.events.append(
            Event(
                version=self.version,
                kind=kind,
                view=parent.view,
                chain=self.forest.event_ancestors(parent),
                name=name,
                inode=inode.number,
                to_chain=self.forest.event_ancestors(to[0]) if to else (),
                to_name=to[1] if to else to_name,
                size=inode.size,
                generation=inode.generation if generation is None else generation,
                session=self.session_number,
                seq=self.seq,
                names=names,
                wall_ns=self.wall_ns,
                inode_view=inode.view,
                other=None if other is None or lacks_details else other.key,
                kept_bytes=0 if lacks_details else kept_bytes,
            )
        )

    def event_of(self, kind: EventKind, inode: Inode, kept_bytes: int = 0) -> None:
        """Record a change of the inode itself, at a directory that contains it.

        The root of a view and a staged root are their own places. A publish names the file.
        """
        parent = self.forest.parent(inode)
        if parent is None or parent[0] != inode.view:
            parent = inode.key
        name = b""
        if kind == EventKind.PUBLISH and self.state.format >= EVENT_DETAILS_FORMAT:
            name = next((name for _, name in inode.names), b"")
        self.event(kind, inode, (self.forest.inodes[parent], name), kept_bytes=kept_bytes)


def require_here(forest: Forest, top: Inode) -> None:
    """Raise CrossesShard if another shard has the contents of a directory, or of one below."""
    if any(inode.shard for inode in forest.walk(top)):
        message = "another shard has a part of it"
        raise CrossesShard(message)
