"""Private copies of a directory, whose changes the original accepts or not: `fs.runs`.

A copy is in the caller's own directory in `/.nokv`. A snapshot of it, made at once, shows what it
began with, and has the original's path. When this snapshot expires, the cluster removes the copy,
or moves it to the trash if it has changes that are not merged.
"""

from __future__ import annotations

import asyncio
import os
import re
import shlex
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from msgspec import structs

from nokv.client import reserved
from nokv.client.arguments import Globs, Names, Words, checked_methods
from nokv.client.cluster.calls import find_snapshot
from nokv.client.cluster.confine import inside
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.entries import file_type
from nokv.client.files.locks import AsyncLock
from nokv.client.incomplete_mark import write_back_of
from nokv.client.paths import (
    AnyPath,
    Components,
    components,
    decode_name,
    join,
    plain_path,
    shown_path,
)
from nokv.client.paths import at as address
from nokv.client.reads import Part, ReadHandle
from nokv.client.tokens import Tokens
from nokv.client.versions.branches import naming
from nokv.client.versions.branches.committed_scan import CommittedScanner
from nokv.client.versions.branches.result import Followed
from nokv.client.versions.checkouts.scan import BYTES_MAX, Scanner
from nokv.client.versions.checkouts.start import Adjust, uploaded
from nokv.client.versions.clones_workspaces import clone_to, replace_contents
from nokv.client.versions.copy_trash import has_unmerged_work, limit_discarded
from nokv.client.versions.diff import Comparison, Difference
from nokv.client.versions.fetching.result import Fetched
from nokv.client.versions.git.asking import local_tree
from nokv.client.versions.merging.merger import Directory, Wishes, discard, merge
from nokv.client.versions.merging.results import MergeResult, OnPlan
from nokv.client.versions.rewinding.records import Cause, end_states
from nokv.client.versions.rewinding.rewind import Restore, Rewind, Rewound
from nokv.client.versions.rewinding.states import CopyState, CopyStates
from nokv.client.versions.snapshots import (
    LEASE_S,
    Snapshots,
    claiming,
    differs,
    lease_ns,
    send_snapshot,
    temporary_snapshot,
)
from nokv.client.versions.stored_imports import StoredImports, undoes_copy
from nokv.errors import (
    AlreadyExists,
    Forbidden,
    InvalidArgument,
    LockHeld,
    NokvError,
    NotADirectory,
    NotEmpty,
    NotFound,
    NotPermitted,
    NotSupported,
    PermissionDenied,
    PredicateFailed,
    Remedy,
    Stale,
    quoted,
)
from nokv.paging import Pages
from nokv.types.commands import Op, RemoveTree
from nokv.types.formats import MERGE_FORMAT, RUNS_FORMAT, WORK_FORMAT, WRITE_BACK_FORMAT
from nokv.types.limits import MESSAGE_BYTES_MAX
from nokv.types.locks import LockConflict, LockKind, TestLock
from nokv.types.logs import LogReply, ReadLog, RecordKind
from nokv.types.reads import DirPage, ReadDir
from nokv.types.runs import COPY_NAME, BeginWork, EndWork, GetWork, WorkReply
from nokv.types.shards import shard_of
from nokv.types.tokens import LABEL_CHARACTERS
from nokv.types.trash import Trash, Trashed
from nokv.types.values import At, Attr, FileType
from nokv.types.views import (
    Accept,
    SnapshotCreate,
    SnapshotMade,
    SnapshotReply,
)

USE: Final = reserved.RUN
"""The use of the directory in `/.nokv` that has the copies."""


NAME: Final = re.compile(COPY_NAME)

ACCEPT_S: Final = 600.0
"""Lease of the snapshots that `accept` needs for itself."""

TRIES: Final = 16
"""Attempts to accept a copy while other parts of the volume change a lot."""


class Run(NamedTuple):
    """A private copy."""

    name: str
    """`OWNER/NAME` if it is not the caller's own."""
    path: str
    """The original."""
    copy: str
    """The copy."""
    snapshot: str
    """The snapshot with the state that the copy began with."""
    created_ns: int
    """When it was made, in ns since 1970."""
    left_s: float | None
    """Seconds until the cluster removes it; None: its snapshot is held."""

    @property
    def owner(self) -> str:
        """The uid of the user who made it, or the label of the token."""
        return self.snapshot.split("-")[1]

    @property
    def checkout(self) -> str:
        """The local path after `start_checkout`, whose workspace is `path`; otherwise empty."""
        return reserved.checkout_at(self.path)


