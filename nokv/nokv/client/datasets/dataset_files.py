"""Reads the files of a dataset by its manifest, also in processes that never connect to a node.

A process that has asked a node about the snapshot repeats that in the background, and stamps the
machine's copy of the manifest. Other processes read without a node while that stamp is recent.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import time
import weakref
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from nokv.client.cluster.known_cluster import KnownCluster
from nokv.client.datasets import local_manifests, manifest, stored_manifests
from nokv.client.datasets.local_manifests import LocalCopy
from nokv.client.datasets.manifest import Facts, Manifest
from nokv.client.files.read_many import File, Group, group, read_group
from nokv.client.fs import AsyncClient
from nokv.client.readonly import SnapshotView, view_of
from nokv.client.sync import Client, run_with, start_lazily
from nokv.client.training import leases
from nokv.client.versions.snapshots import LEASE_S
from nokv.concurrency.tasks import in_parallel
from nokv.errors import (
    DeadlineExceeded,
    Forbidden,
    NokvError,
    NotFound,
    ObjectCorrupt,
    ObjectStoreUnavailable,
    PermissionDenied,
    SnapshotGone,
    Unavailable,
)
from nokv.types.limits import SIGNED_READS_MAX
from nokv.types.shards import shard_of
from nokv.types.sources import Source
from nokv.types.views import SnapshotReply

log = logging.getLogger("nokv.client")

T = TypeVar("T")

CHECK_S: Final = 10.0
"""The age of a stamp at which a process of the machine renews it in the background."""
TRUST_S: Final = 60.0
"""The age of a stamp at which a read waits for a node."""
OUTAGE_S: Final = 300.0
"""How long a read waits during an outage of the nodes or the store, as a mount does."""
PAUSE_S: Final = 1.0


class DatasetFiles:
    """The files below `root` whose relative paths match, by name. It may be forked and pickled.

    Its methods raise SnapshotGone, and the errors of `walk` and `read_many`.
    """

    _follows, _wait_s = False, OUTAGE_S  # the pickles of 0.4.0 lack them

    def __init__(
        self,
        fs: Client,
        snapshot: SnapshotReply,
        root: str,
        pattern: str,
        *,
        follow_links: bool = False,
        wait_s: float = OUTAGE_S,
    ) -> None:
        self.facts: Facts
        self.may_renew = True
        """False if the snapshot expires within a week, and this client cannot prevent that."""
        self._fs = fs
        self._snapshot = snapshot
        self._root = root
        self._pattern = pattern
        self._follows = follow_links
        self._wait_s = wait_s
        self._key = ""
        self._sources: tuple[Source, ...] = ()
        self._known: KnownCluster
        self._copy: LocalCopy | None = None
        self._keeper: asyncio.Task[None] | None = None
        run_with(fs, self._open)

    def __getstate__(self) -> dict[str, Any]:
        """Support pickling: the copy maps the manifest at its first use."""
        return self.__dict__ | {"_copy": None, "_keeper": None}

    def names(self) -> list[str]:
        """Return the relative paths."""
        return self._look(lambda found: list(map(found.name, range(found.facts.length))))

    def keep(self) -> None:
        """Renew the snapshot, unless a process of this machine has confirmed it lately."""
        self._copy = self._copy or local_manifests.find(self._key)
        if self._copy is None or self._copy.age_s >= TRUST_S:
            self._run(self._confirm)

    def read(self, wanted: Sequence[int | str]) -> list[tuple[str, bytes]]:
        """Return the name and contents of files, which are given by index or by name."""
        self.keep()
        maps = self._look(lambda found: list(map(found.find, wanted)))
        prefix = self._root.rstrip("/") + "/"
        files = [File(at, prefix + name, found) for at, (name, found) in enumerate(maps)]
        contents = self._run(partial(self._read, files))
        return [(name, contents[at]) for at, (name, _) in enumerate(maps)]

    def _run(self, work: Callable[[AsyncClient], Awaitable[T]]) -> T:
        start_lazily(self._fs, self._known)
        return run_with(self._fs, partial(self._outwait, work))

    async def _outwait(self, work: Callable[[AsyncClient], Awaitable[T]], fs: AsyncClient) -> T:
        end_s = time.monotonic() + self._wait_s
        while True:
            try:
                return await work(fs)
            except (Unavailable, DeadlineExceeded, ObjectStoreUnavailable) as error:
                fs.core.check_open()
                if time.monotonic() >= end_s:
                    raise
                log.warning("the dataset %s waits: %s", self._root, error)
            await asyncio.sleep(fs.core.rng.uniform(0, PAUSE_S))

    def _look(self, look: Callable[[Manifest], T]) -> T:
        copy = self._copy = self._copy or local_manifests.find(self._key)
        if copy is not None and copy.is_whole:
            with suppress(ObjectCorrupt):
                return look(copy.manifest)
        return look(self._run(self._open))

    def _view(self, fs: AsyncClient) -> SnapshotView:
        """Return a handle that never reads a later snapshot with the same name."""
        return view_of(fs.core, fs._options, self._snapshot)  # noqa: SLF001

    async def _open(self, fs: AsyncClient) -> Manifest:
        core, one, view = fs.core, self._snapshot, self._view(fs)
        user = core.caller.uid, core.caller.gid, sorted(core.caller.groups), core.caller.token
        # After a restore, the numbers of snapshots and versions repeat.
        state = core.router.cluster, core.volume.volume, one.snapshot, one.version
        choice = one.created_wall_ns, core.root, self._root, self._pattern, self._follows
        named = ascii((user, state, choice, manifest.LAYOUT)).encode()
        key = self._key = hashlib.sha256(named).hexdigest()[:32]
        if one.left_s is not None and one.left_s < LEASE_S:  # it could expire during the walk
            await leases.keep_dataset(core, core.options, one)
        build = partial(
            manifest.build, core, view, self._root, self._pattern, key, follow_links=self._follows
        )
        fetch = partial(stored_manifests.load_or_build, core, one, key, build)
        copy = self._copy = await local_manifests.find_or_fetch(key, fetch)
        self.facts = copy.manifest.facts
        self._sources = () if core.caller.token else await core.sources()
        await self._confirm(fs)
        return copy.manifest

    async def _confirm(self, fs: AsyncClient) -> None:
        """Renew the snapshot, and check that the caller may still read it."""
        core, asked_s = fs.core, time.time()
        try:
            self.may_renew = await leases.keep_dataset(core, core.options, self._snapshot)
            await self._view(fs).stat(self._root)
        except SnapshotGone, Forbidden, PermissionDenied, NotFound:
            if self._copy is not None:
                self._copy.stamp(0)
            raise
        if self._copy is not None:
            self._copy.stamp(asked_s)
        there = await core.shards.core(shard_of(self._snapshot.version))
        self._known = KnownCluster.of(core.router, there.router, self._sources)
        keeper = self._keeper
        if keeper is None or keeper.done() or keeper.get_loop() is not asyncio.get_running_loop():
            self._keeper = asyncio.create_task(_repeat(weakref.WeakMethod(self._check), fs))
            core.cancel_at_close(self._keeper)

    async def _check(self, fs: AsyncClient) -> None:
        if self._copy is None or self._copy.age_s >= CHECK_S:
            await self._confirm(fs)

    async def _read(self, files: list[File], fs: AsyncClient) -> dict[int, bytes]:
        contents: dict[int, bytes] = {}
        shard = shard_of(self._snapshot.version)

        async def read(one: Group) -> None:
            with suppress(PermissionDenied):  # an edited `node.json` voids all tickets
                found = await read_group(fs.core, one._replace(shard=shard))
                for file, data in zip(one.files, found, strict=True):
                    if data is not None:
                        contents[file.position] = data

        if groups := group(one for one in files if one.found):
            await (await fs.core.shards.core(shard)).reader()  # first, so that all start together
            await in_parallel(groups, read, SIGNED_READS_MAX)
        if rest := [one for one in files if one.position not in contents]:
            found = [data async for _, data in self._view(fs).read_many(one.path for one in rest)]
            contents.update(zip((one.position for one in rest), found, strict=True))
            if self._copy is not None and any(one.found for one in rest):
                local_manifests.mark_outdated(self._key, self._copy.manifest)
        return contents


async def _repeat(
    method: weakref.WeakMethod[Callable[[AsyncClient], Awaitable[None]]], fs: AsyncClient
) -> None:
    """Call a method from time to time, while its object and the snapshot exist."""
    while True:
        await asyncio.sleep(fs.core.rng.uniform(CHECK_S / 2, CHECK_S))
        if (check := method()) is None:
            return
        try:
            await check(fs)
        except SnapshotGone:
            return
        except NokvError as error:
            log.info("the snapshot of a dataset was not renewed: %s", error)
        del check  # this name would keep the object alive
