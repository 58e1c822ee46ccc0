"""Builds the parts of the filesystem, and lists which part answers each operation."""

from __future__ import annotations

from typing import Final

from nokv.client import AsyncClient
from nokv_fuse.cluster import Requests
from nokv_fuse.files.file import Shared
from nokv_fuse.files.locking import Locking
from nokv_fuse.files.memory import Memory
from nokv_fuse.files.quotas import Quotas
from nokv_fuse.files.table import OpenFiles
from nokv_fuse.fs.attributes import Attributes
from nokv_fuse.fs.changes import RemoteChanges
from nokv_fuse.fs.closing import Closing
from nokv_fuse.fs.directories import Directories
from nokv_fuse.fs.entries import Entries
from nokv_fuse.fs.frozen import Frozen
from nokv_fuse.fs.io import Io
from nokv_fuse.fs.locks import FileLocks
from nokv_fuse.fs.logged.files import LoggedFiles
from nokv_fuse.fs.logged.names import LoggedNames
from nokv_fuse.fs.logged.routes import Routes
from nokv_fuse.fs.logged.shown import Shown
from nokv_fuse.fs.names import Names
from nokv_fuse.fs.opening import Opening
from nokv_fuse.fs.permissions import Permissions
from nokv_fuse.fs.replaced import Replacements
from nokv_fuse.fs.space import Room
from nokv_fuse.fs.top import VOLUME, Cover, Top, options_of
from nokv_fuse.fs.tree import Tree
from nokv_fuse.fs.xattrs import Xattrs
from nokv_fuse.kernel.notices import Notices
from nokv_fuse.metadata.cache import Cache
from nokv_fuse.metadata.delegated import DelegatedRequests
from nokv_fuse.metadata.directories import KeptDirectories
from nokv_fuse.metadata.lookup import Lookups
from nokv_fuse.metadata.nodes import UNRECORDED, Nodes, Touch
from nokv_fuse.values import FOREVER_S
from nokv_fuse.writeback.journal import Journal

VALID_S: Final = 1.0
"""How long the kernel may cache names and attributes."""

MEMORY_BYTES: Final = 256 * 1024 * 1024
WAIT_S: Final = 300.0


