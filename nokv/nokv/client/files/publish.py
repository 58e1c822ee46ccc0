"""Publish several files in one atomic change.

A small set is one `Atomic` command. A larger set, or one that replaces a directory, is staged: the
client fills a hidden directory in several commands, then one command swaps it in.

In both cases a single command makes the files visible. If the publish fails or is cancelled before
that, the client drops the hidden directory and deletes the uploaded objects where it can.
"""

from __future__ import annotations

import asyncio
import os
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from itertools import chain
from typing import Final, Literal, NamedTuple

from nokv.client.cluster.calls import query, query_version
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.cluster.session import Session
from nokv.client.files import segmented_upload, small_file_packs
from nokv.client.files.publish_plan import (
    BATCH_LEVELS,
    OWNER_ALL,
    Plan,
    PlannedFile,
    below,
    directory_op,
    finish_op,
    finish_ops,
    link_ops,
)
from nokv.client.files.publish_reuse import Reuse
from nokv.client.files.segmented_upload import segment_op
from nokv.client.files.small_file_packs import Bundle
from nokv.client.files.stage import Stage, staged
from nokv.client.files.upload import BodyUpload, Carried, FileInfo, propose_uploads
from nokv.client.paths import AnyPath, Components, decode_name, join, split
from nokv.client.scratch import Spool, in_pages, scratch_errors
from nokv.concurrency.tasks import in_parallel
from nokv.errors import (
    AlreadyExists,
    CrossesShard,
    InvalidArgument,
    IsADirectory,
    NameTooLong,
    NotADirectory,
    NotFound,
    NotSupported,
    PermissionDenied,
    QuotaExceeded,
    Remedy,
    Stale,
    TooLarge,
)
from nokv.objects.transfer.upload import Progress
from nokv.types.commands import (
    Atomic,
    InnerOp,
    Mkdir,
    PublishMode,
    SetAttr,
    StageBegin,
    StageMode,
    StageSwap,
    Unlink,
)
from nokv.types.copies import GetQuota, QuotaReply
from nokv.types.formats import MERGE_FORMAT, TRASH_FORMAT
from nokv.types.limits import ATOMIC_MAX, COMMAND_BYTES_MAX, DEPTH_MAX, PATH_BYTES_MAX
from nokv.types.reads import AttrReply, GetAttr, GetUsage, UsageReply
from nokv.types.results import AtomicDone, InnerValue, Result
from nokv.types.results import Published as PublishedValue
from nokv.types.trash import Replaced
from nokv.types.values import At, Attr, FileType
from nokv.wire.codec import encode, expect, failure_of

Mode = Literal["create", "replace", "merge"]

OnFile = Callable[[str, FileInfo], object]
"""Receives the relative path of each published file, with its details."""

_Sent = tuple[Iterable[Bundle], Iterable[object]]
"""Bundles that one command published, and its results."""


ATOMIC_BYTES: Final = COMMAND_BYTES_MAX - 128 * 1024
"""A set with a larger estimated size is staged."""

BATCH_OPS: Final = 256
BATCH_BYTES: Final = 1024 * 1024
"""Limits of one command that fills a staged tree. Larger ones would delay replication."""

LEVEL_BYTES: Final = BATCH_BYTES // BATCH_LEVELS
"""The bytes that each level of an operation's path counts towards BATCH_BYTES."""

MERGE_TRIES: Final = 8
"""Attempts of a merge if the target directory changes meanwhile."""

LOOK_PARALLEL: Final = 64
"""Reads in flight while a merge examines the target directory."""


class _Published(NamedTuple):
    version: int
    """The version at which the directory became visible."""
    path: str
    files: dict[str, FileInfo]
    """The published files by relative path; empty if `on_file` has received them."""


class Published(_Published):
    """The result of a publish."""

    replaced: Replaced | None = None
    """The replaced contents. If they are in the trash, `fs.trash.exchange` restores them."""


