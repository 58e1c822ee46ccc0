"""The umask of new files, where the client has to apply it."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from nokv.client.cluster.calls import ask
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import Components
from nokv.errors import NotADirectory, NotFound, PermissionDenied
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.values import At

HAS_DEFAULT_ACL: Final = 2
"""A bit of `Attr.acls`."""


async def umask_in(core: Core, options: Options, directory: Components) -> int:
    """Return the umask for a command that cannot carry one: 0 below a default ACL."""
    if core.config.umask:
        with suppress(NotFound, NotADirectory, PermissionDenied):  # the command reports it
            found = await ask(core, options, GetAttr(At(0, 1, directory)), AttrReply)
            if found.attr.acls & HAS_DEFAULT_ACL:
                return 0
    return core.config.umask
