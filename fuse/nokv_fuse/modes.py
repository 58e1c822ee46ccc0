"""Builds the filesystem for each mode of a mount: plain, cached, write-back and snapshot."""

from __future__ import annotations

from typing import NamedTuple

from nokv.client import AsyncClient
from nokv_fuse.files.memory import Memory
from nokv_fuse.filesystem import Filesystem
from nokv_fuse.kernel.notifications import Notifications
from nokv_fuse.live.context import Context
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.live.mount_root import Cover, Top
from nokv_fuse.metadata.nodes import Touch
from nokv_fuse.settings import Settings
from nokv_fuse.snapshot.dot_nokv import SnapshotDirectory
from nokv_fuse.snapshot.filesystem import SnapshotFilesystem
from nokv_fuse.writeback.commit_journal import Journal
from nokv_fuse.writeback.filesystem import WriteBackFilesystem


class Mount(NamedTuple):
    """The parts of a mount that its process needs."""

    fs: Filesystem
    """Answers the requests for the mounted directory."""
    live: Context
    """Its nodes and open files."""
    journal: Journal | None = None
    snapshots: SnapshotDirectory | None = None

    @property
    def has_lost_changes(self) -> bool:
        """Whether write-back has failed."""
        return self.journal is not None and self.journal.failure is not None

    @property
    def progress(self) -> tuple[int, ...]:
        """Numbers that change while the mount succeeds in storing something."""
        shared = self.live.table.shared
        batches = self.journal.batches_total if self.journal is not None else 0
        uploads = shared.requests.core.storage.outcomes.successes
        return batches, uploads, shared.memory.written_bytes, len(self.unstored())

    def unstored(self) -> list[str]:
        """Return the paths with changes that the end of this process would lose."""
        files = self.live.table.files.values()
        paths = [one.path for one in files if one.contents.changes and not one.contents.unnamed]
        return [*paths, "/"] if self.journal is not None and self.journal.has_unsent else paths


def live_mount(
    client: AsyncClient,
    top: Top,
    how: Settings,
    kernel: Notifications,
    touch: Touch,
    cover: Cover | None,
    owner: tuple[int, int] | None,
) -> Mount:
    """Build a mount whose permissions the cluster checks. `Context` describes the arguments."""
    client.core.storage.outcomes.await_refusals(has_read_only_keys=how.has_read_only_keys)
    live = LiveFilesystem(
        client,
        top,
        valid_s=how.valid_s,
        absent_s=how.absent_s,
        memory=Memory(how.memory_bytes),
        wait_s=how.wait_s,
        cover=cover,
        owner=owner,
        kernel=kernel,
        delegates=bool(how.cache_metadata),
        watches=how.watches,
        caches_locks=bool(how.cache_locks),
        touch=touch,
    )
    if top.snapshot is not None:
        return Mount(live, live)
    if how.write_back:
        fs = WriteBackFilesystem(live)
        return Mount(fs, live, fs.journal, SnapshotDirectory(client, fs, live))
    return Mount(live, live, None, SnapshotDirectory(client, live, live))


def snapshot_mount(
    client: AsyncClient, top: Top, how: Settings, kernel: Notifications, touch: Touch
) -> Mount:
    """Build the mount of a snapshot that all users may read. The kernel checks the permissions."""
    client.core.storage.outcomes.await_refusals(has_read_only_keys=True)
    memory = Memory(how.memory_bytes)
    fs = SnapshotFilesystem(
        client, top, memory=memory, kernel=kernel, wait_s=how.wait_s, touch=touch
    )
    return Mount(fs, fs)
