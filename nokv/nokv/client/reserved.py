"""The caller's own directories in `/.nokv`, which listings of `/` leave out."""

from __future__ import annotations

import os
import re
from typing import Final

from nokv.client.cluster.calls import ask, change
from nokv.client.cluster.core import Core
from nokv.client.paths import Components, decode_name, join
from nokv.errors import (
    AlreadyExists,
    NotADirectory,
    NotFound,
    NotSupported,
    PermissionDenied,
    quoted,
)
from nokv.types.commands import Mkdir
from nokv.types.formats import CONFINED_FORMAT
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.tokens import PRIVATE_PREFIX, label_of
from nokv.types.values import ROOT_VIEW, At, Caller

NAME: Final = b".nokv"

RUN: Final = b"run"
"""The use of the directories that have private copies."""

CHECKOUT: Final = b"checkout"
"""The use of the directories that have a workspace for each local git checkout."""

S3: Final = b"s3"
"""The use of the directories that have the multipart uploads of the S3 gateway."""

DRAFT: Final = re.compile(r"nokv\.draft\.[0-9a-f]{32}")
"""The name of a draft. It is valid for a private copy too, because older clients list it as one."""

SCRATCH: Final = re.compile(r"merging-[0-9a-f]{16}")
"""The name of the copy in which a merge prepares a replacement."""

OWNER: Final = r"[0-9a-f]{12}|0|[1-9][0-9]{0,9}"
"""The pattern of `owner_of`."""

ABOVE: Final = r"/\.nokv(?:/shard-\d+)?(?:/token-[0-9a-f]{12})?"
"""The pattern of the paths that contain the directories for the uses."""


def owner_of(caller: Caller) -> str:
    """Return whose private copies a caller has: the label of its token, or its uid."""
    return label_of(caller.token) if caller.token else str(caller.uid)


def own(core: Core, use: bytes, *below: bytes, shard: int | None = None) -> At:
    """Return the address of the caller's directory for a use, or of a name in it.

    It works for confined clients too, because it cannot lead anywhere else. `shard` is the one that
    has the directory; None: that of `core`.
    """
    caller = core.caller
    path = directory(owner_of(caller), caller.uid, use, core.shard if shard is None else shard)
    return At(path=(*path, *below), follow=False, top=len(path))


def directory(owner: str, uid: int, use: bytes, shard: int) -> Components:
    """Return the path of anybody's directory for a use. A token has it in its private workspace."""
    above = (NAME, b"shard-%d" % shard) if shard else (NAME,)
    private = () if owner == str(uid) else (PRIVATE_PREFIX + owner.encode(),)
    return (*above, *private, b"%b-%d" % (use, uid))


async def view_of(core: Core) -> int:
    """Return the view of the caller's directories, whose trash gets what is removed there."""
    if not core.caller.token:
        return ROOT_VIEW
    above = own(core, RUN).path[:-1]
    there = GetAttr(At(path=above, top=len(above)))
    return (await ask(core, core.options, there, AttrReply)).attr.view


def snapshot_of(owner: str | int, name: str) -> str:
    """Return the name of the snapshot with what a private copy began with."""
    return f"run-{owner}-{name}"


def new_draft() -> str:
    """Return a name for a new draft."""
    return f"nokv.draft.{os.urandom(16).hex()}"


def copy_at(path: bytes) -> tuple[str, str] | None:
    """Return the owner and the name of the private copy with this path; None for any other path."""
    pattern = rb"/\.nokv(?:/shard-\d+)?(?:/token-([0-9a-f]{12}))?/run-(\d{1,10})/([\w.-]+)"
    found = re.fullmatch(pattern, path)
    return None if found is None else ((found[1] or found[2]).decode(), found[3].decode())


def checkout_at(path: str) -> str:
    """Return the local path that a path in a checkout's workspace mirrors; otherwise nothing."""
    found = re.fullmatch(rf"{ABOVE}/checkout-\d+/[0-9a-f]{{16}}/files(/.+)", path, re.DOTALL)
    return found[1] if found else ""


def refuse_checkout(path: str, name: str = "NAME") -> None:
    """Raise NotSupported for a checkout's workspace, from where no work would reach the user."""
    if checkout := checkout_at(path):
        message = "NoKV never changes the working files of the local checkout {}"
        hint = f"let git merge the work: nokv run --fetch {name}"
        raise NotSupported(message, checkout, hint=hint)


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