class Operations:
    """The filesystem that one mount shows, for any binding. Use it from one event loop.

    The operations raise OSErrors whose errno is the answer for the kernel.

    Args:
        fs: the client, whose caller must be root.
        top: the directory that is the root of the mount, now or in a snapshot.
        number: goes into the high bits of the kernel's ids.
        valid_s: how long the kernel may cache names and attributes.
        absent_s: how long it may remember that a name is absent.
        memory: for the bytes of open files; None: MEMORY_BYTES.
        wait_s: how long a request waits for a cluster or an object store that does not answer.
        cover: a directory to show in the place of another one.
        owner: show everything as owned by this uid and gid, because a user namespace has no others.
        kernel: receives the notifications; None: nothing does.
        is_frozen: keep a snapshot in memory. The kernel alone then checks the permissions.
        delegates: keep directories of the present in memory, under delegations.
        write_back: commit the changes of a view in batches: that of `cover`, or else of `top`.
        touch: receives the objects that the ledger has to record.
    """

    frozen: Frozen | None = None
    journal: Journal | None = None

    def __init__(  # noqa: PLR0915 - a table
        self,
        fs: AsyncClient,
        top: Top = VOLUME,
        number: int = 0,
        *,
        valid_s: float = VALID_S,
        absent_s: float = 0.0,
        memory: Memory | None = None,
        wait_s: float = WAIT_S,
        cover: Cover | None = None,
        owner: tuple[int, int] | None = None,
        kernel: Notices | None = None,
        is_frozen: bool = False,
        delegates: bool = False,
        write_back: bool = False,
        touch: Touch = UNRECORDED,
    ) -> None:
        if top.snapshot is not None:
            valid_s = absent_s = FOREVER_S
        self.absent_s: Final = absent_s
        self.memory: Final = memory or Memory(MEMORY_BYTES)
        self.nodes = nodes = Nodes(top.at, number, touch)
        self.requests = requests = self._connect(fs, top, wait_s, delegates=delegates)
        cache = Cache(valid_s, absent_s)
        self.lookups = lookups = Lookups(requests, nodes, cache)
        shared = Shared(requests, self.memory, nodes, kernel or Notices())
        self.table = table = OpenFiles(shared, cache)
        self.locking = locking = Locking(requests, self.memory)
        self.tree = tree = Tree(requests, nodes, cache, top, cover)
        entries = Entries(nodes, cache, table, 0 if is_frozen else tree.snapshot, owner, is_frozen)
        permissions = Permissions(requests, nodes, cache, table)
        self.forget, self.interrupt, self.close = nodes.forget, locking.interrupt, table.close

        attributes = Attributes(requests, nodes, cache, lookups, table, tree, entries, permissions)
        self.getattr, self.getattr_at_once = attributes.getattr, attributes.getattr_at_once
        self.setattr, self.setattr_at_once = attributes.setattr, attributes.setattr_at_once
        self.set_flags, self.access = attributes.set_flags, attributes.access

        names = Names(
            requests, nodes, cache, lookups, table, locking, tree, entries, permissions, attributes
        )
        self.lookup, self.known_absent_s = names.lookup, names.known_absent_s
        self.mknod, self.mkdir, self.link = names.mknod, names.mkdir, names.link
        self.symlink, self.readlink = names.symlink, names.readlink
        self.unlink, self.rmdir, self.rename = names.unlink, names.rmdir, names.rename

        xattrs = Xattrs(requests, nodes, cache, table, tree, permissions)
        self.getxattr, self.check_xattr = xattrs.getxattr, xattrs.check_xattr
        self.setxattr, self.removexattr = xattrs.setxattr, xattrs.removexattr
        self.listxattr = xattrs.listxattr

        directories = Directories(nodes, cache, lookups, tree, entries, permissions)
        self.opendir, self.readdir = directories.opendir, directories.readdir
        self.releasedir, self.directories = directories.releasedir, directories

        replacements = Replacements(requests, nodes, table, tree, valid_s)
        self.follow_top = replacements.follow_top

        closing = Closing(table, locking, replacements)
        self.fsync, self.flush, self.is_idle = closing.fsync, closing.flush, closing.is_idle
        self.release, self.release_at_once = closing.release, closing.release_at_once

        opening = Opening(
            nodes, cache, lookups, table, tree, entries, permissions, attributes, names, closing
        )
        self.open, self.create = opening.open, opening.create
        self.create_unnamed = opening.create_unnamed

        room = Room(requests, nodes, table, tree)
        io = Io(requests, table, locking, tree, replacements, room, Quotas(requests, self.memory))
        self.read, self.read_at_once = io.read, io.read_at_once
        self.write, self.write_at_once = io.write, io.write_at_once
        self.fallocate, self.lseek = io.fallocate, io.lseek
        self.copy_file_range, self.statfs = io.copy_file_range, room.statfs

        locks = FileLocks(nodes, cache, lookups, table, locking, tree)
        self.lock, self.unlock, self.test_lock = locks.lock, locks.unlock, locks.test_lock

        self._follow_changes(cache)
        if is_frozen:
            self._freeze(Frozen(shared, lookups, entries, permissions, xattrs))
        elif write_back:
            self._write_back(tree, entries, permissions, directories)

    async def fsyncdir(self, handle: int) -> None:
        """Commit all changes of names."""
        del handle
        if self.journal is not None:
            await self.journal.drain(synced=True)

    def _connect(self, fs: AsyncClient, top: Top, wait_s: float, *, delegates: bool) -> Requests:
        options = options_of(top.snapshot, wait_s)
        if not delegates or top.snapshot is not None:
            return Requests(fs.core, options)
        self.memory.metadata = KeptDirectories(self.memory.limit_bytes // 2)
        return DelegatedRequests(fs.core, options, self.nodes, self.memory.metadata)

    def _follow_changes(self, cache: Cache) -> None:
        requests = self.requests
        if not isinstance(requests, DelegatedRequests):
            return
        changes = RemoteChanges(self.table, cache)

        async def close() -> None:
            try:
                await self.table.close()
            finally:
                await requests.close()
                changes.close()

        requests.lost, self.close = changes.watch, close

    def _freeze(self, frozen: Frozen) -> None:
        assert self.requests.options.at_version
        self.frozen, self.close = frozen, frozen.close
        self.lookup, self.readlink = frozen.lookup, frozen.readlink
        self.getattr, self.getattr_at_once = frozen.getattr, frozen.getattr_at_once
        self.getxattr = frozen.getxattr
        self.opendir, self.readdir = frozen.opendir, frozen.readdir
        self.open, self.lseek = frozen.open, frozen.lseek
        self.read, self.read_at_once = frozen.read, frozen.read_at_once
        self.write, self.fallocate = frozen.write, frozen.write
        self.flush = self.release = frozen.release
        self.fsync = self.releasedir = frozen.release
        self.unlock = frozen.release

    def _write_back(
        self, tree: Tree, entries: Entries, permissions: Permissions, directories: Directories
    ) -> None:
        """Let memory answer first. Each route has the ordinary operation for all other cases."""
        root, path = (None, tree.cover.copy) if tree.cover else (tree.top.at, tree.top.path)
        self.journal = Journal(self.table, root, len(path))
        shown = Shown(self.journal, entries, permissions, directories)
        routes, names, files = Routes(shown), LoggedNames(shown), LoggedFiles(shown, self.locking)
        read, change, at_once = routes.reading, routes.changing, routes.at_once

        self.lookup = routes.looking_up(shown.lookup, self.lookup)
        self.getattr = read(shown.getattr, self.getattr)
        self.getattr_at_once = at_once(shown.getattr_at_once, self.getattr_at_once, None)
        self.known_absent_s = at_once(shown.known_absent_s, self.known_absent_s, 0.0)
        self.readlink = read(shown.readlink, self.readlink)
        self.access = read(shown.access, self.access)
        self.getxattr = routes.getting_xattr(shown.getxattr, self.getxattr)
        self.check_xattr = at_once(shown.check_xattr, self.check_xattr, None)
        self.listxattr = read(shown.listxattr, self.listxattr)
        self.opendir = read(shown.opendir, self.opendir)
        self.readdir = routes.listing(self.readdir)
        self.statfs = routes.after_drain(self.statfs)

        self.create = change(names.create, self.create)
        self.mkdir = change(names.mkdir, self.mkdir)
        self.symlink = change(names.symlink, self.symlink)
        self.link = change(names.link, self.link)
        self.unlink = change(names.unlink, self.unlink)
        self.rmdir = change(names.rmdir, self.rmdir)
        self.rename = change(names.rename, self.rename)
        self.mknod = change(names.mknod, self.mknod)
        self.create_unnamed = routes.after_drain(self.create_unnamed)

        node = routes.node_at(1)
        self.open = routes.opening(files.open, self.open)
        self.read, self.read_at_once = routes.checked(self.read), routes.checked(self.read_at_once)
        self.write = routes.writing(files.write, self.write)
        self.write_at_once = at_once(files.write_at_once, self.write_at_once, otherwise=False)
        self.setattr = change(files.setattr, self.setattr, node)
        self.setattr_at_once = at_once(files.setattr, self.setattr_at_once, None)
        self.set_flags = change(files.set_flags, self.set_flags, node)
        self.setxattr = change(files.setxattr, self.setxattr, node)
        self.removexattr = change(files.removexattr, self.removexattr, node)
        self.fallocate = change(files.fallocate, self.fallocate, routes.handle_at(0))
        self.copy_file_range = change(
            files.copy_file_range, self.copy_file_range, routes.handle_at(2)
        )

        self.fsync = routes.after_drain(self.fsync, synced=True)
        self.flush = routes.closing(files.flush, self.flush)
        self.release = routes.closing(files.release, self.release)
        self.is_idle = at_once(files.is_idle, self.is_idle, otherwise=False)
        self.release_at_once = at_once(files.release_at_once, self.release_at_once, otherwise=False)
        self.lock = routes.after_drain(self.lock)
        self.test_lock = routes.after_drain(self.test_lock)
        self.follow_top = routes.following(self.follow_top)
        self.close = routes.ending(self.close)