async def run(
    core: Core,
    options: Options,
    path: AnyPath,
    plan: Plan,
    mode: Mode,
    progress: Progress | None,
    *,
    trash: bool = False,
    reuse: bool = True,
    on_file: OnFile | None = None,
) -> Published:
    """Publish a plan; see `AsyncClient.publish` and `publish_tree`.

    Raises:
        NotSupported: `trash` is set, but the cluster's state format does not support it.
        AlreadyExists: the mode is "create" and the path is taken.
        TooLarge: the mode is "merge" and the set exceeds one log entry; nothing was uploaded.
        UploadFailed, SourceChanged: nothing was published.
        SessionExpired: the session ended before the set was complete; nothing was published.
    """
    if str(mode) not in {"create", "replace", "merge"}:
        message = f"unknown publish mode {mode!r}"
        raise InvalidArgument(message, hint="use create, replace or merge")
    if trash and mode != "replace":
        message = f"trash has no effect with mode {mode!r}"
        raise InvalidArgument(message, hint='omit trash, or use mode "replace"')
    core.check_open()
    if trash and not await core.speaks(TRASH_FORMAT):
        message = "this cluster is too old to move replaced contents to the trash"
        raise NotSupported(message, hint="upgrade all nodes, or publish without trash")
    parent, name = split(path)
    job = _Job(core, options, plan, parent, name, progress, on_file)
    await job.look_first(mode)
    session = await core.session(options.deadline_s)
    fits = job.fits()
    await core.fault_point("upload")
    if mode == "merge":
        if not fits:
            message = f"{len(plan.files)} files do not fit into one log entry"
            raise TooLarge(message, hint="merge fewer files at a time, or use a new directory")
        return await job.merge(session)
    if mode == "create" and fits and plan.levels(len(parent) + 1) <= BATCH_LEVELS:
        return await job.atomic(session)
    kind = StageMode.CREATE if mode == "create" else StageMode.REPLACE
    # Only an upload puts a file into the disk cache.
    reuse = reuse and mode == "replace" and not core.config.cache_writes
    return await job.staged(session, kind, trash=trash, reuse=reuse)


async def publish_files(
    core: Core, options: Options, files: Sequence[PlannedFile], mode: PublishMode
) -> list[FileInfo]:
    """Publish files in existing directories; see `AsyncClient.put_files`."""
    if not files:
        return []
    if len({file.path for file in files}) < len(files):
        message = "two of the files have the same path"
        raise InvalidArgument(message, hint="give each file its own path")
    session = await core.session(options.deadline_s)
    async with stored_bundles(core, session, files, options.deadline_s) as stored:
        ops = _file_ops(At(), stored, mode, core.config.umask)
        op, uploads = Atomic(tuple(ops)), _uploads(stored)
        result = await propose_uploads(core, session, op, uploads, (), options.deadline_s)
        values = iter(_values(result, op, At()))
        infos = {file.path: info for one in stored for file, info in one.infos(values)}
        return [infos[file.path] for file in files]


@asynccontextmanager
async def stored_bundles(
    core: Core, session: Session, files: Sequence[PlannedFile], deadline_s: float
) -> AsyncIterator[list[Bundle]]:
    """Upload files for one command. The end of the block releases what it has not published."""
    groups = await small_file_packs.arrange(core, files)
    stored = [Bundle(core, session, one, deadline_s) for one in groups]
    try:
        await in_parallel(stored, lambda one: one.store(None), 2 * core.config.parallel)
        yield stored
    finally:
        await _release(stored)


