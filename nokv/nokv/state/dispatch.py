"""Map each operation to the function that checks its arguments and the function that applies it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nokv.errors import InvalidArgument
from nokv.state import arguments
from nokv.state.arguments import check_caller
from nokv.state.context import Context
from nokv.state.ops import (
    admin_secrets,
    backup,
    cache_lock,
    certificates,
    encryption,
    evict_client,
    maintenance,
    moments,
    mount_caches,
    prune,
    reclaim_locks,
    session,
    set_lock,
    tokens,
)
from nokv.state.ops.attributes import set_attr, set_quota
from nokv.state.ops.contents import (
    clear_range,
    copy,
    import_objects,
    mark_damaged,
    publish,
    publish_packed,
    stage,
    token_uploads,
)
from nokv.state.ops.delegations import read_delegations, write_back
from nokv.state.ops.gc import move_inline, repack, retention
from nokv.state.ops.merging import merge, merge_steps
from nokv.state.ops.names import create, move_to_trash, place_on_shard, remove, rename
from nokv.state.ops.views import rollback, runs, schedules, scope, snapshot_clone
from nokv.state.scopes.running import run_checked
from nokv.state.views import flatten
from nokv.types.admin_secrets import BeginSecretChange, FinishSecretChange
from nokv.types.certificates import (
    RevokeCertificate,
)
from nokv.types.clients import EvictClient
from nokv.types.commands import (
    INTERNAL_OPS,
    Create,
    EndBackup,
    ExpireSession,
    InnerOp,
    Link,
    Mkdir,
    Op,
    OpenSession,
    Pack,
    Publish,
    PublishPacked,
    SetAttr,
    SetEtag,
    Symlink,
    Unlink,
)
from nokv.types.copies import Copy
from nokv.types.delegations import Delegate
from nokv.types.encryption import SetKmsKey
from nokv.types.moments import RecordMoment, SetHistory
from nokv.types.mount_caches import SetMountCaches
from nokv.types.results import ResultValue
from nokv.types.s3 import Prune
from nokv.types.shards import Displace, JoinShard, LeaveShard, MakeTree
from nokv.types.streams import SetStreaming
from nokv.types.tokens import ContinueToken
from nokv.types.views import CloneFirst

__all__ = ["SESSIONLESS", "check_arguments", "check_caller", "run"]

SESSIONLESS: tuple[type, ...] = (
    OpenSession,
    ExpireSession,
    EndBackup,
    JoinShard,
    LeaveShard,
    MakeTree,
    Displace,
    Delegate,
    ContinueToken,
    SetKmsKey,
    SetMountCaches,
    SetHistory,
    RecordMoment,
    RevokeCertificate,
    EvictClient,
    BeginSecretChange,
    FinishSecretChange,
    SetStreaming,
    *INTERNAL_OPS,
)
"""Operations that may run without a session."""

_KEEPING_WALKS = frozenset(
    {
        Copy,
        Create,
        Link,
        Mkdir,
        Pack,
        Prune,
        Publish,
        PublishPacked,
        SetAttr,
        SetEtag,
        Symlink,
        Unlink,
    }
)
"""Operations after which `Txn.walks` is still right. Only these and the steps of a merge
may use it.

`Prune`, `SetAttr` of a directory and `Unlink` of a symbolic link clear it themselves.
"""

_HANDLERS: dict[type, Callable[[Context, Any], Any]] = {
    **create.HANDLERS,
    **remove.HANDLERS,
    **prune.HANDLERS,
    **rename.HANDLERS,
    **set_attr.HANDLERS,
    **publish.HANDLERS,
    **publish_packed.HANDLERS,
    **repack.HANDLERS,
    **mark_damaged.HANDLERS,
    **move_inline.HANDLERS,
    **clear_range.HANDLERS,
    **copy.HANDLERS,
    **flatten.HANDLERS,
    **move_to_trash.HANDLERS,
    **set_quota.HANDLERS,
    **stage.HANDLERS,
    **session.HANDLERS,
    **maintenance.HANDLERS,
    **backup.HANDLERS,
    **retention.HANDLERS,
    **set_lock.HANDLERS,
    **cache_lock.HANDLERS,
    **evict_client.HANDLERS,
    **reclaim_locks.HANDLERS,
    **snapshot_clone.HANDLERS,
    **rollback.HANDLERS,
    **runs.HANDLERS,
    **schedules.HANDLERS,
    **place_on_shard.HANDLERS,
    **read_delegations.HANDLERS,
    **write_back.HANDLERS,
    **merge.HANDLERS,
    **merge_steps.HANDLERS,
    **tokens.HANDLERS,
    **certificates.HANDLERS,
    **admin_secrets.HANDLERS,
    **token_uploads.HANDLERS,
    **scope.HANDLERS,
    **import_objects.HANDLERS,
    **encryption.HANDLERS,
    **mount_caches.HANDLERS,
    **moments.HANDLERS,
}

_CHECKS: dict[type, Callable[[Any], None]] = {
    **arguments.CHECKS,
    **prune.CHECKS,
    **publish.CHECKS,
    **publish_packed.CHECKS,
    **repack.CHECKS,
    **move_inline.CHECKS,
    **clear_range.CHECKS,
    **copy.CHECKS,
    **flatten.CHECKS,
    **move_to_trash.CHECKS,
    **set_quota.CHECKS,
    **stage.CHECKS,
    **session.CHECKS,
    **maintenance.CHECKS,
    **backup.CHECKS,
    **set_lock.CHECKS,
    **cache_lock.CHECKS,
    **evict_client.CHECKS,
    **reclaim_locks.CHECKS,
    **snapshot_clone.CHECKS,
    **rollback.CHECKS,
    **runs.CHECKS,
    **schedules.CHECKS,
    **place_on_shard.CHECKS,
    **read_delegations.CHECKS,
    **write_back.CHECKS,
    **merge.CHECKS,
    **merge_steps.CHECKS,
    **tokens.CHECKS,
    **certificates.CHECKS,
    **admin_secrets.CHECKS,
    **scope.CHECKS,
    **import_objects.CHECKS,
}


def check_arguments(op: Op | InnerOp, *, first: bool = True) -> None:
    """Raise the typed error of an argument that is invalid in any state.

    `first`: no operation of the command comes before it.
    """
    if not first and isinstance(op, CloneFirst):  # its pins must precede all writes
        message = "a clone must be the first operation of an Atomic"
        raise InvalidArgument(message)
    check = _CHECKS.get(type(op))
    if check is not None:
        check(op)


def run(ctx: Context, op: Op | InnerOp) -> ResultValue:
    """Apply an operation with checked arguments, except `Atomic` and `Replay`.

    Any NokvError undoes the command.
    """
    kind = type(op)
    handler: Callable[[Context, Any], ResultValue] = _HANDLERS[kind]
    value = handler(ctx, op) if ctx.caller.grant is None else run_checked(ctx, op, handler)
    if kind not in _KEEPING_WALKS:
        ctx.txn.walks.clear()
    return value
