"""Maps a process to a caller of the cluster, and checks its permissions."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain

from nokv.errors import Immutable, PermissionDenied
from nokv.types.acls import acl_allows
from nokv.types.commands import Op, Predicate, SetAttr
from nokv.types.limits import GROUPS_MAX
from nokv.types.reads import Access
from nokv.types.results import Result
from nokv.types.values import ACCESS_LIST, Attr, Caller, InodeFlag
from nokv_fuse.cluster import Requests
from nokv_fuse.files.file import File
from nokv_fuse.files.open_files import OpenFiles
from nokv_fuse.kernel.callers import Callers
from nokv_fuse.metadata.cache import Cache
from nokv_fuse.metadata.nodes import Node, Nodes
from nokv_fuse.values import Who, access_of


@dataclass
class Permissions:
    """Acts in the cluster with the rights of the calling process."""

    requests: Requests
    nodes: Nodes
    cache: Cache
    table: OpenFiles
    _callers: Callers = field(default_factory=lambda: Callers(time.monotonic_ns))

    def caller(self, who: Who, *nodes: Node, gid: int | None = None) -> Caller:
        """Return the caller of a request about inodes. `gid`: a group that the request names."""
        own = self.requests.core.caller
        if own.grant is not None:
            return own
        return self._callers.get(who, self._groups(nodes, gid) if who.uid else ())

    def _groups(self, nodes: Sequence[Node], gid: int | None) -> Iterator[int]:
        """Yield the groups that may decide about a request."""
        if gid is not None:
            yield gid
        for node in chain(nodes, *map(self.nodes.directories, nodes)):
            yield node.gid
            yield from node.acl_groups

    async def change(
        self, who: Who, op: Op, *nodes: Node, predicates: tuple[Predicate, ...] = ()
    ) -> Result:
        """Run a command that changes these inodes."""
        gid = op.gid if isinstance(op, SetAttr) else None
        with self.cache.changing(*nodes):
            return await self.requests.do(op, self.caller(who, *nodes, gid=gid), None, predicates)

    async def check(self, who: Who, node: Node, mask: int, known: int | None = None) -> None:
        """Raise unless the caller has these permissions. `known` has those from the last lookup."""
        if not who.uid:
            return
        file = self.table.files.get(node.id)
        if file is not None and file.contents.fresh:
            await file.publish()  # owner and mode may not be published yet
            known = None
        if mask & os.W_OK and self.requests.core.caller.token:
            known = None  # the mode does not show a read scope
        if known is not None and not mask & ~known:
            return
        caller = self.caller(who, node)
        # With so many groups, the lookup may have lacked that of the file.
        if known is not None and len(caller.groups) < GROUPS_MAX:
            raise PermissionDenied
        await self.requests.read(Access(node.at, mask), object, caller)

    def check_removed(self, who: Who, file: File, mask: int) -> bool:
        """Do `check` for a file that the cluster has deleted. Return False if its ACL is lost."""
        if not who.uid:
            return True
        caller, attr = self.caller(who, file.node), file.contents.shown()
        if (access := access_of(attr, caller)) is not None:
            is_allowed = not mask & ~access
        elif acl := (file.xattrs or {}).get(ACCESS_LIST):
            is_allowed = acl_allows(acl, attr.gid, caller, mask)
        else:
            return not who.is_squashed  # for other callers, the kernel has checked its copy
        if not is_allowed:
            raise PermissionDenied
        return True


def check_flags(attr: Attr, flags: int) -> None:
    """Refuse flags of open(2) that the cluster would refuse later, after the file was closed."""
    writes = flags & os.O_ACCMODE != os.O_RDONLY or flags & os.O_TRUNC
    appends = flags & (os.O_APPEND | os.O_TRUNC) == os.O_APPEND
    if writes and (attr.flags & InodeFlag.IMMUTABLE or (attr.flags and not appends)):
        raise Immutable