class _Job:
    """One publish of a plan to one path."""

    def __init__(
        self,
        core: Core,
        options: Options,
        plan: Plan,
        parent: Components,
        name: bytes,
        progress: Progress | None,
        on_file: OnFile | None,
    ) -> None:
        self._on_file = on_file
        self._core = core
        self._options = options
        self._plan = plan
        self._parent = At(0, 1, parent)
        self._name = name
        self._target = At(0, 1, (*parent, name))
        self._progress = progress
        self._view = 0
        """The view of the parent. The staged directory must lie in the same view."""
        self._page: dict[Components, FileInfo] = {}
        """The results of the files in progress, in any order."""
        self._results: Spool[tuple[bytes, FileInfo]] = Spool(
            lambda one: (one[0], *one[1]), lambda row: (row[0], FileInfo(*row[1:]))
        )
        """Those of earlier files, in the order of the plan."""

    # ------------------------------------------------------------ before

    async def look_first(self, mode: Mode) -> None:
        """Detect a missing parent or a taken path before anything is uploaded."""
        try:
            attr = await self._attr(self._parent)
        except CrossesShard:  # the target is a placed directory, whose name shard 0 has
            if mode == "replace":
                message = f"{self._shown()!r} is placed on a shard, so it cannot be replaced"
                raise NotSupported(message, hint=Remedy.MERGE) from None
        else:
            if attr is None:
                path = decode_name(join(self._parent.path))
                raise NotFound("directory {!r} does not exist", path, hint=Remedy.CREATE_PARENTS)
            self._view = attr.view
        if self._plan.op_count() > ATOMIC_MAX:
            await asyncio.to_thread(self._check_paths)
        else:
            self._check_paths()
        there = await self._attr(self._target) if mode == "create" else None
        if there is not None:
            raise AlreadyExists("{!r} already exists", self._shown(), hint=await self._hint(there))

    def _check_paths(self) -> None:
        """Raise NameTooLong for the first path that the cluster would refuse."""
        for below_target in self._plan.paths():
            path = self._target.path + below_target
            if len(join(path)) > PATH_BYTES_MAX or len(path) > DEPTH_MAX + 1:
                message = f"{decode_name(join(path))!r} is too long or too deep"
                hint = f"the limits are {PATH_BYTES_MAX} bytes and {DEPTH_MAX} directories"
                raise NameTooLong(message, hint=hint)

    async def _hint(self, there: Attr) -> str:
        """Return a hint for a path that is taken, including what "replace" would delete."""
        if there.mode >> 12 != FileType.DIRECTORY:
            return "it is not a directory: publish to another path"
        try:
            usage = await query(self._core, self._options, GetUsage(self._target), UsageReply)
        except NotFound, NotADirectory:
            return "it was removed meanwhile: publish again"
        if not (count := usage.entries):
            return 'the directory is empty: mode "replace" or "merge" fills it'
        entries = "the entry" if count == 1 else f"the {count} entries"
        return f'mode "replace" deletes {entries}, mode "merge" overwrites those of the same names'

    def fits(self) -> bool:
        """Return whether the whole set probably fits into one command."""
        if self._plan.op_count() > ATOMIC_MAX:
            return False
        inline_max = self._core.volume.inline_max
        base_bytes = 16 + sum(len(part) + 5 for part in self._target.path)
        estimated = self._plan.estimate_bytes(base_bytes, inline_max)
        large = any((file.size or 0) > segmented_upload.SEGMENT_BYTES for file in self._plan.files)
        return not large and estimated <= ATOMIC_BYTES

    async def _attr(self, where: At) -> Attr | None:
        try:
            return (await query(self._core, self._options, GetAttr(where), AttrReply)).attr
        except NotFound:
            return None

    def _shown(self) -> str:
        return decode_name(join(self._target.path))

    # ------------------------------------------------------------ one command

    async def atomic(self, session: Session) -> Published:
        """Create the directory with one `Atomic`; stage it if the command turns out too large."""
        plan, base = self._plan, self._target
        ops: list[InnerOp] = [Mkdir(self._parent, self._name, plan.root.mode | OWNER_ALL)]
        ops += [directory_op(base, directory) for directory in plan.directories]
        for link in plan.links:
            ops += link_ops(base, link)
        stored = await self._store_all(session)
        try:
            first_file = len(ops)
            ops += _file_ops(base, stored, PublishMode.CREATE)
            ops += finish_ops(base, plan)
            try:
                version, values = await self._send(session, ops, _uploads(stored), is_whole=True)
            except TooLarge:
                return await self.staged(session, StageMode.CREATE, stored)
            self._note(stored, values[first_file:])
            self._end_page(plan.files)
            return await self._published(version)
        finally:
            await _release(stored)

    def _note(self, stored: Iterable[Bundle], values: Iterable[object]) -> None:
        """Take the results of the files' operations, which come first in `values`."""
        left = iter(values)
        for bundle in stored:
            for file, info in bundle.infos(left):
                self._page[file.path] = info

    def _end_page(self, files: Iterable[PlannedFile]) -> None:
        self._results.extend((b"/".join(one.path), self._page.pop(one.path)) for one in files)

    async def _published(self, version: int) -> Published:
        files: dict[str, FileInfo] = {}
        on_file = self._on_file or files.__setitem__
        for number, page in enumerate(in_pages(self._results)):
            if number:
                await asyncio.sleep(0)  # the session needs its heartbeats
            for name, info in page:
                on_file(decode_name(name), info)
        return Published(version, self._shown(), files)

    async def _send(
        self,
        session: Session,
        ops: Iterable[InnerOp],
        carried: Sequence[Carried] = (),
        *,
        is_whole: bool = False,
    ) -> tuple[int, tuple[InnerValue, ...]]:
        """Run operations as one command. Return its version and their results.

        `is_whole`: it is the whole publish, which the directory's log records.
        """
        is_recorded = is_whole and await self._core.speaks(MERGE_FORMAT)
        op = Atomic(tuple(ops), self._target if is_recorded else None)
        deadline_s = self._options.deadline_s
        result = await propose_uploads(self._core, session, op, carried, (), deadline_s)
        return result.version, _values(result, op, self._target)

    # ------------------------------------------------------------ merge

    async def merge(self, session: Session) -> Published:
        """Add the files to an existing or new directory with one `Atomic`.

        The operations depend on the directory's current entries. If these change before the command
        is applied, the whole command fails and is built again.
        """
        found = await self._look_at_target()
        stored = await self._store_all(session)
        try:
            for attempt in range(MERGE_TRIES):
                found = await self._look_at_target() if attempt else found
                ops, first_file = self._merge_ops(stored, found)
                if not ops:  # nothing to add to an existing directory: return its version
                    version, _ = await query_version(
                        self._core, self._options, GetAttr(self._target)
                    )
                    return Published(version, self._shown(), {})
                with suppress(AlreadyExists, NotFound):
                    version, values = await self._send(
                        session, ops, _uploads(stored), is_whole=True
                    )
                    self._note(stored, values[first_file:])
                    self._end_page(self._plan.files)
                    return await self._published(version)
            message = f"{self._shown()!r} kept changing while files were merged into it"
            raise Stale(message, hint="publish again")
        finally:
            await _release(stored)

    async def _look_at_target(self) -> dict[Components, Attr | None]:
        """Return what each planned path has now. Raise an error that names one of another type."""
        plan = self._plan
        kinds = {one.path: FileType.DIRECTORY for one in (plan.root, *plan.directories)}
        kinds |= {one.path: FileType.SYMLINK for one in plan.links}
        kinds |= {one.path: FileType.REGULAR for one in plan.files}
        found = dict(zip(kinds, await self._look(list(kinds)), strict=True))
        for path, there in found.items():
            if there is None or there.mode >> 12 == kinds[path]:
                continue
            shown, hint = decode_name(join(self._target.path + path)), "move it elsewhere first"
            if kinds[path] == FileType.DIRECTORY:
                raise NotADirectory("{!r} is not a directory", shown, hint=hint)
            if there.mode >> 12 == FileType.DIRECTORY:
                raise IsADirectory("{!r} is a directory", shown, hint=hint)
            if kinds[path] == FileType.REGULAR:
                raise NotSupported("{!r} is not a regular file", shown, hint=hint)
        return found

    def _merge_ops(
        self, stored: Sequence[Bundle], found: dict[Components, Attr | None]
    ) -> tuple[list[InnerOp], int]:
        plan, base = self._plan, self._target
        ops: list[InnerOp] = []
        finish: list[InnerOp] = []
        for directory in (plan.root, *plan.directories):
            if found[directory.path] is None:
                where = below(base, directory.path)
                parent = At(where.view, where.inode, where.path[:-1])
                ops.append(Mkdir(parent, where.path[-1], directory.mode | OWNER_ALL))
                last = finish_op(base, directory)
                if last is not None:
                    finish.insert(0, last)
        for link in plan.links:
            if found[link.path] is not None:
                ops.append(Unlink(below(base, link.path[:-1]), link.path[-1]))
            ops += link_ops(base, link)
        first_file = len(ops)
        ops += _file_ops(base, stored, PublishMode.REPLACE)
        for file in plan.files:
            there = found[file.path]
            if there is None or file.before is None or self._core.caller.uid not in (0, there.uid):
                continue  # only its owner may change a mode
            if there.mode & 0o7777 != file.mode:
                ops.append(SetAttr(below(base, file.path), mode=file.mode))
        return ops + finish, first_file

    async def _look(self, paths: Sequence[Components]) -> list[Attr | None]:
        """Return the attributes of each path, or None. Symbolic links are not followed."""
        places = asyncio.Semaphore(LOOK_PARALLEL)

        async def look(path: Components) -> Attr | None:
            where = below(self._target, path)
            async with places:
                return await self._attr(At(where.view, where.inode, where.path, follow=not path))

        return list(await asyncio.gather(*(look(path) for path in paths)))

    # ------------------------------------------------------------ uploads

    async def _store_all(self, session: Session) -> list[Bundle]:
        """Upload all files, several in parallel. After a failure, delete what was uploaded."""
        stored = await self._bundles(session, list(self._plan.files))
        try:
            await in_parallel(stored, self._store, 2 * self._core.config.parallel)
        except BaseException:
            await _release(stored)
            raise
        return stored

    async def _bundles(self, session: Session, files: Sequence[PlannedFile]) -> list[Bundle]:
        groups = await small_file_packs.arrange(self._core, files)
        return [Bundle(self._core, session, one, self._options.deadline_s) for one in groups]

    async def _store(self, bundle: Bundle) -> None:
        await bundle.store(self._progress)
        await self._core.fault_point("uploaded")

    # ------------------------------------------------------------ staged

    async def staged(
        self,
        session: Session,
        mode: StageMode,
        stored: Sequence[Bundle] | None = None,
        *,
        trash: bool = False,
        reuse: bool = False,
    ) -> Published:
        """Fill a hidden directory while files are uploaded, unless `stored`; then swap it in."""
        kind = stat.S_IFDIR | self._plan.root.mode | OWNER_ALL
        begin = StageBegin(self._view, kind, self._parent, self._name)
        staging = staged(self._core, session, begin, self._options.deadline_s)
        async with session.staging, staging as stage:
            base = stage.root
            swap = StageSwap(base.view, base.inode, self._parent, self._name, int(mode), trash)
            directories = (directory_op(base, one) for one in self._plan.directories)
            links = (op for one in self._plan.links for op in link_ops(base, one))
            try:
                for batch in batches(chain(directories, links)):
                    await self._send(session, batch)
                if stored is None:
                    await self._fill_in_pages(stage, reuse=reuse)
                else:
                    await self._fill(session, base, stored, is_stored=True)
                    self._end_page(self._plan.files)
            except QuotaExceeded as error:
                raise await self._over_quota() from error
            for batch in batches(chain(finish_ops(base, self._plan), [swap])):
                carried = [stage] if batch[-1] is swap else []
                version, values = await self._send(session, batch, carried)
        published = await self._published(version)
        published.replaced = expect(values[-1], PublishedValue).replaced
        return published

    async def _fill_in_pages(self, stage: Stage, *, reuse: bool) -> None:
        """Upload all files to the staged tree. With `reuse`, copy those that the target has."""
        with (
            scratch_errors(),
            closing(Reuse(self._core, self._options, stage, self._progress)) as old,
        ):
            if reuse:
                await old.search(self._target, self._plan)
            for page in in_pages(self._plan.files):
                self._page = await old.copy(page)
                left = [one for one in page if one.path not in self._page]
                await self._fill(
                    stage.session, stage.root, await self._bundles(stage.session, left)
                )
                self._end_page(page)

    async def _over_quota(self) -> QuotaExceeded:
        """Return the error for a staged tree that outgrows the room at its target.

        The cluster's error cannot name the quota, because the staged tree has no path.
        """
        path, limits = self._target.path, []
        for depth in range(len(path), -1, -1):
            with suppress(NotFound, PermissionDenied):
                read = GetQuota(At(0, 1, path[:depth]))
                quota = await query(self._core, self._options, read, QuotaReply)
                where = decode_name(join(path[:depth]))
                for limit, used, unit in (
                    (quota.size_bytes_max, quota.size_bytes, "bytes"),
                    (quota.entries_max, quota.entries, "entries"),
                ):
                    if limit:
                        limits.append(f"the quota of {where} allows {limit} {unit} ({used} used)")
        plan = self._plan
        entries = len(plan.directories) + len(plan.links) + len(plan.files)
        is_known = all(one.size is not None for one in plan.files)
        n_bytes = f" with {sum(one.size or 0 for one in plan.files)} bytes" if is_known else ""
        message = f"{entries} entries{n_bytes} do not fit into {self._shown()}"
        message += f": {'; '.join(limits) or 'a quota'}"
        return QuotaExceeded(message, hint="publish less, delete something, or raise the quota")

    async def _fill(
        self, session: Session, base: At, bundles: Sequence[Bundle], *, is_stored: bool = False
    ) -> None:
        """Upload files unless they are stored, and publish them to the staged tree in batches."""
        filler = _Filler(partial(self._send, session))

        async def one(bundle: Bundle) -> None:
            file = bundle.files[0]
            if (file.size or 0) > segmented_upload.SEGMENT_BYTES and file.before is not None:
                await self._upload_large(session, base, file)
                return
            if not is_stored:
                await self._store(bundle)
            self._note(*await filler.add(bundle, bundle.ops(base, PublishMode.CREATE)))

        try:
            await in_parallel(bundles, one, 2 * self._core.config.parallel)
            self._note(*await filler.flush())
        finally:
            await _release(bundles)

    async def _upload_large(self, session: Session, base: At, file: PlannedFile) -> None:
        """Upload a large file to the staged tree, segment by segment."""
        assert isinstance(file.source, os.PathLike)
        assert file.before is not None
        parent, name = below(base, file.path[:-1]), file.path[-1]

        async def place(upload: BodyUpload, offset: int) -> PublishedValue:
            op = segment_op(upload, parent, name, offset, file.mode, file.mtime_ns)
            _, values = await self._send(session, [op], [upload])
            return expect(values[0], PublishedValue)

        value = await segmented_upload.upload_segments(
            self._core, self._options, session, file.source, file.before, place, self._progress
        )
        await self._core.fault_point("uploaded")
        info = FileInfo(value.generation, "", file.before.st_size, value.inode)
        self._page[file.path] = info


