"""The caller's own directories in `/.nokv`, which listings of `/` leave out."""

from __future__ import annotations

import re
from typing import Final

from nokv.client.cluster.calls import ask, change
from nokv.client.cluster.confine import CONFINED_FORMAT
from nokv.client.cluster.core import Core
from nokv.client.paths import decode_name, join
from nokv.errors import (
    AlreadyExists,
    NotADirectory,
    NotFound,
    NotSupported,
    PermissionDenied,
    quoted,
)
from nokv.types.commands import Mkdir
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.values import At

NAME: Final = b".nokv"

RUN: Final = b"run"
"""The use of the directories that have private copies."""


def own(
    core: Core, use: bytes, *below: bytes, shard: int | None = None, uid: int | None = None
) -> At:
    """Return the address of the caller's directory for a use, or of a name in it.

    It works for confined clients too, because it cannot lead anywhere else. `shard` is the one that
    has the directory; None: that of `core`. `uid` selects another user's directory.
    """
    shard = core.shard if shard is None else shard
    above = (NAME, b"shard-%d" % shard) if shard else (NAME,)
    path = (*above, use + b"-%d" % (core.caller.uid if uid is None else uid))
    return At(path=(*path, *below), follow=False, top=len(path))


def snapshot_of(uid: int, name: str) -> str:
    """Return the name of the snapshot with what a user's private copy began with."""
    return f"run-{uid}-{name}"


def copy_at(path: bytes) -> tuple[int, str] | None:
    """Return the user and the name of the private copy with this path; None for any other path."""
    found = re.fullmatch(rb"/\.nokv(?:/shard-\d+)?/run-(\d{1,10})/([\w.-]+)", path)
    return None if found is None else (int(found[1]), found[2].decode())


async def prepare(core: Core, use: bytes, shard: int | None = None) -> At:
    """Return the address of the caller's directory for a use. Create it if it is missing.

    Raises:
        NotSupported: the cluster has no `/.nokv` for everybody.
        PermissionDenied: another user has created the directory.
    """
    there, options = own(core, use, shard=shard), core.options
    *above, last = there.path
    if not await core.speaks(CONFINED_FORMAT):
        message = "this cluster is too old to keep copies of files for you"
        raise NotSupported(message, hint="upgrade all nodes")
    try:
        attr = (await ask(core, options, GetAttr(there), AttrReply)).attr
    except NotFound:
        try:
            make = Mkdir(At(path=tuple(above), top=len(above)), last, 0o700)
            await change(core, options, make)
        except AlreadyExists:
            return await prepare(core, use, shard)
        except (NotFound, NotADirectory, PermissionDenied) as error:
            message = f"no copies of files can be kept here: {error.message}"
            place = quoted(decode_name(join(tuple(above))))
            hint = f"everybody needs write permission on {place}: nokv mkdir -m 1777 {place}"
            if isinstance(error, NotFound):
                hint = f"the next leader creates {place}: nokv member transfer, or a restart"
            if shard:
                hint = f"an operator can create it: nokv mkdir -m 1777 --shard {shard} {place}"
            raise NotSupported(message, hint=hint) from None
    else:
        if attr.uid != core.caller.uid:
            path, hint = join(there.path).decode(), "ask an administrator to remove it"
            raise PermissionDenied("{} belongs to uid {}", path, attr.uid, hint=hint)
    return there
