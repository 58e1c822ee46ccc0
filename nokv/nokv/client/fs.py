"""The asynchronous client: `AsyncClient`, with the methods that change the namespace."""

from __future__ import annotations

import asyncio
import os
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Final, Self, TypeVar, cast

from nokv.client import arguments
from nokv.client.arguments import Device, Encoding, Globs, Places, Time, checked_methods
from nokv.client.buckets.export_results import ExportResult, OnExported
from nokv.client.buckets.sources import Sources
from nokv.client.cluster.calls import change, is_time, needs_snapshot, on_its_shard
from nokv.client.cluster.continuous_backup import BackupStatus, backup_status
from nokv.client.cluster.core import Core
from nokv.client.cluster.shard_routing import on_shard
from nokv.client.cluster.status import ShardStatus, status_of
from nokv.client.copying import copy_file, move_between_views
from nokv.client.copying.ranges import Origin
from nokv.client.copying.s3_labels import label_copy
from nokv.client.entries import file_type
from nokv.client.fields import FIELDS, decode_fields, encode_fields
from nokv.client.files import local_tree, segmented_upload
from nokv.client.files.compaction import append_or_create, propose_part
from nokv.client.files.file_objects import AsyncWriter
from nokv.client.files.foreign_origins import need_origins
from nokv.client.files.locks import AsyncLock
from nokv.client.files.publish import Mode, OnFile, publish_files, run
from nokv.client.files.publish import Published as PublishedSet
from nokv.client.files.publish_plan import Plan, PlannedFile, plan_files
from nokv.client.files.quota_check import ROOM_BYTES, check_room
from nokv.client.files.umask import umask_in
from nokv.client.files.upload import (
    BodyUpload,
    FileInfo,
    begin_upload,
    file_info,
    uploading,
)
from nokv.client.paths import (
    AnyPath,
    Paths,
    at,
    components,
    decode_name,
    encode_name,
    is_root,
    join,
    needs_directory,
    plain_path,
    shown_path,
    split,
    split_file,
    split_old,
    texts,
)
from nokv.client.readonly import PinnedView, SnapshotView
from nokv.client.reads import ReadHandle
from nokv.client.restoring.listing import OnChange, OnMixed
from nokv.client.restoring.losses import Losses, losses
from nokv.client.restoring.recent_writes import OnRecent, report_recent
from nokv.client.restoring.results import Restored
from nokv.client.shard_placement import ShardSet
from nokv.client.space.report import Space, measure_space
from nokv.client.tokens import Tokens
from nokv.client.training.checkpoints import Checkpoints
from nokv.client.training.drafts import Drafts
from nokv.client.trash import TrashCan
from nokv.client.trees.copy_tree import CopyTree
from nokv.client.trees.outcomes import OnOutcome, reporting
from nokv.client.trees.overwrite_rules import Rules
from nokv.client.trees.put_tree import Locals, PutTree
from nokv.client.trees.walk import OnStart
from nokv.client.versions.clones_workspaces import (
    Workspaces,
    clone_to,
    followed,
    pin_view,
    replace_contents,
)
from nokv.client.versions.diff import Comparison, Difference
from nokv.client.versions.file_history import Generation, history, refuse_given_up
from nokv.client.versions.history_view import past_of
from nokv.client.versions.links import need_same_way
from nokv.client.versions.log_lineage import Lineage, Log, Logs
from nokv.client.versions.merging import merger
from nokv.client.versions.merging.merger import Directory, Wishes
from nokv.client.versions.merging.results import MergeResult, OnPlan
from nokv.client.versions.private_copies import Runs
from nokv.client.versions.schedules import Schedules
from nokv.client.versions.snapshots import LEASE_S, Snapshots, lease_ns
from nokv.client.versions.stored_imports import StoredImports, may_have_imports
from nokv.client.versions.timeline import Timeline, timeline
from nokv.errors import (
    AlreadyExists,
    CrossesShard,
    CrossesView,
    DeadlineExceeded,
    InvalidArgument,
    NoAttribute,
    NotADirectory,
    NotFound,
    NotSupported,
    PredicateFailed,
    Remedy,
    ResultTooLarge,
    SessionExpired,
    Unavailable,
    quoted,
)
from nokv.objects.transfer.upload import Progress
from nokv.objects.transfer.upload_sources import SourceLike, WithHoles, refuse_text
from nokv.types.commands import (
    TIME_NOW,
    BulkCreate,
    Create,
    GenerationIs,
    Link,
    Mkdir,
    Mknod,
    Op,
    PinView,
    Predicate,
    PublishMode,
    RemoveTree,
    RemoveXattr,
    Rename,
    RenameFlag,
    Rmdir,
    SetAttr,
    SetXattr,
    Symlink,
    Unlink,
    UnpinView,
    VersionIs,
    XattrFlag,
)
from nokv.types.copies import NO_LIMIT, Copy, CopyMode, GetQuota, QuotaReply, SetQuota
from nokv.types.formats import PIN_BELOW_FORMAT
from nokv.types.reads import BackupRow, BackupsReply, ListBackups
from nokv.types.results import Made, MadeMany, Published, Result
from nokv.types.shards import shard_of
from nokv.types.values import At, Attr, FileType
from nokv.types.views import Rollback, ViewMade
from nokv.wire.codec import checked, expect

T = TypeVar("T")

FILE_MODE: Final = 0o644
DIRECTORY_MODE: Final = 0o755

PARENTS_TOGETHER_MAX: Final = 32
"""Deeper parents are created one by one, because a batch of them would hold up other clients."""

LASTING: Final = (bytes, bytearray, memoryview, os.PathLike)
"""Sources that can be read again."""


NOW: Final = TIME_NOW
"""A time argument of `utime`: the cluster's clock at the moment when the command is applied."""


