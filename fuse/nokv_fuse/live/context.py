"""The state that all operations of a live filesystem share."""

from __future__ import annotations

from contextlib import suppress
from itertools import count
from typing import Final

from nokv.client import AsyncClient
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.values import At
from nokv_fuse.cluster import Requests
from nokv_fuse.files.cluster_locks import Locking
from nokv_fuse.files.file import Shared
from nokv_fuse.files.memory import Memory
from nokv_fuse.files.open_files import OpenFiles
from nokv_fuse.files.quotas import Quotas
from nokv_fuse.files.removals import Removals
from nokv_fuse.files.reservations import Reservations
from nokv_fuse.kernel.notifications import Notifications
from nokv_fuse.live.cache_invalidation import CacheInvalidator
from nokv_fuse.live.kernel_entries import Entries
from nokv_fuse.live.mount_root import VOLUME, Cover, Top, options_of
from nokv_fuse.live.open_file_checks import OpenFileChecks
from nokv_fuse.live.permissions import Permissions
from nokv_fuse.live.replaced_directories import Replacements
from nokv_fuse.live.tree import Tree
from nokv_fuse.metadata.cache import Cache
from nokv_fuse.metadata.delegated_reads import DelegatedRequests
from nokv_fuse.metadata.directory_cache import DirectoryCache
from nokv_fuse.metadata.listing import Listing
from nokv_fuse.metadata.lookup import Lookups
from nokv_fuse.metadata.new_paths import NewPaths
from nokv_fuse.metadata.nodes import UNRECORDED, Nodes, Touch
from nokv_fuse.values import FOREVER_S

VALID_S: Final = 1.0
"""How long the kernel may cache names and attributes."""

MEMORY_BYTES: Final = 256 * 1024 * 1024
WAIT_S: Final = 300.0


class Context:
    """The base class of each group of operations: the client, the caches and the open files.

    Args:
        fs: the client, whose caller must be root.
        top: the directory that is the root of the mount, now or in a snapshot.
        number: goes into the high bits of the kernel's ids.
        valid_s: how long the kernel may cache names and attributes.
        absent_s: how long it may remember that a name is absent.
        memory: for the bytes of open files; None: MEMORY_BYTES.
        wait_s: how long a request waits for a cluster or an object store that does not answer.
        cover: a directory to show instead of another one.
        owner: show everything as owned by this uid and gid, because a user namespace has no others.
        kernel: receives the notifications; None: nothing does.
        delegates: keep directories of the present in memory, under delegations.
        watches: with `delegates`, watch the directories that others change.
        caches_locks: keep a lock on a busy file between the record locks of programs.
        touch: receives the objects that the ledger has to record.
    """

    def __init__(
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
        kernel: Notifications | None = None,
        delegates: bool = False,
        watches: bool = True,
        caches_locks: bool = False,
        touch: Touch = UNRECORDED,
    ) -> None:
        if top.snapshot is not None:
            valid_s = absent_s = FOREVER_S
        self.absent_s = absent_s
        self.memory = memory = memory or Memory(MEMORY_BYTES)
        memory.share(fs.core.storage.prefetched, fs.core.storage.hedging)
        self.nodes = nodes = Nodes(top.at, number, touch)
        self.cache = cache = Cache(valid_s, absent_s)
        options = options_of(top.snapshot, wait_s)
        requests: Requests
        if delegates and top.snapshot is None:
            memory.metadata = DirectoryCache(memory.limit_bytes // 2)
            on_recall = self._on_recall if watches else None
            requests = DelegatedRequests(fs.core, options, nodes, memory.metadata, on_recall)
        else:
            requests = Requests(fs.core, options)
        self.requests = requests
        self.kernel = kernel or Notifications()
        self.table = table = OpenFiles(Shared(requests, memory, nodes, self.kernel), cache)
        self.tree = tree = Tree(requests, nodes, cache, top, cover)
        new_paths = NewPaths(requests, nodes, self.kernel.look_up)
        self.lookups = Lookups(requests, nodes, cache, table.files, new_paths)
        self.moves = self.lookups.moves
        self.reservations = Reservations(table)
        self.removals = Removals(table)
        self.locking = Locking(requests, memory, table.reclaims, caches=caches_locks)
        self.quotas = Quotas(requests, memory)
        self.entries = Entries(nodes, cache, table, tree.snapshot, owner)
        self.permissions = Permissions(requests, nodes, cache, table)
        self.replacements = Replacements(requests, nodes, table, tree, valid_s)
        self.invalidator = CacheInvalidator(table, cache)
        self.checks = OpenFileChecks(table)
        if top.snapshot is None:
            table.on_read_open = self.checks.start
        self.listings: dict[int, Listing] = {}
        """The open directories, by handle."""
        self.listing_numbers = count(1)

    async def read_root(self) -> None:
        """Read the attributes of the root, so that umount(8) works if the cluster is gone."""
        root = self.nodes.root
        with suppress(OSError):
            self.cache.keep_last(root, (await self.requests.read(GetAttr(root.at), AttrReply)).attr)

    def _on_recall(self, directory: At, version: int) -> None:
        self.invalidator.watch(directory, version)
