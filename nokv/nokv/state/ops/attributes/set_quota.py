"""Set and read the quotas of directories (docs/reference/rules.md: quotas)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from msgspec.structs import replace

from nokv.errors import InvalidArgument, NotADirectory, NotPermitted, QuotaExceeded
from nokv.state.arguments import check_at
from nokv.state.context import Context, above, ancestors_of, is_directory, load_usage
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.paths import path_of
from nokv.state.store.pinned import Source
from nokv.state.store.printable import printable
from nokv.state.store.records import Inode, Usage
from nokv.state.tree.permissions import R, X, need
from nokv.state.tree.resolve import resolve, resolve_parent
from nokv.types.copies import NO_LIMIT, GetQuota, QuotaReply, SetQuota
from nokv.types.limits import UINT63_MAX
from nokv.types.results import Done
from nokv.types.values import Caller


def check_set(op: SetQuota) -> None:
    """Raise the typed error of an invalid address or limit."""
    check_at(op.at)
    if not (0 <= op.entries <= UINT63_MAX and 0 <= op.size_bytes <= UINT63_MAX):
        message = f"a quota of {op.entries} entries and {op.size_bytes} bytes"
        raise InvalidArgument(message)


def set_quota(ctx: Context, op: SetQuota) -> Done:
    """Limit the usage below a directory. Existing files remain, even if they exceed the limit."""
    found = resolve(ctx.txn, ctx.caller, ctx.session_id, op.at)
    if not is_directory(found.inode):
        message = "only directories have quotas"
        raise NotADirectory(message)
    if ctx.caller.uid:
        message = "only root sets quotas"
        raise NotPermitted(message)
    set_limits(ctx, found.view, found.ino, op.entries, op.size_bytes)
    ctx.store_inode(found.view, found.ino, replace(found.inode, ctime_ns=ctx.wall_ns))
    return Done()


def set_limits(ctx: Context, view: int, ino: int, entries: int, size_bytes: int) -> None:
    """Write the limits of a directory. The caller writes its inode."""
    usage = replace(ctx.usage(view, ino), entries_max=entries, size_bytes_max=size_bytes)
    ctx.txn.put(Family.USAGE, keys.inode(view, ino), ctx.txn.encode(usage))


def room_below(
    ctx: Context, view: int, directory: int, freed: Usage, least: int
) -> tuple[int, int]:
    """Return the (entries, bytes) that quotas allow below a directory after `freed` is removed.

    0 means no limit. If a directory exceeds its limit, `least` is the room that it has besides
    `freed`. Raises QuotaExceeded if not even one entry fits.
    """
    entries = size_bytes = NO_LIMIT
    for (number, ino), usage in _usages_above(ctx, view, directory):
        if usage.entries_max:
            left = max(usage.entries_max - usage.entries, least) + freed.entries
            if left < 1:
                path = printable(path_of(ctx.txn, number, ino))
                message = "{1} has {2} entries; its quota is {0}"
                hint = f"raise its quota, or delete something below {path}"
                raise QuotaExceeded(message, usage.entries_max, path, usage.entries, hint=hint)
            entries = min(entries or left, left)
        if usage.size_bytes_max:
            left = max(usage.size_bytes_max - usage.size_bytes, least)
            left = max(1, left + freed.size_bytes)
            size_bytes = min(size_bytes or left, left)
    return entries, size_bytes


def _usages_above(
    ctx: Context, view: int, directory: int
) -> Iterator[tuple[tuple[int, int], Usage]]:
    place: tuple[int, int] | None = (view, directory)
    while place is not None:
        view, directory = place
        for ino in ancestors_of(ctx.txn, view, directory):
            yield (view, ino), ctx.usage(view, ino)
        holder = above(ctx.txn, view)
        place = None if holder is None else holder[:2]


def need_countable(directory: Inode, caller: Caller) -> None:
    """Raise PermissionDenied if a token asks for the usage of a directory that is closed to it."""
    if caller.grant is not None:
        need(directory, caller, R | X)


def get_quota(source: Source, caller: Caller, request: GetQuota) -> QuotaReply:
    """Answer `GetQuota`."""
    found = resolve_parent(source, caller, 0, request.at)
    need_countable(found.inode, caller)
    usage = load_usage(source, found.view, found.ino)
    return QuotaReply(usage.entries, usage.size_bytes, usage.entries_max, usage.size_bytes_max)


CHECKS: dict[type, Callable[[Any], None]] = {SetQuota: check_set}
HANDLERS: dict[type, Callable[[Context, Any], Any]] = {SetQuota: set_quota}