class _Filler:
    """Collects publishes into batches. The caller that completes a batch sends it."""

    def __init__(self, send: Callable[..., Awaitable[tuple[int, Iterable[object]]]]) -> None:
        self._run = send
        self._ready: list[Bundle] = []
        self._ops: list[InnerOp] = []
        self._bytes = 0

    async def add(self, bundle: Bundle, ops: Sequence[InnerOp]) -> _Sent:
        """Add all operations of a bundle. Return what this call sent, with the results."""
        n_bytes = sum(map(_weight, ops))
        count = len(self._ops) + len(ops)
        early = self._take() if count > BATCH_OPS or self._bytes + n_bytes > BATCH_BYTES else None
        self._ready.append(bundle)
        self._ops += ops
        self._bytes += n_bytes
        return ([], ()) if early is None else await self._send(*early)

    async def flush(self) -> _Sent:
        """Send the collected publishes and return them with their results."""
        return await self._send(*self._take())

    def _take(self) -> tuple[list[Bundle], list[InnerOp]]:
        taken = self._ready, self._ops
        self._ready, self._ops, self._bytes = [], [], 0
        return taken

    async def _send(self, ready: list[Bundle], ops: list[InnerOp]) -> _Sent:
        if not ready:
            return [], ()
        _, values = await self._run(ops, _uploads(ready))
        return ready, values


