"""The filesystem of a plain mount, which joins the groups of operations in this folder."""

from __future__ import annotations

from msgspec.structs import replace

from nokv.client.inner import join
from nokv_fuse.filesystem import Filesystem
from nokv_fuse.live.locks import FileLocks
from nokv_fuse.live.open_create import Opening
from nokv_fuse.live.read_write import ReadWrite
from nokv_fuse.live.readdir import Directories
from nokv_fuse.live.rename_unlink import RenameUnlink
from nokv_fuse.live.xattrs import Xattrs
from nokv_fuse.metadata.delegated_reads import DelegatedRequests
from nokv_fuse.stats import CacheStats, Stats
from nokv_fuse.values import Entry, Who


class LiveFilesystem(Opening, RenameUnlink, Directories, ReadWrite, FileLocks, Xattrs, Filesystem):
    """Commits each change of a name before it returns, and written bytes at fsync or close.

    `Context` describes the arguments.
    """

    def forget(self, node: int, count: int) -> None:
        """Subtract from the lookup count of a node."""
        self.nodes.forget(node, count)

    async def follow_top(self) -> None:
        """Switch to the directory that has replaced the root."""
        await self.replacements.follow_top()

    def last_attributes(self, who: Who, node: int) -> Entry | None:
        """Return what a directory last had, without a lifetime."""
        del who
        found = self.nodes.get(node)
        return None if found.newest is None else self.entries.unconfirmed(found, found.newest)

    async def removed_directory(self, node: int) -> Entry | None:
        """Return a directory that another machine has removed, and not replaced."""
        found = self.nodes.known(node)
        if found is None or found.last is None or not await self.tree.is_removed(found):
            return None
        return self.entries.unconfirmed(found, replace(found.last, nlink=0))

    def directory_of(self, node: int) -> int:
        """Return the directory of a file, or else the node itself."""
        found = self.nodes.known(node)
        return node if found is None or found.is_directory or not found.name else found.name[0]

    def path_of(self, node: int) -> str | None:
        """Return the path of a node in the mount, if it is known."""
        if (found := self.nodes.known(node)) is None:
            return None
        if found is self.nodes.root:
            return "/"
        place = self.nodes.place(found.name)
        return None if place is None else join(place[1]).decode(errors="replace")

    def stats(self) -> Stats:
        """Return the state of caches and connections."""
        requests, core = self.requests, self.requests.core
        cache = None
        if (disk := core.storage.disk) is not None:
            sizes = disk.folder.usage.used_bytes, disk.folder.usage.limit_bytes
            reads = disk.hits, disk.hit_bytes, disk.misses
            cache = CacheStats(
                str(disk.folder.path), *sizes, *reads, disk.error, disk.refused_bytes
            )
        delegations, hits = None, 0
        if isinstance(requests, DelegatedRequests):
            delegations, hits = len(requests.delegations), requests.hits
        return Stats(
            unpublished_bytes=self.memory.written_bytes,
            open_files=len(self.table.handles),
            session_s=core.session_now.left_s if core.session_now is not None else 0.0,
            nodes={node.address: node.live is not None for node in core.router.nodes},
            refusal=refusal.message if (refusal := core.router.credential.refusal) else "",
            store_attempts=core.storage.outcomes.attempts,
            store_failures=core.storage.outcomes.failures,
            store_error=core.storage.outcomes.error,
            damaged_reads=core.storage.outcomes.damaged,
            cache=cache,
            shared_cache=core.storage.shared_counts if core.storage.shared_settings else None,
            delegations=delegations,
            metadata_hits=hits,
        )

    async def close(self) -> None:
        """Publish what is pending, close all files, and return the delegations."""
        self.reservations.close()
        self.checks.close()
        try:
            await self.table.close()
        finally:
            if isinstance(self.requests, DelegatedRequests):
                await self.requests.close()
            self.invalidator.close()
