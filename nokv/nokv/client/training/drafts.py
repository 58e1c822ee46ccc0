"""`fs.drafts`: many processes fill one directory, which then appears in one atomic change.

A draft is a workspace beside the caller's private copies, and expires like one. Its commit copies
the metadata into a staged tree. One command then removes the draft and swaps that tree in, so a
draft that was discarded or has expired is never published.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from nokv.client import reserved
from nokv.client.arguments import Fields, checked_methods
from nokv.client.cluster.calls import change
from nokv.client.cluster.confine import inside
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.cluster.shard_routing import on_shard
from nokv.client.fields import FIELDS, encode_fields
from nokv.client.files.quota_check import check_quotas
from nokv.client.files.stage import Stage, staged
from nokv.client.files.upload import propose_uploads
from nokv.client.paths import AnyPath, at, decode_name, join, plain_path, split
from nokv.client.reads import Part, ReadHandle
from nokv.client.training import leases
from nokv.client.training.staged_copy import StagedCopy, user_xattr_ops
from nokv.client.versions.clones_workspaces import DIRECTORY_MODE
from nokv.client.versions.snapshots import lease_ns
from nokv.errors import (
    DeadlineExceeded,
    NoAttribute,
    NokvError,
    NotADirectory,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    PredicateFailed,
    QuotaExceeded,
    SessionExpired,
    SourceChanged,
    Stale,
)
from nokv.types.commands import (
    Atomic,
    InnerOp,
    Mkdir,
    Predicate,
    RemoveTree,
    Rename,
    RenameFlag,
    SetXattr,
    StageBegin,
    StageMode,
    StageSwap,
    VersionIs,
)
from nokv.types.reads import Access
from nokv.types.values import At, Attr
from nokv.types.views import ViewMade, WorkspaceCreate
from nokv.wire.codec import checked, expect

OPEN: Final = "files"
SEALED: Final = "sealed"
"""The directory in a draft's workspace, before and after its commit has begun."""

MARK: Final = "user.nokv.draft"
"""The extended attribute in which a published directory has the name of its draft."""

TRIES: Final = 3
"""Attempts of a commit whose session has ended, or whose outcome is unknown."""

SWAPS: Final = 64
"""Attempts of the last command while other clients change what it depends on."""

Beside = Callable[[], Awaitable[tuple[list[InnerOp], Predicate]]]
"""Returns further operations for the commit, and the condition under which they are right."""


class Draft(NamedTuple):
    """A directory that is being filled. Other processes need only its `path`."""

    target: str
    """The path that the commit publishes."""
    workspace: str
    view: int

    @property
    def path(self) -> str:
        """The directory to write into, with the SDK of the same user or token, not a mount."""
        return f"{self.workspace}/{OPEN}"


@checked_methods
class Drafts(Part):
    """Publishes by many processes: `fs.drafts`."""

    async def begin(
        self, path: AnyPath, *, size_bytes: int = 0, ttl_s: float = leases.TTL_S
    ) -> Draft:
        """Create an empty draft of a directory. End it with `commit` or `discard`.

        This client keeps the draft alive. If it dies or closes, the cluster removes the draft.

        Args:
            path: the directory to publish; its parent must exist.
            size_bytes: the expected size, to notice a full quota before anything is uploaded.
            ttl_s: how many seconds the draft outlives this client.

        Raises:
            PermissionDenied: the caller may not write to the parent.
            QuotaExceeded: `size_bytes` do not fit.
        """
        core, options, (parent, _) = self._core, self._options, split(path)
        lease_ns(ttl_s, hold=False)
        inside(reserved.own(core, reserved.RUN).path, core.root)
        fs, target = ReadHandle(core, options), decode_name(plain_path(path))
        await self._ask(Access(At(path=(*parent, b".")), os.W_OK | os.X_OK), object)
        shard = (await core.shards.find(At(path=parent)))[0] if core.router.sharded else 0
        if size_bytes:
            freed = (await fs.usage(path)).bytes if await fs.is_dir(path) else 0
            await check_quotas(await core.shards.core(shard), options, path, size_bytes - freed)
        home, name = await reserved.prepare(core, reserved.RUN, shard), reserved.new_draft()
        made = expect((await self._do(WorkspaceCreate(home, name.encode(), 0o700))).value, ViewMade)
        draft = Draft(target, f"{decode_name(join(home.path))}/{name}", made.view)
        try:
            await self._do(Mkdir(at(draft.workspace), OPEN.encode(), DIRECTORY_MODE))
            await leases.take(core, options, draft.workspace, _lease_of(draft), ttl_s)
        except NokvError:
            await self.discard(draft)
            raise
        return draft

    async def commit(
        self, draft: Draft, *, replace: bool = False, fields: Fields | None = None
    ) -> None:
        """Publish a draft in one atomic change, after all processes have closed their files.

        No data is copied. From this call on, `draft.path` does not exist. After an error, either
        discard the draft or call this again, which also settles an unknown outcome.

        Args:
            draft: the result of `begin`, in any process.
            replace: replace the contents of an existing directory; otherwise raise AlreadyExists.
            fields: the directory's fields for `nokv find`, as in `set_fields`.

        Raises:
            Stale: the draft was discarded or has expired.
            SourceChanged: a process had not finished: it created `draft.path` again, or wrote to
                a very large file during the commit.
        """
        mode = StageMode.REPLACE if replace else StageMode.CREATE
        await Commit(self._core, self._options, draft, mode, fields).run()

    async def discard(self, draft: Draft) -> None:
        """Remove a draft, unless it was committed. Without a cluster, let it expire."""
        leases.stop_renewing(self._core, _lease_of(draft))
        with suppress(NokvError):
            with suppress(NotFound):
                await self._do(_removal(draft))
            await leases.release(self._core, self._options, _lease_of(draft))