@checked_methods
class AsyncClient(ReadHandle):
    """A connected client, made by `nokv.connect`. Use it from one event loop only.

    Paths are absolute, `str` or `bytes`. Each change is one atomic command, which is applied once
    or not at all, even if the client retries it. Methods raise the errors of `nokv.errors`. After a
    DeadlineExceeded, a change may still be applied.
    """

    # ------------------------------------------------------------ life

    async def close(self) -> None:
        """End the session and close all connections. Open files become unusable."""
        await self._core.close()

    @property
    def _umask(self) -> int:
        return self._core.config.umask

    @property
    def core(self) -> Core:
        """The connections, session and object store that this client's parts share."""
        return self._core

    async def __aenter__(self) -> Self:
        """Return the client."""
        return self

    async def __aexit__(self, *_: object) -> None:
        """Close it."""
        await self.close()

    async def session_id(self) -> int:
        """Return the id of the current session. Open one if necessary."""
        return (await self._core.session(self._options.deadline_s)).id

    def _do(self, op: Op, predicates: tuple[Predicate, ...] = ()) -> Awaitable[Result]:
        return change(self._core, self._options, op, predicates)

    async def _make(self, op: Op, predicates: tuple[Predicate, ...] = ()) -> Attr:
        return expect((await self._do(op, predicates)).value, Made).attr

    # ------------------------------------------------------------ making names

    async def mkdir(
        self,
        path: AnyPath,
        mode: int = DIRECTORY_MODE,
        *,
        parents: bool = False,
        exist_ok: bool = False,
    ) -> Attr:
        """Create a directory and return its attributes.

        Args:
            path: the new directory.
            mode: permission bits, less `ClientConfig.umask`.
            parents: also create missing parents, with mode 0o755.
            exist_ok: do not fail if the directory exists.
        """
        if exist_ok and (is_root(path) or plain_path(path) == join(self._core.root)):
            return await self.stat(path)
        parent, name = split(path)
        try:
            if parents and parent:
                await self._make_parents(parent)
            return await self._make(Mkdir(At(0, 1, parent), name, mode, self._umask))
        except AlreadyExists:
            if not exist_ok:
                raise
            attr = await self.stat(path)
            if file_type(attr) != FileType.DIRECTORY:
                raise
            return attr

    async def _make_parents(self, parent: tuple[bytes, ...]) -> None:
        """Create all ancestors; existing ones are accepted."""
        deep = len(parent) > PARENTS_TOGETHER_MAX
        if deep and await self.exists(join(parent)):
            return
        depths = range(len(self._core.root), len(parent))
        ops = [
            Mkdir(At(0, 1, parent[:depth]), parent[depth], DIRECTORY_MODE, self._umask)
            for depth in depths
        ]
        if ops and (deep or not await self._make_together(ops)):
            for op in ops:
                with suppress(AlreadyExists):
                    await self._do(op)

    async def _make_together(self, ops: Sequence[Mkdir]) -> bool:
        """Create directories in one batch. Return False if they lie on several shards."""
        core, deadline_s = self._core, self._options.deadline_s
        if core.shard or core.shards:
            return False
        session = await core.session(deadline_s)
        if session.stream.full:
            await session.stream.room(deadline_s)
        answers = [session.stream.submit(op, timeout_s=deadline_s) for op in ops]
        last: Result = (await asyncio.gather(*answers))[-1]
        if last.code not in {AlreadyExists.code, CrossesShard.code}:
            checked(last)
        return last.code != CrossesShard.code

    async def create(
        self, path: AnyPath, mode: int = FILE_MODE, *, predicates: tuple[Predicate, ...] = ()
    ) -> Attr:
        """Create an empty file. Raise AlreadyExists if the name is taken."""
        parent, name = split_file(path)
        return await self._make(Create(At(0, 1, parent), name, mode, self._umask), predicates)

    async def bulk_create(
        self, directory: AnyPath, names: Iterable[str | bytes], mode: int = FILE_MODE
    ) -> MadeMany:
        """Create up to 4,096 empty files in one directory: all of them, or none."""
        made = tuple([encode_name(name) for name in names])
        op = BulkCreate(at(directory), made, mode, self._umask)
        return expect((await self._do(op)).value, MadeMany)

    async def mknod(self, path: AnyPath, mode: int, rdev: Device = 0) -> Attr:
        """Create a FIFO, socket, device or regular file. `mode` includes the file type bits."""
        parent, name = split_file(path)
        return await self._make(Mknod(At(0, 1, parent), name, mode, rdev, self._umask))

    async def symlink(self, target: str | bytes, path: AnyPath) -> Attr:
        """Create a symbolic link at `path` that points to `target`."""
        parent, name = split_file(path)
        return await self._make(Symlink(At(0, 1, parent), name, encode_name(target)))

    async def link(self, source: AnyPath, path: AnyPath) -> Attr:
        """Create `path` as a hard link to the file `source`. Symbolic links are not followed."""
        parent, name = split_file(path)
        return await self._make(Link(at(source, follow=False), At(0, 1, parent), name))

    # ------------------------------------------------------------ removing and moving

    async def unlink(
        self,
        path: AnyPath,
        *,
        missing_ok: bool = False,
        predicates: tuple[Predicate, ...] = (),
    ) -> None:
        """Remove a file or symbolic link. With `missing_ok`, ignore a missing path."""
        parent, name = split(path)
        try:
            if needs_directory(path):
                await self.stat(path)  # fails unless it is one
                split_file(path)  # raises IsADirectory
            await self._do(Unlink(At(0, 1, parent), name), predicates)
        except NotFound:
            if not missing_ok:
                raise

    async def remove(self, path: AnyPath, *, missing_ok: bool = False) -> None:
        """Remove a file or symbolic link. Another name for `unlink`."""
        await self.unlink(path, missing_ok=missing_ok)

    async def rmdir(self, path: AnyPath) -> None:
        """Remove an empty directory."""
        parent, name = split_old(path)
        await self._do(Rmdir(At(0, 1, parent), name))

    async def remove_tree(self, path: AnyPath, *, missing_ok: bool = False) -> None:
        """Remove a directory and everything below it in one atomic change."""
        parent, name = split_old(path)
        try:
            await self._do(RemoveTree(At(0, 1, parent), name))
        except NotFound:
            if not missing_ok:
                raise

    async def rename(
        self,
        source: AnyPath,
        target: AnyPath,
        *,
        replace: bool = True,
        exchange: bool = False,
        predicates: tuple[Predicate, ...] = (),
    ) -> None:
        """Rename a file or directory, like renameat2(2).

        A file that moves to another view gets a new inode. A directory cannot leave its view: this
        raises CrossesView.

        Args:
            source: the current path.
            target: the new path.
            replace: replace an existing target by the rules of POSIX; otherwise raise
                AlreadyExists.
            exchange: swap the two paths; `replace` is ignored.
            predicates: additional conditions.
        """
        old, old_name = split_old(source)
        new, new_name = split_old(target)
        if needs_directory(source) or needs_directory(target):
            path = join((*old, old_name))
            if file_type(await self.lstat(path)) != FileType.DIRECTORY:
                message = "{} is not a directory, but a path ends with a slash"
                hint = "give the new path with the name of the file"
                raise NotADirectory(message, decode_name(path), hint=hint)
        flags = RenameFlag.EXCHANGE if exchange else RenameFlag(0 if replace else 1)
        op = Rename(At(0, 1, old), old_name, At(0, 1, new), new_name, int(flags))
        try:
            await self._do(op, predicates)
        except CrossesView as error:
            if isinstance(error, CrossesShard):
                raise
            if exchange:
                message = f"{shown_path(source)} and {shown_path(target)} are in different views"
                hint = "clones, workspaces and rolled-back directories are views; swap within one"
                raise CrossesView(message, hint=hint) from None
            await move_between_views.move_across(
                self._core, self._options, source, target, predicates, replace=replace
            )

    async def move(self, source: AnyPath, target: AnyPath) -> None:
        """Rename without replacing. Raise AlreadyExists if the target exists."""
        await self.rename(source, target, replace=False)

    async def replace(self, source: AnyPath, target: AnyPath) -> None:
        """Rename, and replace an existing target."""
        await self.rename(source, target)

    # ------------------------------------------------------------ attributes

    async def chmod(self, path: AnyPath, mode: int) -> Attr:
        """Set the permission bits of a file or directory."""
        return await self._make(SetAttr(at(path), mode=mode))

    async def chown(
        self, path: AnyPath, uid: int | None = None, gid: int | None = None, *, follow: bool = True
    ) -> Attr:
        """Set the owner, the group, or both. None: leave it unchanged."""
        return await self._make(SetAttr(at(path, follow=follow), uid=uid, gid=gid))

    async def utime(
        self,
        path: AnyPath,
        *,
        atime_ns: Time | None = NOW,
        mtime_ns: Time | None = NOW,
        follow: bool = True,
    ) -> Attr:
        """Set the access and modification times, in ns since 1970.

        -1 means the cluster's current time. None leaves a time unchanged.
        """
        op = SetAttr(at(path, follow=follow), atime_ns=atime_ns, mtime_ns=mtime_ns)
        return await self._make(op)

    async def truncate(self, path: AnyPath, size: int) -> Attr:
        """Shorten a file to `size` bytes, or extend it with zeros."""
        return await self._make(SetAttr(at(path), size=size))

    async def set_flags(self, path: AnyPath, flags: int) -> Attr:
        """Set the inode flags (`nokv.types.values.InodeFlag`). Only root may do this."""
        return await self._make(SetAttr(at(path), flags=flags))

    async def setxattr(
        self, path: AnyPath, name: str | bytes, value: bytes, flags: int = XattrFlag.EITHER
    ) -> None:
        """Set an extended attribute.

        With `flags` 1 the attribute must be new, with 2 it must exist.
        """
        await self._do(SetXattr(at(path), encode_name(name), bytes(value), int(flags)))

    async def removexattr(self, path: AnyPath, name: str | bytes) -> None:
        """Remove an extended attribute. Raise NoAttribute if it is missing."""
        await self._do(RemoveXattr(at(path), encode_name(name)))

    async def set_fields(self, path: AnyPath, /, **fields: object) -> None:
        """Add fields for `nokv find` to those that a file or directory has; None removes one.

        Values are texts, numbers, booleans, or lists and dictionaries of these, also from NumPy and
        PyTorch. They are kept as JSON in the attribute `user.fields`, and hide fields of the same
        names in the file.

        Raises:
            DeadlineExceeded: the file kept changing, as a log does. Nothing was set.
        """
        loop = asyncio.get_running_loop()
        end = loop.time() + self._options.deadline_s
        while True:
            where = at(path)
            attr = await self.stat(path)
            flags, unchanged = XattrFlag.EITHER, [VersionIs(where, attr.version)]
            try:
                found = decode_fields(await self.getxattr(path, FIELDS))
            except NoAttribute:  # other changes of the file then do not matter
                found, flags, unchanged = {}, XattrFlag.CREATE, []
            data = encode_fields(found | fields)
            with suppress(PredicateFailed, AlreadyExists):  # another program changed it meanwhile
                await self._do(SetXattr(where, FIELDS.encode(), data, int(flags)), tuple(unchanged))
                return
            if loop.time() >= end:
                message = f"{shown_path(path)} kept changing, so its fields were not set"
                raise DeadlineExceeded(message, hint="set them on its directory, or later")

    # ------------------------------------------------------------ locks

    def lock(
        self,
        path: AnyPath,
        *,
        shared: bool = False,
        span: tuple[int, int] | None = None,
        timeout_s: float | None = None,
    ) -> AsyncLock:
        """Return an advisory lock of a file or directory: `async with fs.lock(path):`.

        Args:
            path: an existing file or directory. The lock follows it if it is renamed, until
                another file takes this path.
            shared: allow other shared locks at the same time.
            span: (first byte, length) locks a range, like fcntl(2); length 0 means to the end of
                the file. None locks the whole file, like flock(2). Locks of one kind do not
                conflict with locks of the other.
            timeout_s: how many seconds to wait before raising LockHeld. 0: try once. None: wait
                indefinitely.
        """
        return AsyncLock(
            self._core, self._options, at(path), shared=shared, span=span, timeout_s=timeout_s
        )

    # ------------------------------------------------------------ bodies

    @on_its_shard(first=True)
    async def write_bytes(
        self,
        path: AnyPath,
        data: SourceLike,
        *,
        mode: int = FILE_MODE,
        if_generation: int | None = None,
        if_absent: bool = False,
        mtime_ns: Time = NOW,
        predicates: tuple[Predicate, ...] = (),
        progress: Progress | None = None,
    ) -> FileInfo:
        """Write a whole file. Readers see the old contents or the new ones, never a mixture.

        Args:
            path: the file; a symbolic link is followed.
            data: bytes, a `Path` of a local file, a binary file object or an async iterator of
                bytes; not `str`.
            mode: permission bits if this creates the file.
            if_generation: replace only this generation (0: an empty new file), otherwise raise
                GenerationMismatch.
            if_absent: only create the file; raise AlreadyExists if it exists.
            mtime_ns: modification time in ns since 1970; -1: the cluster's current time.
            predicates: additional conditions.
            progress: called with the number of bytes of each stored block.

        Raises:
            UploadFailed, SourceChanged: the upload failed, and the file did not change.
        """
        kind = _publish_mode(if_generation, if_absent=if_absent)
        refuse_text(data)
        parent, _ = split_file(path)  # before the upload
        if isinstance(data, os.PathLike):
            found = await asyncio.to_thread(local_tree.check_file, os.fspath(data))
            if found.st_size >= ROOM_BYTES:
                await self._check_room(path, found.st_size, is_new=if_absent)
            if found.st_size > segmented_upload.SEGMENT_BYTES:
                if if_generation is not None:
                    predicates = (*predicates, GenerationIs(at(path), if_generation))
                return await segmented_upload.write_large(
                    self._core,
                    self._options,
                    path,
                    data,
                    found,
                    mode=mode & ~await umask_in(self._core, self._options, parent),
                    create=if_absent,
                    predicates=predicates,
                    mtime_ns=mtime_ns,
                    progress=progress,
                )
        elif isinstance(data, bytes) and len(data) >= ROOM_BYTES:
            await self._check_room(path, len(data), is_new=if_absent)

        async def write() -> FileInfo:
            # `uploading` would cost a tenth of a small write.
            upload = await begin_upload(self._core, self._options.deadline_s)
            try:
                await self._core.fault_point("upload")
                await upload.upload(data, progress=progress)
                await self._core.fault_point("uploaded")
                return await self._publish_body(
                    upload, path, kind, mode, if_generation or 0, mtime_ns, predicates
                )
            finally:
                await upload.release()

        return await self._in_one_session([data], write)

    put = write_bytes

    async def write_text(self, path: AnyPath, text: str, encoding: Encoding = "utf-8") -> FileInfo:
        """Write a whole file from text. For conditions, encode it and use `write_bytes`."""
        return await self.write_bytes(path, text.encode(encoding))

    async def _in_one_session(
        self, sources: Collection[object], work: Callable[[], Awaitable[T]]
    ) -> T:
        """Run an upload with its publish. If their session ended, as after an outage, start again.

        That needs sources that can be read again, and time before the deadline.

        Raises:
            Unavailable: the directory was placed on another shard just now, and a source cannot be
                read again.
        """
        loop = asyncio.get_running_loop()
        end = loop.time() + self._options.deadline_s
        while True:
            try:
                return await work()
            except SessionExpired:
                if not _are_lasting(sources) or loop.time() >= end:
                    raise
            except CrossesShard as error:
                if _are_lasting(sources):
                    raise
                message = f"{error.message}, which this client has just learned"
                raise Unavailable(message, hint="write the file again") from None

    async def copy(
        self,
        source: AnyPath,
        target: AnyPath,
        *,
        at: str | None = None,
        replace: bool = True,
        follow: bool = False,
    ) -> FileInfo:
        """Copy a file without copying its data.

        The copy is made in one atomic change, whatever its size. A new file gets the permission
        bits of the source less `ClientConfig.umask`, the caller as owner, and the current time.
        Only between directories on different shards does the client copy the data.

        Args:
            source: a regular file, or a symbolic link to one.
            target: the path of the copy.
            at: read `source` in this snapshot, or at this `@TIME`.
            replace: replace an existing file; otherwise raise AlreadyExists.
            follow: if `target` is a symbolic link, replace its file; otherwise refuse it.

        Raises:
            IsADirectory: the source or the target is a directory. Use `clone` for directories.
            SourceChanged: a very large source changed during the copy; nothing was copied.
        """
        try:
            return await copy_file.copy_here(
                self._core, self._options, source, target, at, replace=replace, follow=follow
            )
        except CrossesShard:
            past = self if at is None else self.at(at)
        if replace and not follow and await self.is_symlink(target):  # refused within a shard, too
            message = f"{shown_path(target)} is a symbolic link, not a regular file"
            raise NotSupported(message)
        async with past.open(source) as reader:
            body = reader.body
            data = WithHoles(reader.chunks()) if body.has_holes else reader.chunks()
            mode = await copy_file.mode_of_copy(
                self._core, self._options, body.attr, split_file(target)[0]
            )
            made = await self.write_bytes(target, data, mode=mode, if_absent=not replace)
        if body.attr.etag:
            origin, copy = (
                Origin(*await past.locate(source), body.attr),
                At(path=components(target)),
            )
            await label_copy(self._core, self._options, origin, copy, made.generation)
        return made

    async def copy_range(
        self,
        source: AnyPath,
        target: AnyPath,
        *,
        source_offset: int = 0,
        target_offset: int = 0,
        length: int | None = None,
        at: str | None = None,
    ) -> int:
        """Copy a range between files without copying its data, like copy_file_range(2).

        Up to 64 GiB are copied in one atomic change; a longer range takes several.

        Args:
            source: a regular file.
            target: an existing regular file; it grows if needed.
            source_offset: where to start reading.
            target_offset: where to start writing.
            length: number of bytes; None: up to the end of the source.
            at: read `source` in this snapshot, or at this `@TIME`.

        Returns:
            The number of bytes copied. It is less than `length` only at the end of the source.
        """
        return await copy_file.copy_range(
            self._core, self._options, source, target, source_offset, target_offset, length, at
        )

    async def put_file(
        self,
        local: str | os.PathLike[str],
        path: AnyPath,
        *,
        if_generation: int | None = None,
        if_absent: bool = False,
        keep_times: bool = False,
        progress: Progress | None = None,
    ) -> FileInfo:
        """Upload a local file with its permission bits.

        Args:
            local: the local file.
            path: the file to write.
            if_generation, if_absent, progress: as in `write_bytes`.
            keep_times: also copy the modification time.

        Raises:
            SourceChanged: the local file changed during the upload; nothing was published.
        """
        found = await asyncio.to_thread(local_tree.check_file, os.fspath(local))
        return await self.write_bytes(
            path,
            Path(local),
            mode=local_tree.mode_of(found),
            if_generation=if_generation,
            if_absent=if_absent,
            mtime_ns=local_tree.mtime_of(found) if keep_times else NOW,
            progress=progress,
        )

    async def put_files(
        self,
        files: Sequence[tuple[str | os.PathLike[str], AnyPath]],
        *,
        if_absent: bool = False,
        keep_times: bool = False,
    ) -> list[FileInfo]:
        """Upload several local files in one atomic change, with their permission bits.

        For small files, this is much faster than `put_file`.

        Args:
            files: pairs of a local path and the path to write. The directories must exist. The
                files must fit one log entry: about 2,000 small ones do.
            if_absent, keep_times: as in `put_file`.

        Raises:
            The errors of `put_file`; then none of the files was written.
            InvalidArgument: two of the files have the same path.
            NotSupported: one of the paths is a symbolic link.
        """

        def planned(local: str | os.PathLike[str], path: AnyPath) -> PlannedFile:
            found, (parent, name) = local_tree.check_file(os.fspath(local)), split_file(path)
            mtime_ns = local_tree.mtime_of(found) if keep_times else NOW
            mode = local_tree.mode_of(found)
            return PlannedFile((*parent, name), Path(local), found.st_size, mode, mtime_ns, found)

        plan = await asyncio.to_thread(lambda: [planned(*pair) for pair in files])
        mode = PublishMode.CREATE if if_absent else PublishMode.REPLACE
        return await on_shard(
            self._core,
            self._options,
            tuple([at(path) for _, path in files]),
            lambda core: self._in_one_session(
                (), lambda: publish_files(core, self._options, plan, mode)
            ),
            ask=True,
        )

    async def _check_room(self, path: AnyPath, n_bytes: int, *, is_new: bool) -> None:
        await check_room(self._core, self._options, path, n_bytes, is_new=is_new)

    async def _publish_body(
        self,
        upload: BodyUpload,
        path: AnyPath,
        kind: PublishMode,
        mode: int,
        if_generation: int = 0,
        mtime_ns: int = NOW,
        predicates: tuple[Predicate, ...] = (),
    ) -> FileInfo:
        parent, name = split_file(path)
        op = upload.op(
            At(0, 1, parent),
            name,
            kind,
            file_mode=mode,
            if_generation=if_generation,
            mtime_ns=mtime_ns,
            umask=self._umask,
        )
        try:
            result = await upload.publish(op, predicates)
            is_link = result.code == NotSupported.code
        except CrossesShard:  # a link into the shard that `upload` was made for
            is_link = True
            if kind == PublishMode.CREATE:
                raise
        if is_link and kind != PublishMode.CREATE:
            # The name may be a symbolic link: let the state machine resolve it.
            op = upload.op(at(path), b"", kind, if_generation=if_generation, mtime_ns=mtime_ns)
            result = await upload.publish(op, predicates)
        return file_info(upload, checked(result))

    @on_its_shard(first=True)
    async def append(self, path: AnyPath, data: SourceLike) -> FileInfo:
        """Append bytes to an existing file. `FileInfo.offset` is the position of the first one."""
        try:
            return await self._write_part(path, data, PublishMode.APPEND, 0)
        except NotFound as error:
            error.hint = error.hint or "create the file first, or open it with mode 'ab'"
            raise

    @on_its_shard(first=True)
    async def patch(self, path: AnyPath, offset: int, data: SourceLike) -> FileInfo:
        """Overwrite bytes of an existing file, starting at `offset`. The file grows if needed.

        Several clients can patch different ranges of a file at the same time.
        """
        return await self._write_part(path, data, PublishMode.PATCH, offset)

    async def _write_part(
        self, path: AnyPath, data: SourceLike, kind: PublishMode, offset: int
    ) -> FileInfo:
        async def write() -> FileInfo:
            async with uploading(self._core, self._options) as upload:
                await self._core.fault_point("upload")
                await upload.upload(data, offset=offset, sha256=False)
                await self._core.fault_point("uploaded")
                assert upload.body is not None
                size = offset + upload.body.length
                op = upload.op(at(path), b"", kind, size=size)
                result = await propose_part(self._core, self._options, upload, op)
                return file_info(upload, checked(result))

        return await self._in_one_session([data], write)

    @arguments.checked
    @on_its_shard(first=True)
    async def _open_writer(self, path: AnyPath, kind: str) -> AsyncWriter:
        split_file(path)
        upload = await begin_upload(self._core, self._options.deadline_s)

        async def finish(done: BodyUpload) -> FileInfo:
            async def create() -> FileInfo:
                return await self._publish_body(done, path, PublishMode.CREATE, FILE_MODE)

            if kind == "x":
                return await create()
            if kind == "w":
                return await self._publish_body(done, path, PublishMode.REPLACE, FILE_MODE)
            op = done.op(at(path), b"", PublishMode.APPEND)
            return await append_or_create(self._core, self._options, done, op, create)

        return AsyncWriter(decode_name(encode_name(os.fspath(path))), upload, finish)

    # ------------------------------------------------------------ trees, file by file

    async def put_tree(
        self,
        sources: Locals,
        path: AnyPath,
        *,
        recursive: bool = True,
        replace: bool = True,
        update: bool = False,
        keep_times: bool = False,
        parents: bool = False,
        on_start: OnStart | None = None,
        progress: Progress | None = None,
        on_outcome: OnOutcome | None = None,
    ) -> None:
        """Upload files and directories like `nokv put -r`.

        After an error the copy continues with the other files, and raises the first error at its
        end. For one atomic change, use `publish_tree`.

        Directories are merged, and files replace files. Links in a tree are copied as links, and
        nothing is written through a link in the target.

        Args:
            sources: a local path, or a list of them. `DIR/.` means the contents of a directory.
            path: a new path, or an existing directory that gets the sources under their names.
            recursive: copy directories too; otherwise they fail.
            replace: replace existing files and links; otherwise they fail.
            update: keep a regular file that is newer, or has the same time and size.
            keep_times: copy the modification times of files; `update` does that too.
            parents: create the missing directories of `path`.
            on_start: called with the number of files to transfer and their bytes.
            progress: called with the number of bytes of each piece that was transferred.
            on_outcome: called with the `Outcome` of each name. It receives the errors of single
                names, which are then not raised.

        Raises:
            UsageError: two sources have the same name.
            NotADirectory: the target is not a directory, but several sources require one.
        """
        rules = Rules(recursive, replace, update)
        paths = [os.fspath(one) for one in (sources if isinstance(sources, list) else [sources])]
        with reporting(on_outcome) as report:
            tree = PutTree(self, rules, report, progress, keep_times=keep_times)
            await tree.run(paths, texts(path)[0], on_start, parents=parents)

    async def copy_tree(
        self,
        sources: Paths,
        target: AnyPath,
        *,
        at: str | None = None,
        recursive: bool = True,
        replace: bool = True,
        preserve: bool = False,
        keep_links: bool = False,
        force: bool = False,
        on_start: OnStart | None = None,
        on_outcome: OnOutcome | None = None,
    ) -> None:
        """Copy files and directories like `nokv cp -r`.

        Each file is copied as by `copy`. The rules and other arguments are those of `put_tree`. To
        copy a directory at once, use `clone`.

        Args:
            at: read the sources in this snapshot, or at this `@TIME`.
            preserve: keep modes, times and extended attributes; for root, also owners. If that
                fails for a directory or link, `on_outcome` is called again with the error.
            keep_links: copy a source that is a link as a link, instead of following it.
            force: also copy a directory that `is_incomplete`.
        """
        rules = Rules(recursive, replace, keep_links=keep_links, force=force)
        past = None if at is None else self.at(at)
        if past is not None:
            await past.top()  # raise once if it is missing
        with reporting(on_outcome) as report:
            check = None if past is None else partial(need_same_way, self, past)
            tree = CopyTree(past or self, past.name if past else None, self, rules, report, check)
            async with past.held() if past else nullcontext():
                await tree.run(texts(sources), texts(target)[0], on_start, preserve=preserve)

    async def export_tree(
        self,
        path: AnyPath,
        url: str,
        *,
        at: str | None = None,
        delete: bool = False,
        allow_empty: bool = False,
        force: bool = False,
        dry_run: bool = False,
        endpoint: str = "",
        region: str = "",
        profile: str = "",
        kms_key: str = "",
        on_start: OnStart | None = None,
        progress: Progress | None = None,
        on_outcome: OnExported | None = None,
    ) -> ExportResult:
        """Write one version of a directory to a bucket as plain objects, like `nokv export`.

        A repeated call sends only the files that differ. [Export](../guides/export.md) has the
        rules.

        Args:
            path: the directory.
            url: `s3://BUCKET/PREFIX`; the bucket must exist.
            at: read the directory in this snapshot.
            delete: delete each object in the manifest whose file is gone, unless a file fails.
            allow_empty: let `delete` proceed although the directory has no files.
            force: export it even if it, or a workspace in it, `is_incomplete`.
            dry_run: report the outcomes, and change nothing.
            endpoint: URL of the server, or "aws"; empty: the profile's endpoint, or else the
                volume's.
            region: the bucket's region, if its server does not name it.
            profile: the AWS profile with the credentials; empty: the usual ones.
            kms_key: the KMS key with which the server encrypts the objects. If it is empty and the
                target is in the volume's bucket, the volume's key is used.
            on_start: called with the number of objects to write and their bytes.
            progress: called with the number of bytes of each piece that was written.
            on_outcome: called for each key. Without it, the first failure is raised at the end.

        Raises:
            InvalidArgument: the target overlaps a source, or the volume's own prefix.
            Forbidden: the client has a token.
            VersionNotPinned: the session or the snapshot has ended; call it again.
        """
        from nokv.client.buckets import export, s3_urls  # botocore loads slowly

        wishes = export.Wishes(
            at, delete, allow_empty, force, dry_run, on_start, progress, on_outcome, kms_key=kms_key
        )
        target = await s3_urls.locate(self._core, url, endpoint, region, profile)
        return await export.export(self, self._options, plain_path(path), target, wishes)

    # ------------------------------------------------------------ publishing several files

    async def publish(
        self,
        path: AnyPath,
        files: Mapping[str, SourceLike],
        mode: Mode = "create",
        *,
        progress: Progress | None = None,
        trash: bool = False,
        reuse: bool = True,
    ) -> PublishedSet:
        """Publish a directory of files in one atomic change.

        Args:
            path: the directory.
            files: maps relative paths to contents: bytes, `Path`s of local files, binary file
                objects or async iterators of bytes.
            mode: "create": the path must be free. "replace": the files replace the contents of an
                existing directory, which keeps its owner, mode, attributes, quota and snapshots.
                "merge": add the files to an existing directory and replace those of the same name.
                A merge that is too large for one log entry raises TooLarge before anything is
                uploaded.
            progress: called with the number of bytes of each stored block.
            trash: with "replace", move the old contents to the trash (`Published.replaced`) instead
                of deleting them.
            reuse: with "replace", do not upload files whose SHA-256 the directory has already,
                if their objects exist. Pass False to repair objects that are damaged.

        Raises:
            UploadFailed, SourceChanged: nothing was published, and uploaded objects are deleted.
        """
        plan = await asyncio.to_thread(plan_files, files, FILE_MODE, DIRECTORY_MODE)
        return await self._publish_plan(path, plan, mode, progress, trash=trash, reuse=reuse)

    async def publish_tree(
        self,
        local: str | os.PathLike[str],
        path: AnyPath,
        mode: Mode = "create",
        *,
        skip_special: bool = False,
        progress: Progress | None = None,
        trash: bool = False,
        reuse: bool = True,
        on_file: OnFile | None = None,
    ) -> PublishedSet:
        """Publish a local directory in one atomic change.

        Symbolic links, permission bits and modification times are preserved.

        Args:
            local: the local directory.
            path: the directory to publish.
            mode, trash, reuse: as in `publish`.
            skip_special: skip FIFOs, sockets and devices; otherwise raise NotSupported.
            progress: called with the number of bytes of each stored block.
            on_file: after the publish, called with the relative path and the `FileInfo` of each
                file. `files` of the result is then empty, so memory does not grow with the tree.

        Raises:
            SourceChanged: a file changed during the upload; nothing was published.
            NotSupported: the tree contains a FIFO, socket or device.
        """
        plan = await asyncio.to_thread(local_tree.scan, os.fspath(local), skip_special=skip_special)
        return await self._publish_plan(
            path, plan, mode, progress, trash=trash, reuse=reuse, on_file=on_file
        )

    @on_its_shard(first=True)
    async def _publish_plan(
        self,
        path: AnyPath,
        plan: Plan,
        mode: Mode,
        progress: Progress | None,
        *,
        trash: bool,
        reuse: bool,
        on_file: OnFile | None = None,
    ) -> PublishedSet:
        given = plan.files if isinstance(plan.files, list) else []  # a scan finds only paths
        return await self._in_one_session(
            [file.source for file in given],
            lambda: run(
                self._core,
                self._options,
                path,
                plan,
                mode,
                progress,
                trash=trash,
                reuse=reuse,
                on_file=on_file,
            ),
        )

    # ------------------------------------------------------------ quotas

    async def status(self) -> tuple[ShardStatus, ...]:
        """Return the role, lag and health of each node, for each shard.

        It asks every node directly, so it also answers while the cluster has no majority.
        """
        return await status_of(self._core.router)

    async def backups(self) -> tuple[BackupRow, ...]:
        """Return the cluster's records of complete backups that it still keeps, oldest first.

        It does not look into the bucket, as `nokv backup verify` does. A token may not call it.
        """
        reply = await self._core.read(ListBackups(), BackupsReply)
        return tuple(row for row in reply.rows if row.complete and not row.ended_cluster_ns)

    async def backup_status(self) -> tuple[BackupStatus, ...]:
        """Return whether continuous backup is on, and how far it is behind, for each shard."""
        return tuple([one async for one in backup_status(self._core)])

    async def quota(self, path: AnyPath) -> QuotaReply:
        """Return the quota of a directory (0: no limit) and its current usage."""
        return await self._ask(GetQuota(at(path)), QuotaReply)

    async def space(self, *, progress: Progress | None = None) -> Space:
        """Return the live, retained and dead bytes of the whole volume, and what retains them.

        This reads the map of every file, so it takes minutes for ten million files. Changes made
        meanwhile may be counted in part. `progress` receives the number of records in each page.

        Raises:
            Forbidden: the client has an access token.
            NotSupported: the cluster is too old.
        """
        return await measure_space(self._core, progress)

    async def set_quota(
        self, path: AnyPath, *, entries: int | None = None, size_bytes: int | None = None
    ) -> None:
        """Set the quota of a directory. An omitted argument removes that limit.

        Changes that would exceed a limit raise QuotaExceeded. Existing files are not affected.

        Args:
            path: the directory.
            entries: maximum number of entries below it, at any depth.
            size_bytes: maximum total size of the files below it. A file counts once for each name.

        Raises:
            NotPermitted: the caller is not root.
        """
        for limit in (entries, size_bytes):
            if limit is not None and limit < 1:
                message = f"a quota must be at least 1, got {limit}"
                raise InvalidArgument(message, hint=Remedy.NO_LIMIT)
        op = SetQuota(at(path), entries or NO_LIMIT, size_bytes or NO_LIMIT)
        await self._do(op)

    # ------------------------------------------------------------ snapshots, clones and other parts

    @property
    def trash(self) -> TrashCan:
        """The trash: put, list, restore, empty, keep."""
        return TrashCan(self._core, self._options)

    @property
    def runs(self) -> Runs:
        """Private copies of directories: start, list, diff, accept, discard."""
        return Runs(self._core, self._options, self.restore)

    @property
    def drafts(self) -> Drafts:
        """Publishes by many processes: begin, commit, discard."""
        return Drafts(self._core, self._options)

    @property
    def checkpoints(self) -> Checkpoints:
        """The steps of training runs: begin, commit, steps, best, hold."""
        return Checkpoints(self._core, self._options, self._make_parents)

    @property
    def shards(self) -> ShardSet:
        """The shards: list, add, remove, and the directories that are placed on them."""
        return ShardSet(self._core, self._options)

    @property
    def tokens(self) -> Tokens:
        """The access tokens: create, list, extend, revoke, own."""
        return Tokens(self._core, self._options)

    @property
    def sources(self) -> Sources:
        """Files that lie in other buckets: import_tree, refresh, copy; list, add, remove."""
        return Sources(self._core, self._options, self._make_parents)

    @property
    def snapshots(self) -> Snapshots:
        """The snapshots of the volume: create, get, list, renew, delete."""
        return Snapshots(self._core, self._options)

    @property
    def schedules(self) -> Schedules:
        """The schedules of snapshots: set, list, remove."""
        return Schedules(self._core, self._options)

    @property
    def workspaces(self) -> Workspaces:
        """The workspaces: create, convert, list, delete."""
        return Workspaces(self._core, self._options)

    def at(self, snapshot: str) -> SnapshotView:
        """Return a read-only handle of a snapshot. Paths stay absolute, as in the live tree.

        The handle looks the snapshot up at its first call. A time such as `@14:05` or `@20m`
        selects the newest state of [the history](../guides/get-files-back.md) up to then. Reads
        raise VersionNotPinned if the history does not reach that time.
        """
        return past_of(self._core, self._options, snapshot)

    async def clone(
        self, source: AnyPath, target: AnyPath, *, at: str | None = None, keep_base: bool = False
    ) -> ViewMade:
        """Create a writable copy of a directory of any size, without copying data.

        Args:
            source: the directory to copy.
            target: a path that does not exist yet.
            at: copy this snapshot of `source`. It must be a snapshot of that path or of the same
                directory, not of an ancestor.
            keep_base: keep the cloned state as a snapshot, so that `merge` still works after the
                cluster has flattened the clone.

        Raises:
            AlreadyExists: the target exists.
            NotFound: the source or the snapshot does not exist.
            QuotaExceeded: the copy exceeds a quota above the target.
        """
        parent, name = split(target)
        core, options = self._core, self._options
        return await clone_to(
            core, options, source, At(0, 1, parent), name, at, keep_base=keep_base
        )

    async def merge(
        self,
        source: AnyPath,
        target: AnyPath,
        *,
        dry_run: bool = False,
        ours: Globs = (),
        theirs: Globs = (),
        ignore: Globs = (),
        text: bool = False,
        replace: bool = False,
        message: str = "",
        keep_s: float = LEASE_S,
        force: bool = False,
        expect: str | None = None,
        git: str | None = None,
        chown: bool = False,
        skip_ignored: bool = False,
        on_plan: OnPlan | None = None,
    ) -> MergeResult:
        """Bring the changes of a clone into its origin, or those of the origin into the clone.

        The target keeps its own changes. It changes in place, all at once or not at all, and the
        cost depends on the number of changes in the source. A later merge brings only what is new.

        Args:
            source: the directory whose changes are taken. It remains as it is.
            target: the directory that changes.
            dry_run: only find the changes and conflicts, and check rights, quotas and locks.
            ours: resolve conflicts at paths that match these patterns in favour of the target.
                Patterns are as in `.gitignore`, but without `!`.
            theirs: likewise, in favour of the source. If both match, the longer pattern wins; at
                equal length, `ours` wins.
            ignore: patterns of paths to leave out of the merge.
            text: first try to merge text files by lines, with `git merge-file`.
            replace: if the merge is too large for one command, replace the target as
                `runs.accept` does. Files that are open in it become Stale.
            message: a note that `log` shows.
            keep_s: how long `undo_merge` is possible, in seconds.
            force: merge the source even if it is incomplete (`workspaces.is_incomplete`).
            expect: `MergeResult.expect` of a dry run with the same options. The merge then makes
                exactly the changes of that dry run, or none.
            git: `branch` leaves HEAD, branches and index of the target's repositories as they are,
                and brings the commits as refs. `auto` lets them follow the source where that loses
                nothing. `files` merges `.git` like any directory, with its hooks and config. The
                default is `auto`, and `branch` for a sandboxed copy.
            chown: give the merged entries to the target's owner, without their set-id bits. Only
                that owner and root may do this.
            skip_ignored: leave out what the target's git ignores, unless either side tracks it.
            on_plan: called with the planned result before each attempt to change the target.

        Raises:
            InvalidArgument: neither directory is a clone of the other, or a pattern is ambiguous.
            MergeConflict: the error's `conflicts` lists all conflicts. A locked file counts as one.
            NotFound: the base is gone, because the clone was flattened.
            PermissionDenied: the caller may not read a change, or may not make it in the target.
            PredicateFailed: other clients kept changing the affected files of the target. With
                `expect`: the source, or its effect on the target, has changed.
            QuotaExceeded: the result is too large for a quota.
            ResultTooLarge: the merge needs `replace`.
        """
        wishes = Wishes(
            dry_run, ours, theirs, ignore, text, replace, message, keep_s, force,
            expect=expect, git=git, chown=chown, skip_ignored=skip_ignored, on_plan=on_plan,
        )  # fmt: skip
        sides = Directory.of(source), Directory.of(target)
        return await merger.merge(self._core, self._options, *sides, wishes)

    async def undo_merge(
        self,
        path: AnyPath,
        merge: int,
        *,
        dry_run: bool = False,
        ours: Globs = (),
        theirs: Globs = (),
        ignore: Globs = (),
        text: bool = False,
        replace: bool = False,
        message: str = "",
        keep_s: float = LEASE_S,
        expect: str | None = None,
        git: str | None = None,
        on_plan: OnPlan | None = None,
    ) -> MergeResult:
        """Reverse a merge, and keep what has changed since. The clone can then be merged again.

        The undo is itself a merge, whose source is the state before the original merge. It has the
        options and errors of `merge`.

        Args:
            path: the merge's target.
            merge: its `id`.

        Raises:
            NotFound: the directory has no such merge, or it is too old.
        """
        if not merge:
            reason = "0 is no merge: it was a dry run, or there was nothing to merge"
            raise InvalidArgument(reason)
        wishes = Wishes(
            dry_run, ours, theirs, ignore, text, replace, message, keep_s,
            expect=expect, git=git, on_plan=on_plan,
        )  # fmt: skip
        return await merger.merge(self._core, self._options, merge, Directory.of(path), wishes)

    async def rollback(
        self,
        path: AnyPath,
        snapshot: str,
        *,
        keep_s: float = LEASE_S,
        on_recent: OnRecent | None = None,
    ) -> str:
        """Restore a directory from its snapshot, in one atomic change for any size.

        The replaced state is kept in an automatic snapshot. Files open in it become Stale. The
        directory keeps its quota; directories below it get the quotas of the snapshot.
        If the snapshot is older than `sources.copy`, the call then stores those bytes again.

        The directory becomes a view, so no directory can be renamed into it or out of it. To undo
        a mistake while other programs work there, use `restore`.

        Args:
            path: the directory; not the root.
            snapshot: the name of a snapshot of this directory or of what was at this path.
            keep_s: lease of the automatic snapshot, in seconds.
            on_recent: called with `RecentWrites` before the change, if there are any.

        Returns:
            The name of the automatic snapshot. `rollback(path, name)` undoes this rollback.

        Raises:
            InvalidArgument: the snapshot is of another directory, or the path is the root.
            NotFound: the directory or the snapshot does not exist.
            NotPermitted: only the directory's owner and root may do this.
        """
        if is_time(snapshot):
            raise needs_snapshot()
        keep_ns = lease_ns(keep_s, hold=False)

        def roll_back(parent: At, name: bytes) -> Op:
            return Rollback(parent, name, snapshot, plain_path(path), keep_ns)

        if on_recent is not None:
            await report_recent(self._core, self._options, decode_name(plain_path(path)), on_recent)
        try:
            has_imports = await may_have_imports(self._core)
            undo = await replace_contents(self._core, self._options, path, roll_back)
        except CrossesShard as error:
            if await self._core.shards.below(plain_path(path)):
                raise
            name = quoted(shown_path(path))
            hint = f"copy what you need: nokv cp -r --at {snapshot} {name}/SOME {name}"
            raise error.reworded(hint=hint) from None
        if has_imports:
            stored = StoredImports(self._core, self._options, At(path=components(path)), path)
            await stored.find(undo, snapshot)
            await stored.keep()
        return undo

    async def restore(
        self,
        path: Places,
        at: str,
        *,
        only_missing: bool = False,
        dry_run: bool = False,
        on_change: OnChange | None = None,
        on_mixed: OnMixed | None = None,
        on_recent: OnRecent | None = None,
        on_outcome: OnOutcome | None = None,
    ) -> Restored:
        """Bring files or directories back to an earlier state, like `nokv rollback --copy`.

        It changes only the names that differ, each one atomically, and copies no data. Replaced and
        removed names go to the trash. After an interruption, call it again.

        Args:
            path: a file or directory, or a list of them. They may have been removed. A link means
                the link itself. The root is refused.
            at: a snapshot that contains them, or a time of the history such as `@14:05`.
            only_missing: add the missing names, and leave all others as they are. It skips names in
                a git repository that has changed, and the journals of a database that has changed,
                unless `path` names them or the repository.
            dry_run: change nothing, and report what would change.
            on_change: called with a kind and a path for each name. The kind is a field of
                `Restored`, or `skipped`.
            on_mixed: called before any change, if `only_missing` adds names to a tree that has
                changed otherwise. It gets them as `Listed`, and may raise to stop the restore.
            on_recent: called with the `RecentWrites` that will go to the trash, if there are any.
            on_outcome: called for each name that was changed or has failed. A name that the caller
                may not read in the past fails, and remains. Without `on_outcome`, the first
                failure is raised at the end.

        Raises:
            NotFound: a path did not exist then; nothing was changed.
            NotADirectory: a path leads through a link that has replaced a name since.
            QuotaExceeded: the result would not fit; nothing was changed.
            VersionNotPinned: the history does not reach that time; nothing was changed.
        """
        from nokv.client.restoring.restore import Listeners, restore

        paths = path if isinstance(path, list | tuple) else [cast("AnyPath", path)]
        if not paths:
            raise InvalidArgument("restore: path is an empty list", hint="give at least one path")
        targets, past = [decode_name(plain_path(one)) for one in paths], self.at(at)
        with reporting(on_outcome) as report:
            listeners = Listeners(report, on_change or (lambda *_: None), on_mixed, on_recent)
            async with past.held():
                return await restore(
                    self,
                    self._options,
                    targets,
                    past,
                    listeners,
                    only_missing=only_missing,
                    dry_run=dry_run,
                )

    # ------------------------------------------------------------ the past

    def diff(
        self,
        left: AnyPath,
        right: AnyPath | None = None,
        below: str | bytes = "",
        *,
        expand: bool = True,
    ) -> AsyncIterator[Difference]:
        """Yield the changes from `left` to `right`, ordered by path.

        The cost depends on the number of changes, not on the size of the directories. A moved
        directory is one rename.

        Directories without common inodes are compared by name, for example after a publish replaced
        the contents. Files of equal size are then compared by SHA-256, or else by their bytes.
        Their times and extended attributes are not compared.

        Changes below a directory that the caller may not read on one side are left out.

        The present can change during the comparison. To compare fixed states, use two snapshots.

        Args:
            left: the name of a snapshot, or an absolute path for its present state. `@TIME` means
                the other side's path at that time, which is compared by name.
            right: likewise; None: the present state of the directory of the snapshot `left`.
            below: compare only this relative path, which one side may lack.
            expand: also yield the contents of added and deleted directories. Otherwise yield only
                the directory, with totals in `Seen.entries` and `Seen.size`.

        Raises:
            InvalidArgument: the two sides are different files, or an argument is wrong.
            NotFound: a snapshot or path does not exist.
            ResultTooLarge: there are more than 1,000,000 changes.
            SnapshotGone: a snapshot was deleted or expired during the comparison.
        """
        return Comparison(self._core, self._options).diff(left, right, below, expand=expand)

    async def history(self, path: AnyPath) -> list[Generation]:
        """Return the generations of a file that can still be read.

        The current one comes first. Those that the history, snapshots, clones, backups, pins and
        open files retain follow, newest first. `revert` accepts those with `Generation.revertible`.
        A copy made by `cite` is a separate file, so it is not listed.

        Raises:
            NotFound: the file does not exist now; see `timeline`.
            InvalidArgument: the path is not a regular file.
        """
        return await history(self._core, self._options, path)

    async def timeline(self, path: AnyPath) -> Timeline:
        """Return the size of a path at each time of its history, also if it was removed.

        Times at which the caller could not reach it are left out. Pass `PathState.at` to `restore`.
        """
        return await timeline(self._core, self._options, path)

    async def losses(self, path: AnyPath) -> Losses:
        """Return the recent removals at or below a path, and how to undo the caller's last one.

        It reads the change feed for some seconds at most, beginning with the newest events.
        """
        return await losses(self._core, self._options, decode_name(plain_path(path)))

    async def log(self, path: AnyPath) -> Log:
        """Return the snapshots, rollbacks, accepts, merges, clones and publishes of a directory.

        The cluster keeps the newest 1,000. Snapshots that have no record are listed while they
        exist, such as those from before an upgrade.

        Raises:
            NotADirectory: the path is not a directory; use `lineage`.
        """
        return await Logs(self._core, self._options).log(path)

    async def lineage(self, path: AnyPath) -> Lineage:
        """Return the publish, accept or merge that wrote a file, and the later steps since.

        Other writes leave no record. For a directory, return the entries of its log that its
        present contents come from. Symbolic links are followed.
        """
        return await Logs(self._core, self._options).lineage(path)

    async def revert(self, path: AnyPath, generation: int) -> Attr:
        """Restore an earlier generation of a file, without copying its data.

        The result is a new generation. Symbolic links are followed.

        Raises:
            NotFound: `history` does not list the generation.
            NotSupported: only an open file retains it, or the history has given it up.
            GenerationMismatch: the file changed meanwhile; nothing was restored.
            CopyTooLarge: the file is too large for one command; use `copy`.
            ObjectMissing: that generation was imported, and cannot be read any more.
        """
        shown = await self.history(path)
        live = next((one for one in shown if one.live), None)
        wanted = next((one for one in shown if one.generation == generation), None)
        if live is None or wanted is None:
            await refuse_given_up(self._core, self._options, path, generation)
            message = f"generation {generation} is not in the history of {shown_path(path)}"
            hint = "see nokv history PATH; if nokv cite has kept it: nokv cat CITATION > FILE"
            raise NotFound(message, hint=hint)
        if wanted.live:
            return await self.stat(path)
        if not wanted.revertible:
            message = f"only an open file retains generation {generation} of {shown_path(path)}"
            raise NotSupported(message, hint="read it through that open file")
        view, inode, version = wanted.where
        if not wanted.sha256:
            there = await self._core.shards.core(shard_of(version))
            await need_origins(there, self._options._replace(at_version=version), At(view, inode))
        parent, last = await followed(self._core, self._options, path)
        op = Copy(At(view, inode), At(0, 1, parent), last, CopyMode.REPLACE, 0o644, version)
        unchanged = GenerationIs(At(0, 1, (*parent, last)), live.generation)
        made = expect((await self._do(op, (unchanged,))).value, Published)
        return made.attr if made.attr is not None else await self.stat(path)

    @asynccontextmanager
    async def pinned(self, path: AnyPath = "/") -> AsyncIterator[PinnedView]:
        """Yield a read-only handle of the live tree at its current version, valid inside the block.

        Each shard has its own versions. To read a directory that is placed on another shard, pass
        its path or a path below it.

        If the session ends, reads through the handle raise VersionNotPinned. If there are more than
        4,095 clones, workspaces and rolled-back directories, reads inside them raise it too.
        """
        deadline_s = self._options.deadline_s
        core, placed = self._core, None
        address = at(join(core.root) if is_root(path) else path)
        if core.router.sharded:
            shard, there = await core.shards.find(address)
            if shard:
                entry = (await core.shards.placed())[int(there.path[0])]
                placed = components(entry.path), At(path=there.path[:1])
                core = await core.shards.core(shard)
        below = await core.speaks(PIN_BELOW_FORMAT)
        try:
            session, pin = await pin_view(core, PinView(0, below), deadline_s)
        except ResultTooLarge:
            below = False
            session, pin = await pin_view(core, PinView(0), deadline_s)
        try:
            yield PinnedView(core, self._options._replace(at_version=pin.version), placed)
        finally:
            unpin = UnpinView(pin.view, pin.version, pin.pin, below)
            unpinning = core.undo(session, unpin)
            if unpinning is not None:
                await asyncio.wait([unpinning], timeout=deadline_s)


def _are_lasting(sources: Iterable[object]) -> bool:
    """Return whether all sources can be read again."""
    return all(isinstance(one, LASTING) for one in sources)


def _publish_mode(if_generation: int | None, *, if_absent: bool) -> PublishMode:
    if if_absent:
        if if_generation is not None:
            message = "if_absent and if_generation exclude each other"
            raise InvalidArgument(message)
        return PublishMode.CREATE
    return PublishMode.REPLACE if if_generation is None else PublishMode.REPLACE_GENERATION