class RunStatus(NamedTuple):
    """The state of the commands in a private copy."""

    state: str
    """`running`, `succeeded`, `failed`, or `interrupted` if a command has ended without an exit
    code. Empty if no command is known."""
    exit_code: int | None
    """Of the command that ended last, if it has `succeeded` or `failed`."""
    is_sandboxed: bool
    """The copy was made for a confined command, or one has worked in it."""
    is_resumed: bool
    """More than one command has begun."""
    is_merged: bool
    """Its last merge is not undone, and no command has begun since."""
    command: str
    """The newest command line."""


@dataclass(slots=True)
class Work:
    """A command that works in a private copy."""

    exit_code: int | None = None
    """Set it before the block of `fs.runs.working` ends."""


class _Origin(NamedTuple):
    """The directory that a new copy is cloned from."""

    path: Components
    shard: int
    at: str | None = None
    adjust: Adjust | None = None
    message: str = ""
    """Of the snapshot with which the copy begins."""


@checked_methods
class Runs(Part):
    """Private copies of directories.

    Root without an access token also reaches the copies of others, by the name `OWNER/NAME`. OWNER
    is a uid or the label of a token. With the admin secret, it can also be the name of a token.
    """

    def __init__(self, core: Core, options: Options, restore: Restore) -> None:
        super().__init__(core, options)
        self._restore = restore

    async def start(
        self,
        path: AnyPath,
        name: str = "",
        *,
        at: str | None = None,
        command: Words = (),
        sandboxed: bool = False,
    ) -> Run:
        """Copy a directory of any size, without copying data. The copy is kept for a week.

        Args:
            path: the directory, which must belong to the caller.
            name: up to 50 letters, digits, '.', '_' and '-'; empty: the next free number.
            at: copy the state in this snapshot of the directory.
            command: the command line that will work in it, for `fs.log` and `fs.lineage`. Only the
                caller and root can read it there.
            sandboxed: mark the copy for ever as the work of an untrusted command. `accept` and a
                merge with `git="files"` then need `force`. The mark itself confines nothing.

        Raises:
            AlreadyExists: the caller has a copy of this name.
            InvalidArgument: the path is the root.
            NotPermitted: the directory belongs to another user.
            NotSupported: some nodes run an older version.
        """
        if name:
            _check_name(name)
        original = components(plain_path(path))
        attr = await self._plain(original)
        if self._core.caller.uid not in (0, attr.uid):
            hint = "make a copy of your own first: nokv cp -r"
            if self._core.caller.token:
                hint = "its owner can confine a command without a token: nokv run --sandbox"
            raise NotPermitted("{} belongs to uid {}", shown_path(path), attr.uid, hint=hint)
        shard = await self._shard_at(At(path=original))
        await self._need_formats(shard, sandboxed=sandboxed)
        return await self._start(_Origin(original, shard, at), name, command, sandboxed=sandboxed)

    async def start_checkout(
        self,
        local: str | os.PathLike[str],
        name: str = "",
        *,
        branch: str = "",
        exclude: Names = (),
        max_bytes: int | None = None,
        command: Words = (),
        sandboxed: bool = False,
    ) -> Run:
        """Copy a git checkout of this machine, with its ignored files such as `.env`.

        Only the changes since the last call are uploaded. The work returns by `fetch`, never by
        `merge` or `accept`.

        Args:
            local: the top of the checkout.
            name, command, sandboxed: as in `start`.
            branch: begin on this new branch at the checkout's HEAD, without its uncommitted work,
                as `git worktree add -b` does. An empty `name` is then that of the branch, with `-`
                for `/`. Later commits arrive by `follow`.
            exclude: untracked files and folders to leave out, relative to `local`.
            max_bytes: the limit of its size; None: 5 GiB.

        Raises:
            AlreadyExists: the caller has a copy of this name, or the checkout has the branch.
            NotPermitted: the checkout contains the home, or belongs to another user.
            NotSupported: a fetch would fail, as in a linked worktree or a partial clone.
            ResultTooLarge: the checkout is too large.
            SourceChanged: git keeps changing the repository.
        """
        await self._need_formats(0, sandboxed=sandboxed)
        if branch:
            name = name or naming.copy_name(branch)
        if name:
            _check_name(name)
            await self._need_unused(name, local)
        paths = [exclude] if isinstance(exclude, str) else exclude
        limit = BYTES_MAX if max_bytes is None else max_bytes
        async with AsyncExitStack() as stack:
            scanner = Scanner(local, paths, limit)
            if branch:
                await asyncio.to_thread(naming.check_new, scanner.top, branch)
                scratch = Path(stack.enter_context(TemporaryDirectory(prefix="nokv-branch-")))
                scanner = CommittedScanner(local, paths, limit, branch, scratch)
            uploading = uploaded(self._core, self._options, scanner)
            path, adjust = await stack.enter_async_context(uploading)
            origin = _Origin(path, 0, adjust=adjust, message=naming.message_for(branch))
            return await self._start(origin, name, command, sandboxed=sandboxed)

    async def _need_unused(self, name: str, local: str | os.PathLike[str]) -> None:
        if not await self._has_snapshot(name):
            return
        with suppress(NotFound):
            run = await self.get(name)
            if run.checkout != await asyncio.to_thread(os.path.realpath, local):
                message = f"you have a copy named {name} of {{}}"
                hint = "choose another name with --name"
                raise AlreadyExists(message, run.checkout or run.path, hint=hint)
        raise _taken(name)

    async def _need_formats(self, shard: int, *, sandboxed: bool) -> None:
        if not await self._core.speaks(RUNS_FORMAT):
            message = "this cluster is too old for private copies"
            raise NotSupported(message, hint="upgrade all nodes")
        if sandboxed and not await self._records_work(shard):
            raise _too_old_for_sandboxes()

    async def _start(self, origin: _Origin, name: str, command: Words, *, sandboxed: bool) -> Run:
        directory = await reserved.prepare(self._core, USE, origin.shard)
        chosen = name or await self._free(directory, origin.shard)
        while not await self._copy(origin, directory, chosen, _line(command), sandboxed=sandboxed):
            if name:
                raise _taken(name)
            chosen = str(int(chosen) + 1)
        return await self.get(chosen)

    async def _copy(
        self, origin: _Origin, directory: At, name: str, command: bytes, *, sandboxed: bool
    ) -> bool:
        """Make a copy with its snapshot. Return False if the name is in use."""
        core, options, last = self._core, self._options, name.encode()
        original, there = join(origin.path), reserved.own(core, USE, last, shard=origin.shard)
        async with claiming(core, options, self._snapshot(name)) as is_taken:
            if is_taken or (not core.router.sharded and await self._has_snapshot(name)):
                return False
            try:
                made = await clone_to(
                    core,
                    options,
                    original,
                    directory,
                    last,
                    origin.at,
                    command=command,
                    sandboxed=sandboxed,
                )
            except AlreadyExists:
                return False
            if origin.adjust:
                try:
                    await origin.adjust(there.path, made.view)
                except BaseException:
                    with suppress(NokvError):  # otherwise it expires
                        await self._do(RemoveTree(directory, last))
                    raise
            lease = lease_ns(LEASE_S, hold=False)
            await self._do(
                SnapshotCreate(there, self._snapshot(name), original, lease, origin.message)
            )
        return True

    async def _has_snapshot(self, name: str) -> bool:
        """Return whether a copy has this name, also one that was removed by hand."""
        with suppress(NotFound):
            await self.get(name)
            return True
        return False

    async def _plain(self, path: Components) -> Attr:
        """Return the attributes of a directory. Links on the way could lead elsewhere later."""
        if not path:
            message = "the root cannot be copied"
            raise InvalidArgument(message, hint="copy a directory in it")
        handle = ReadHandle(self._core, self._options)
        top = len(self._core.root)
        ends = range(max(1, min(top, len(path))), len(path) + 1)
        found = await asyncio.gather(*[handle.lstat(join(path[:end])) for end in ends])
        if any(file_type(one) == FileType.SYMLINK for one in found):
            message = f"{shown_path(join(path))} leads through a symbolic link"
            raise InvalidArgument(message, hint="write the path without it")
        return found[-1]

    async def _free(self, directory: At, shard: int) -> str:
        """Return the number after the highest one that a copy on this shard has as its name.

        Each shard begins with another thousand, because an unreachable one cannot list its names.
        """
        numbers = [int(name) for name in await self._names(directory) if name.isdecimal()]
        return str(max(numbers, default=1000 * shard) + 1)

    async def _names(self, directory: At) -> list[str]:
        pages = Pages(lambda after: self._ask(ReadDir(directory, after), DirPage), b"")
        names = [entry.name.decode() async for page in pages for entry in page.entries]
        return [name for name in names if not reserved.DRAFT.fullmatch(name)]

    async def list(self, *, everyone: bool = False) -> tuple[Run, ...]:
        """Return the caller's copies, or with `everyone` those of all owners, ordered by name.

        Raises:
            NotPermitted: only root without an access token may use `everyone`.
        """
        if not await self._core.speaks(RUNS_FORMAT):
            return ()
        if everyone:
            return await self._of_everyone()
        names = []
        async for core in self._core.shards.answering():
            with suppress(NotFound):
                names += await self._names(reserved.own(self._core, USE, shard=core.shard))
        found = []
        for name in sorted(names):
            with suppress(NotFound):
                found.append(await self.get(name))
        return tuple(found)

    async def _of_everyone(self) -> tuple[Run, ...]:
        self._need_root()
        handle, found = ReadHandle(self._core, self._options), []
        for row in await Snapshots(self._core, self._options).list():
            parts = re.fullmatch(rf"run-({reserved.OWNER})-({NAME.pattern})", row.name)
            if parts and not reserved.DRAFT.fullmatch(parts[2]):
                run = await self._run(parts[1], parts[2], row)
                if await handle.is_dir(run.copy):
                    found.append(run)
        return tuple(sorted(found, key=lambda run: run.name))

    def _need_root(self) -> None:
        if self._core.caller.uid or self._core.caller.token:
            message = "only root without an access token may use the copies of others"
            hint = "put the admin secret into NOKV_TOKEN; in Python, connect with caller=Caller()"
            raise NotPermitted(message, hint=hint)

    async def get(self, name: str) -> Run:
        """Return a copy by its name.

        Raises:
            NotFound: there is no such copy.
            NotPermitted: it has another owner, and the caller is not root.
        """
        owner, last = await self._split(name)
        try:
            found = await find_snapshot(
                self._core, self._options, reserved.snapshot_of(owner, last)
            )
        except NotFound:
            who, option = ("you have", "") if last == name else ("there is", " --all")
            message = f"{who} no copy named {name}"
            hint = f"list them: nokv run --list{option}; if it has expired: nokv trash list"
            raise NotFound(message, hint=hint) from None
        return await self._run(owner, last, found)

    async def _split(self, name: str) -> tuple[str, str]:
        """Return the owner of a copy, as `reserved.owner_of` does, and its own name."""
        own = reserved.owner_of(self._core.caller)
        owner, _, last = name.rpartition("/")
        _check_name(last if re.fullmatch(r"\w[^/]*", owner) else name)
        if owner in {"", own}:
            return own, last
        self._need_root()
        if re.fullmatch(reserved.OWNER, owner):
            return owner, last
        try:
            tokens = await Tokens(self._core, self._options).list(ended=True)
        except Forbidden:
            message = f"finding the token named {owner} needs the admin secret"
            hint = "put it into NOKV_TOKEN, or use the name that nokv run --list --all shows"
            raise Forbidden(message, hint=hint) from None
        labels = [one.label for one in tokens if one.name == owner]
        if len(labels) != 1:
            message = f"{len(labels) or 'no'} tokens are named {owner}"
            hint = "use the name that nokv run --list --all shows"
            if not labels:
                hint += f"; the copy of such a branch is named {naming.copy_name(name)}"
            raise NotFound(message, hint=hint)
        return labels[0], last

    async def _run(self, owner: str, name: str, found: SnapshotReply) -> Run:
        is_own = owner == reserved.owner_of(self._core.caller)
        uid = found.maker if len(owner) == LABEL_CHARACTERS else int(owner)
        above = reserved.directory(owner, uid, USE, shard_of(found.version))
        copy, path = decode_name(join((*above, name.encode()))), decode_name(found.path)
        name = name if is_own else f"{owner}/{name}"
        run = Run(name, path, copy, found.name, found.created_wall_ns, found.left_s)
        if path == copy:  # a token cannot give its snapshot a path where it may only read
            with suppress(NotFound, NotADirectory, PermissionDenied):
                page = await self._ask(ReadLog(_address(run), found.snapshot), LogReply)
                for record in page.records:
                    if record.kind == RecordKind.CLONE and record.source:
                        return run._replace(path=decode_name(record.source))
        return run

    @asynccontextmanager
    async def working(
        self, name: str, command: Words = (), *, sandboxed: bool = False
    ) -> AsyncIterator[Work]:
        """Record that a command works in a copy during the block, and then its exit code.

        Meanwhile the copy cannot be merged, accepted or discarded. An older cluster records
        nothing.

        Args:
            name: the copy.
            command: the command line, for `status`.
            sandboxed: mark the copy, as in `start`.

        Raises:
            NotSupported: `sandboxed` is set, and some nodes run an older version.
        """
        there, work = _address(await self.get(name)), Work()
        is_recorded = await self._records_work(await self._shard_at(there))
        if sandboxed and not is_recorded:
            raise _too_old_for_sandboxes()
        lock = AsyncLock(self._core, self._options, there, shared=True, span=None, timeout_s=None)
        async with lock:
            if is_recorded:
                with nullcontext() if sandboxed else suppress(InvalidArgument):  # made by 0.1.0
                    await self._do(BeginWork(there, _line(command), sandboxed))
            try:
                yield work
            finally:
                if is_recorded and work.exit_code is not None:
                    with suppress(NotFound, InvalidArgument):  # removed by hand, or as above
                        await self._do(EndWork(there, work.exit_code))

    async def status(self, name: str) -> RunStatus:
        """Return the state of a copy's commands. An older cluster knows only `running`.

        A command that was killed counts as running until its session ends.
        """
        there, found = _address(await self.get(name)), WorkReply(is_running=False)
        with suppress(NotFound, PermissionDenied):  # as in `_idle`
            if await self._records_work(await self._shard_at(there)):
                found = await self._ask(GetWork(there), WorkReply)
            else:
                test = TestLock(there, 0, LockKind.FLOCK, 0, write=True)
                lock = await self._ask(test, LockConflict)
                found = WorkReply(lock.held and not lock.write)
        code = None if found.is_running else found.exit_code
        if code is not None:
            state = "failed" if code else "succeeded"
        else:
            state = "running" if found.is_running else "interrupted" if found.begun else ""
        command = os.fsdecode(found.command)
        return RunStatus(state, code, found.is_sandboxed, found.begun > 1, found.is_merged, command)

    async def _shard_at(self, at: At) -> int:
        return (await self._core.shards.find(at))[0] if self._core.router.sharded else 0

    async def _records_work(self, shard: int) -> bool:
        return await (await self._core.shards.core(shard)).speaks(WORK_FORMAT)

    async def diff(self, name: str, state: int | None = None) -> AsyncIterator[Difference]:
        """Yield the changes of a copy since its start or one of its `states`, as `fs.diff`."""
        run = await self.get(name)
        if state is None:
            changes = Comparison(self._core, self._options).diff(run.snapshot, _address(run))
        else:
            states = self._states(run)
            changes = states.changes_since(await states.find(state, run.name))
        async for change in changes:
            yield change

    def _states(self, run: Run) -> CopyStates:
        return CopyStates(self._core, self._options, run.snapshot, run.copy)

    async def states(self, name: str) -> tuple[CopyState, ...]:
        """Return the states to which a copy can be rewound, the oldest first.

        Raises:
            NotSupported: it has none, because the history is off or some nodes are too old.
        """
        states = self._states(await self.get(name))
        if not (found := await states.described()):
            await states.need_history()
        return found

    async def keep_state(self, name: str) -> int:
        """Keep the present state of a copy, as `nokv run` does in a pause. Return its number.

        A copy keeps at most 32 states, so an older one may end. If nothing has changed, the result
        is the newest state.

        Raises:
            NotSupported: the history is off, or some nodes run an older version.
            ResultTooLarge: half of the snapshots that the caller or the volume may have exist.
        """
        return (await self._states(await self.get(name)).keep(Cause.QUIET)).number

    async def rewind(self, name: str, state: int) -> Rewound:
        """Bring all files of a copy back to one of its `states`, as `fs.restore` does.

        It first keeps the present as a state, and raises the errors of `keep_state` if it cannot.
        A command may still be open in the copy.

        Raises:
            NotFound: the copy has no such state.
            PredicateFailed: the copy has changed within two seconds, except by a command of
                `nokv run` that has ended, or by a rewind.
        """
        run = await self.get(name)
        inside(components(run.path), self._core.root)
        is_running = (await self.status(name)).state == "running"
        rewind = Rewind(self._core, self._options, run.name, self._states(run))
        return await rewind.run(state, self._restore, is_running=is_running)

    async def is_changed(self, name: str) -> bool:
        """Return whether a copy was changed, even if files were only rewritten with equal bytes."""
        run = await self.get(name)
        now = f"{run.snapshot}-{os.urandom(4).hex()}-new"
        made = await self._pin(_address(run), now, run.path)
        try:
            return await self._differs(shard_of(made.version), run.snapshot, now)
        finally:
            await Snapshots(self._core, self._options).delete(now)

    async def is_incomplete(self, name: str) -> bool:
        """Return whether a copy may lack changes, because its write-back mount died or failed.

        A dead mount is noticed when its session ends.
        """
        there = _address(await self.get(name))
        try:
            found = await write_back_of(self._core, self._options, there)
        except NotFound:  # it was removed by hand, and its snapshot remains
            return False
        return found is not None and found.is_incomplete

    async def conflicts(self, name: str, path: AnyPath | None = None) -> AsyncIterator[Difference]:
        """Yield how the original differs from the state that was copied.

        Args:
            name: the copy.
            path: the original, if it was renamed.
        """
        run = await self.get(name)
        async for change in Comparison(self._core, self._options).diff(
            run.snapshot, run.path if path is None else path
        ):
            yield change

    async def accept(
        self,
        name: str,
        path: AnyPath | None = None,
        *,
        keep_s: float = LEASE_S,
        force: bool = False,
    ) -> str:
        """Give the original the contents of a copy, in one atomic change, and remove the copy.

        The original keeps its owner, mode, quota and snapshots.

        Args:
            name: the copy.
            path: the original, if it was renamed.
            keep_s: how long its previous state is kept, in seconds.
            force: accept the copy even if it `is_incomplete` or sandboxed.

        Returns:
            The name of a snapshot with the previous state. `fs.rollback(path, name)` undoes this.

        Raises:
            LockHeld: a command works in the copy, or something else holds a lock of it.
            PredicateFailed: the original differs from the state that was copied; see `conflicts`.
                Also if `sources.copy` has stored its files since; use `merge` then.
            NotPermitted: the directory belongs to another user, or the copy is incomplete or
                sandboxed.
            Immutable: the original contains an immutable or append-only file or directory.
            QuotaExceeded: the copy is too large for the original's place.
        """
        run, keep_ns = await self.get(name), lease_ns(keep_s, hold=False)
        reserved.refuse_checkout(run.path, run.name)
        async with self._idle(run):
            target = run.path if path is None else path
            try:
                undo = await self._accept(run, target, keep_ns, force=force)
            except NotPermitted as error:
                if not force and (await self.status(name)).is_sandboxed:
                    error.hint = f"merge it instead: nokv run --merge {run.name}"
                elif not force and await self.is_incomplete(name):
                    error.hint = Remedy.FORCE_ACCEPT
                raise
            with suppress(NokvError):  # otherwise it expires
                await self._remove(run)
        return undo

    @asynccontextmanager
    async def _idle(self, run: Run) -> AsyncIterator[None]:
        """Keep commands out of a copy. Each one holds a shared lock of it while it works."""
        there = _address(run)
        lock = AsyncLock(self._core, self._options, there, shared=False, span=None, timeout_s=0)
        async with AsyncExitStack() as held:
            try:
                await held.enter_async_context(lock)
            except NotFound, Stale, PermissionDenied:
                pass  # it was removed by hand and its snapshot remains, or it has mode 000
            except LockHeld:
                message = f"a command works in copy {run.name}"
                hint = "wait for its end; after kill -9 of nokv run that takes half a minute"
                raise LockHeld(message, hint=hint) from None
            yield

    async def _accept(self, run: Run, target: AnyPath, keep_ns: int, *, force: bool) -> str:
        def accept(parent: At, name: bytes) -> Op:
            return Accept(parent, name, now, changed, plain_path(target), keep_ns, force)

        snapshots = Snapshots(self._core, self._options)
        mark = f"{run.snapshot}-{os.urandom(4).hex()}"
        changed, since, made = f"{mark}-new", run.snapshot, []
        try:
            end = await self._pin(_address(run), changed, target)
            made.append(changed)
            home = await self._core.shards.core(shard_of(end.version))
            if force:  # older formats refuse the field, and have no incomplete copies
                force = await home.speaks(WRITE_BACK_FORMAT)
            for attempt in range(TRIES):
                now = f"{mark}-{attempt}"
                present = await self._pin(address(target), now, target)
                made.append(now)
                if await self._differs(shard_of(present.version), since, now):
                    message = f"{shown_path(target)} differs from the state that was copied"
                    word = quoted(shown_path(target))
                    back = f"nokv rollback {word} {run.snapshot}"
                    some = f"nokv cp {run.copy}/FILE {word.rstrip('/')}/FILE"
                    hint = f"copy what you need: {some}; or undo the original's changes: {back}"
                    if await self._core.speaks(MERGE_FORMAT):
                        hint = f"keep the changes of both: nokv run --merge {run.name}"
                    if shown_path(target) != run.path:
                        hint = f"check that it is the renamed {run.path}; if so, {hint}"
                    raise PredicateFailed(message, hint=hint)
                if await undoes_copy(home, self._options, now, changed):
                    message = "the copy is older than nokv import --copy of {}, and would undo it"
                    hint = f"merge it instead: nokv run --merge {run.name}"
                    raise PredicateFailed(message, shown_path(target), hint=hint)
                try:
                    undo = await replace_contents(self._core, self._options, target, accept)
                    break
                except PredicateFailed:  # perhaps because of changes elsewhere
                    if attempt == TRIES - 1:
                        raise
                since = now
            stored = StoredImports(
                self._core, self._options, address(target), target, goes_back=False
            )
            await stored.find(undo, changed, home)  # for copies of files that the copy has removed
            await stored.keep()
        finally:
            for one in made:
                with suppress(NokvError):  # otherwise it expires
                    await snapshots.delete(one)
        return undo

    async def _pin(self, at: At, name: str, path: AnyPath) -> SnapshotMade:
        """Create a snapshot for a moment. Logs leave it out."""
        op = temporary_snapshot(at, name, path, ACCEPT_S)
        return await send_snapshot(self._core, self._options, op)

    async def _differs(self, shard: int, since: str, until: str) -> bool:
        return await differs(await self._core.shards.core(shard), self._options, since, until)

    async def merge(
        self,
        name: str,
        path: AnyPath | None = None,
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
        """Bring the changes of a copy into the original, which keeps its own.

        The copy remains, and a later merge brings only what is new. The options, the result and the
        errors are those of `fs.merge`.

        Args:
            name: the copy.
            path: the original, if it was renamed.

        Raises:
            LockHeld: a command works in the copy, unless this is a dry run.
        """
        run = await self.get(name)
        reserved.refuse_checkout(run.path, run.name)
        wishes = Wishes(
            dry_run, ours, theirs, ignore, text, replace, message, keep_s, force,
            expect=expect, git=git, chown=chown, skip_ignored=skip_ignored, on_plan=on_plan,
        )  # fmt: skip
        source = Directory(_address(run), plain_path(run.copy))
        target = Directory.of(run.path if path is None else path)
        async with nullcontext() if dry_run else self._idle(run):
            result = await merge(self._core, self._options, source, target, wishes)
        if not dry_run:
            with suppress(NokvError):
                await self.renew(name)
        return result

    async def fetch(
        self, name: str, path: AnyPath | None = None, *, force: bool = False
    ) -> Fetched:
        """Bring the work of a copy into the original's git repository, as `nokv/NAME/work`.

        Uncommitted changes become one further commit. The original gets only objects and refs, and
        no program or filter of the copy runs. A command may still work in the copy.

        Args:
            name: the copy.
            path: the original, if it was renamed. For the copy of a checkout it is a local path,
                which is needed if the copy belongs to a token or to another user.
            force: fetch the copy even if it `is_incomplete`.

        Raises:
            InvalidArgument: an object of a commit is missing or damaged.
            NotPermitted: the copy is incomplete.
            NotSupported: there is no repository, or NoKV does not parse it.
        """
        from nokv.client.versions.fetching.branch import Copy  # dulwich loads slowly
        from nokv.client.versions.fetching.fetch import Fetch

        run, snapshots = await self.get(name), Snapshots(self._core, self._options)
        if not force and await self.is_incomplete(name):
            hint = f"check it, then: nokv run --fetch {run.name} --force"
            raise NotPermitted(f"copy {run.name} is incomplete", hint=hint)
        checkout = _checkout_of(run, path) if run.checkout else None
        mark = f"{run.snapshot}-{os.urandom(4).hex()}"
        original = run.path if path is None or checkout else path
        pins = [(_address(run), f"{mark}-new")]
        if not checkout:
            pins.append((address(original), f"{mark}-0"))
        states: list[SnapshotReply | SnapshotMade] = [await snapshots.get(run.snapshot)]
        async with AsyncExitStack() as stack:
            for at, pin in pins:
                states.append(await self._pin(at, pin, original))
                stack.push_async_callback(snapshots.delete, pin)
            home = await self._core.shards.core(shard_of(states[0].version))
            local = checkout or local_tree(self._core, os.fsdecode(plain_path(original)))
            copy = Copy(run.name, run.created_ns, await self.branch(name))
            found = await Fetch(home, self._options, copy, local).run(
                [(At(one.view, one.inode), one.version) for one in states],
                Comparison(self._core, self._options).diff(run.snapshot, f"{mark}-new"),
                checkout,
            )
        with suppress(NokvError):
            await self.renew(name)
        return found

    async def branch(self, name: str) -> str:
        """Return the `branch` with which `start_checkout` has made a copy; otherwise nothing."""
        start = await find_snapshot(self._core, self._options, (await self.get(name)).snapshot)
        return naming.branch_in(start.message)

    async def follow(self, name: str, path: AnyPath | None = None) -> Followed:
        """Give a copy with a `branch` its checkout's new commits, branches, tags and remote refs.

        A ref moves only if it is where the last call or the start has put it, and is not checked
        out. None is removed, and the working files remain. No program of the copy runs.

        Args:
            name: the copy.
            path: the checkout, as in `fetch`.

        Raises:
            NotSupported: the copy has no branch of its own, or its repository is damaged.
        """
        from nokv.client.versions.branches.follow import Follow  # dulwich loads slowly

        run, branch = await self.get(name), await self.branch(name)
        if not (branch and run.checkout):
            hint = "start another one in a local checkout: nokv run --branch NAME -- COMMAND"
            raise NotSupported(f"copy {run.name} has no branch of its own", hint=hint)
        follow = Follow(self._core, self._options, run.name, branch, _checkout_of(run, path))
        now = f"{run.snapshot}-{os.urandom(4).hex()}-new"
        made = await self._pin(_address(run), now, run.path)
        try:
            return await follow.run(At(made.view, made.inode), made.version)
        finally:
            await Snapshots(self._core, self._options).delete(now)

    async def renew(self, name: str) -> None:
        """Keep a copy for another week, unless its snapshot is held."""
        run = await self.get(name)
        if run.left_s is not None:
            await Snapshots(self._core, self._options).renew(run.snapshot, ttl_s=LEASE_S)

    async def discard(
        self, name: str, path: AnyPath | None = None, *, expect: str | None = None
    ) -> Trashed | None:
        """Remove a copy. The original remains as it is.

        A copy that has changed since its start or its last merge goes to the trash, from where it
        returns as a copy. A user keeps the last 100 of a week there.

        Args:
            name: the copy.
            path: for `expect`, the original, if it was renamed.
            expect: the `expect` of a dry run of its merge without `ignore`, or of that dry run's
                MergeConflict. The copy is removed only if it has not changed since, in one atomic
                change.

        Returns:
            Its entry in the trash, or None if it was deleted.

        Raises:
            LockHeld: a command works in the copy, or something else holds a lock of it.
            NotFound: the caller has no such copy.
            PredicateFailed: the copy has changed since the dry run.
        """
        core, options, run = self._core, self._options, await self.get(name)
        inside(components(run.path), core.root)
        there, start = _address(run), await find_snapshot(core, options, run.snapshot)
        async with self._idle(run):
            kind: type[RemoveTree | Trash] = RemoveTree
            if await has_unmerged_work(core, options, run.copy, there, start.view, start.name):
                kind = Trash
            entry = await self._remove(run, kind, path, expect)
        if entry is not None:
            with suppress(NokvError):  # the next discard catches up
                await limit_discarded(core, options, start)
        return entry

    async def _remove(
        self,
        run: Run,
        kind: type[RemoveTree | Trash] = RemoveTree,
        path: AnyPath | None = None,
        expect: str | None = None,
    ) -> Trashed | None:
        """Remove a copy with its snapshots. `path` and `expect` are those of `discard`."""
        there, states, value = _address(run), await self._states(run).stored(), None
        removal = kind(structs.replace(there, path=there.path[:-1]), there.path[-1])
        if expect is None:
            with suppress(NotFound):  # it was removed by hand
                value = (await self._do(removal)).value
        else:
            copy = Directory(there, plain_path(run.copy))
            original = Directory.of(run.path if path is None else path)
            done = await discard(self._core, self._options, copy, original, expect, removal)
            value = done.value
        # The trash has renamed the snapshot, so a new copy may have its name already.
        with suppress(NotFound, NotEmpty):
            await Snapshots(self._core, self._options).delete(run.snapshot)
        await end_states(self._core, self._options, states)
        return value if isinstance(value, Trashed) else None

    def _snapshot(self, name: str) -> str:
        """Return the name of the snapshot with what a copy began with."""
        return reserved.snapshot_of(reserved.owner_of(self._core.caller), name)


def _address(run: Run) -> At:
    """Return the address of a copy, which works for confined clients too."""
    path = components(run.copy)
    return At(path=path, follow=False, top=len(path) - 1)


def _checkout_of(run: Run, path: AnyPath | None) -> Path:
    """Return the local checkout that gets a fetch. Another owner must not choose it."""
    hint = f"name the checkout: nokv run --fetch {run.name} --from PATH"
    if path is None and run.owner != str(os.geteuid()):
        raise NotPermitted(f"copy {run.name} was not made by this local user", hint=hint)
    top = Path(os.fsdecode(run.checkout if path is None else path))
    if not (top / ".git").is_dir():
        raise NotFound("this machine has no git checkout at {}", str(top), hint=hint)
    return top


def _taken(name: str) -> AlreadyExists:
    hint = f"choose another name, or continue it: nokv run --resume {name} -- COMMAND"
    return AlreadyExists(f"you have a copy named {name}", hint=hint)


def _line(command: Words) -> bytes:
    return os.fsencode(shlex.join(command))[:MESSAGE_BYTES_MAX]


def _too_old_for_sandboxes() -> NotSupported:
    return NotSupported("this cluster is too old for sandboxed copies", hint="upgrade all nodes")


def _check_name(name: str) -> None:
    if NAME.fullmatch(name) is None:
        message = f"{name!r} is not a valid name for a copy"
        hint = "use up to 50 letters, digits, '.', '_' and '-'; begin with a letter or digit"
        raise InvalidArgument(message, hint=hint)