class Commit:
    """The commit of one draft."""

    def __init__(
        self,
        core: Core,
        options: Options,
        draft: Draft,
        mode: StageMode,
        fields: Fields | None,
        beside: Beside | None = None,
    ) -> None:
        self._core = core
        self._options = options
        self._fs = ReadHandle(core, options)
        self._draft = draft
        self._mode = mode
        self._beside = beside
        parent, self._name = split(draft.target)
        self._parent = At(path=parent)
        self._sealed = f"{draft.workspace}/{SEALED}"
        self._xattrs = {MARK: split(draft.workspace)[1]}
        if fields is not None:
            self._xattrs[FIELDS] = encode_fields(fields)

    async def run(self) -> None:
        """Publish the draft, unless an earlier attempt has."""
        places = self._parent, at(self._draft.workspace)
        for attempt in range(1, TRIES + 1):
            try:
                work = partial(self._publish, await self._seal())
                await on_shard(self._core, self._options, places, work, ask=True)
                break
            except NokvError as error:
                if await self._is_published():
                    break
                is_passing = isinstance(error, SessionExpired | OutcomeUnknown | DeadlineExceeded)
                if not is_passing or attempt == TRIES:
                    raise
        await leases.release(self._core, self._options, _lease_of(self._draft))

    async def _is_published(self) -> bool:
        with suppress(NotFound, NotADirectory, NoAttribute, PermissionDenied):
            return await self._fs.getxattr(self._draft.target, MARK) == self._xattrs[MARK]
        return False

    async def _seal(self) -> Attr:
        """Make late writers fail. Return the attributes of the workspace."""
        root = at(self._draft.workspace)
        if not await self._fs.exists(self._sealed):
            op = Rename(root, OPEN.encode(), root, SEALED.encode(), int(RenameFlag.NOREPLACE))
            with suppress(NotFound):
                await change(self._core, self._options, op)
        return await self._check_alive()

    async def _check_alive(self) -> Attr:
        """Return the attributes of the workspace, if it has the sealed files and nothing else."""
        draft = self._draft
        with suppress(NotFound):
            attr = await self._fs.lstat(draft.workspace)
            if attr.view == draft.view:  # otherwise a late writer has created its parents
                if attr.children > 1:
                    message = "a process still wrote to the draft of {} during its commit"
                    raise SourceChanged(message, draft.target, hint="wait for all writers first")
                return attr
        message = "the draft of {} has expired, or was discarded or committed before"
        raise Stale(message, draft.target, hint="write a new draft")

    async def _publish(self, sealed: Attr, core: Core) -> None:
        options = self._options
        view = (await self._fs.stat(join(self._parent.path))).view
        begin = StageBegin(view, stat.S_IFDIR | DIRECTORY_MODE, self._parent, self._name)
        session = await core.session(options.deadline_s)
        async with session.staging, staged(core, session, begin, options.deadline_s) as stage:
            try:
                await StagedCopy(core, options, stage, self._sealed).run()
            except QuotaExceeded:
                message = "the draft does not fit into the quota at {}"
                hint = "delete something, or raise the quota"
                raise QuotaExceeded(message, self._draft.target, hint=hint) from None
            await core.fault_point("staged")
            for attempt in range(1, SWAPS + 1):
                try:
                    await self._swap(core, stage, sealed)
                except (PredicateFailed, NotFound) as error:
                    await self._check_alive()
                    if isinstance(error, NotFound) or attempt == SWAPS:
                        raise
                else:
                    return

    async def _swap(self, core: Core, stage: Stage, sealed: Attr) -> None:
        root, target = stage.root, at(self._draft.target)
        ops: list[InnerOp] = []
        predicates: tuple[Predicate, ...] = (VersionIs(at(self._draft.workspace), sealed.version),)
        if self._beside is not None:
            ops, unchanged = await self._beside()
            predicates += (unchanged,)
        ops.append(_removal(self._draft))
        ops.append(StageSwap(root.view, root.inode, self._parent, self._name, int(self._mode)))
        # These follow the swap, because a replaced directory keeps its own attributes.
        ops += await user_xattr_ops(self._fs, self._sealed, target)
        ops += [SetXattr(target, name.encode(), value) for name, value in self._xattrs.items()]
        op, deadline_s = Atomic(tuple(ops)), self._options.deadline_s
        checked(await propose_uploads(core, stage.session, op, [stage], predicates, deadline_s))


def _removal(draft: Draft) -> RemoveTree:
    home, name = split(draft.workspace)
    return RemoveTree(At(path=home), name)


def _lease_of(draft: Draft) -> str:
    """Return the name of the snapshot whose expiry ends a draft."""
    copy = reserved.copy_at(draft.workspace.encode())
    assert copy is not None, "a draft lies beside the private copies"
    return reserved.snapshot_of(*copy)
