"""Check the target of a large upload and its quotas before any byte is sent."""

from __future__ import annotations

import asyncio
from typing import Final

from nokv.client.cluster.calls import query, query_version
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
    NotADirectory,
    NotFound,
    PermissionDenied,
    QuotaExceeded,
)
from nokv.types.copies import GetQuota, QuotaReply
from nokv.types.reads import (
    AttrReply,
    GetAttr,
    Read,
)
from nokv.types.values import At, FileType
from nokv.wire.codec import expect

ROOM_BYTES: Final = 16 * 1024 * 1024
"""Uploads of at least this size check their target and its quotas first."""

EARLY_LEVELS: Final = 32
"""Directories whose quotas are read before an upload. Each costs one read."""


async def check_room(
    core: Core, options: Options, path: AnyPath, n_bytes: int, *, is_new: bool
) -> None:
    """Raise early if a path cannot get a body, or a quota above it has no room for one.

    This saves a useless upload. The publish checks again, because all this may change. Some quotas
    are not checked here: those deeper than EARLY_LEVELS, or above a symbolic link's target.
    """
    parts = components(path)
    places = [At(0, 1, parts[:depth]) for depth in range(min(len(parts), EARLY_LEVELS))]
    reads: list[Read] = [GetAttr(address(path)), *(GetQuota(place) for place in places)]
    attr, *quotas = await asyncio.gather(
        *(query_version(core, options, read) for read in reads), return_exceptions=True
    )
    freed = 0
    if isinstance(attr, NotFound):
        await query(core, options, GetAttr(At(0, 1, parts[:-1])), AttrReply)
    elif isinstance(attr, (NotADirectory, PermissionDenied)):
        raise attr
    elif not isinstance(attr, BaseException):
        there = expect(attr[1], AttrReply).attr
        if is_new:
            raise AlreadyExists("{} already exists", shown_path(path))
        if file_type(there) == FileType.DIRECTORY:
            raise IsADirectory("{} is a directory", shown_path(path))
        freed = there.size
    for place, found in zip(places, quotas, strict=True):
        if isinstance(found, BaseException):
            continue
        quota = expect(found[1], QuotaReply)
        after = quota.size_bytes - freed + n_bytes
        if quota.size_bytes_max and n_bytes > freed and after > quota.size_bytes_max:
            where = shown_path(join(place.path))
            message = "{} would hold {} bytes; its quota is {}"
            hint = f"delete files below {where}, or raise its quota"
            raise QuotaExceeded(message, where, after, quota.size_bytes_max, hint=hint)