def _values(result: Result, sent: Atomic, target: At) -> tuple[InnerValue, ...]:
    """Return the results of the operations, or raise the error with the path of the failed one."""
    if not result.code:
        return expect(result.value, AtomicDone).values
    error = failure_of(result)
    if error.operation is None:
        raise error
    op = sent.ops[error.operation]
    place = op.target if isinstance(op, SetAttr) else getattr(op, "parent", target)
    is_staged = (place.view, place.inode) != (target.view, target.inode)
    path = (target.path if is_staged else ()) + place.path
    shown = decode_name(join((*path, name) if (name := getattr(op, "name", b"")) else path))
    if not any(shown in named for named in error.paths):
        error = error.reworded(f"{shown}: {error.message}")
        error.paths = (shown, *error.paths)
    raise error


def batches(ops: Iterable[InnerOp]) -> Iterator[tuple[InnerOp, ...]]:
    """Split operations into commands within BATCH_OPS and BATCH_BYTES, keeping their order."""
    batch: list[InnerOp] = []
    n_bytes = 0
    for op in ops:
        size = _weight(op)
        if batch and (len(batch) == BATCH_OPS or n_bytes + size > BATCH_BYTES):
            yield tuple(batch)
            batch, n_bytes = [], 0
        batch.append(op)
        n_bytes += size
    if batch:
        yield tuple(batch)


def _weight(op: InnerOp) -> int:
    """Return what an operation counts towards BATCH_BYTES."""
    place = op.target if isinstance(op, SetAttr) else getattr(op, "parent", At())
    return len(encode(op)) + LEVEL_BYTES * len(place.path)


def _file_ops(
    base: At, stored: Iterable[Bundle], mode: PublishMode, umask: int = 0
) -> list[InnerOp]:
    return [op for bundle in stored for op in bundle.ops(base, mode, umask)]


def _uploads(stored: Iterable[Bundle]) -> list[BodyUpload]:
    return [bundle.upload for bundle in stored]


async def _release(stored: Iterable[Bundle]) -> None:
    """Release all uploads. Deletions run in parallel, and continue if this is cancelled."""
    endings = [ending for upload in _uploads(stored) if (ending := upload.give_up()) is not None]
    if endings:
        await asyncio.wait(endings)
