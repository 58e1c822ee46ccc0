"""Check the target of a large upload and its quotas before any byte is sent."""

from __future__ import annotations

import asyncio
from typing import Final

from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.entries import file_type
from nokv.client.paths import (
    AnyPath,
    components,
    join,
    shown_path,
)
from nokv.client.paths import at as address
from nokv.errors import (
    AlreadyExists,
    IsADirectory,
    NokvError,
    NotADirectory,
    NotFound,
    PermissionDenied,
    QuotaExceeded,
)
from nokv.types.copies import GetQuota, QuotaReply
from nokv.types.reads import (
    AttrReply,
    GetAttr,
)
from nokv.types.values import At, FileType

ROOM_BYTES: Final = 16 * 1024 * 1024
"""Uploads of at least this size check their target and its quotas first."""

EARLY_LEVELS: Final = 32
"""Directories whose quotas are read before an upload. Each costs one read."""


async def check_room(
    core: Core, options: Options, path: AnyPath, n_bytes: int, *, is_new: bool
) -> None:
    """Raise early if a path cannot get a body, or a quota above it has no room for one.

    This saves a useless upload. The publish checks again, because all this may change.
    """
    try:
        there = (await query(core, options, GetAttr(address(path)), AttrReply)).attr
    except NotFound:
        await query(core, options, GetAttr(At(0, 1, components(path)[:-1])), AttrReply)
    except NotADirectory, PermissionDenied:
        raise
    except NokvError:
        return
    else:
        if is_new:
            raise AlreadyExists("{} already exists", shown_path(path))
        if file_type(there) == FileType.DIRECTORY:
            raise IsADirectory("{} is a directory", shown_path(path))
        n_bytes -= there.size
    await check_quotas(core, options, path, n_bytes)


async def check_quotas(core: Core, options: Options, path: AnyPath, n_bytes: int) -> None:
    """Raise QuotaExceeded if a directory above a path cannot grow by so many bytes.

    It misses quotas deeper than EARLY_LEVELS, above a symbolic link's target, and on other shards.
    """
    parts = components(path)
    places = [At(0, 1, parts[:depth]) for depth in range(min(len(parts), EARLY_LEVELS))]
    reads = [query(core, options, GetQuota(place), QuotaReply) for place in places]
    quotas = await asyncio.gather(*reads, return_exceptions=True)
    for place, quota in zip(places, quotas, strict=True):
        if isinstance(quota, BaseException):
            continue
        after = quota.size_bytes + n_bytes
        if n_bytes > 0 and 0 < quota.size_bytes_max < after:
            where = shown_path(join(place.path))
            message = "{} would hold {} bytes; its quota is {}"
            hint = f"delete files below {where}, or raise its quota"
            raise QuotaExceeded(message, where, after, quota.size_bytes_max, hint=hint)
