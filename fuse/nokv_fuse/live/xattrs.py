"""Extended attributes and ACLs, including those through which `nokv` commands query the mount."""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import closing, suppress
from typing import Final

from nokv.client.inner import join, verified_etag
from nokv.errors import NoAttribute, NotSupported, Stale
from nokv.host.mounts import PATH_XATTR, REFRESH_XATTR
from nokv.types.commands import GenerationIs, RemoveXattr, SetEtag, SetXattr
from nokv.types.reads import BytesReply, GetXattr, ListXattr, NamesReply
from nokv.types.s3 import PROPERTIES
from nokv.types.values import ACCESS_LIST
from nokv_fuse.kernel.callers import groups_in
from nokv_fuse.live.attributes import Attributes
from nokv_fuse.metadata.nodes import NOWHERE, Node
from nokv_fuse.values import ACL_BITS, Who

_USER: Final = b"user."
_LABEL: Final = b"security.selinux"
_OWN: Final = frozenset({_LABEL, PATH_XATTR.encode(), REFRESH_XATTR.encode()})


class Xattrs(Attributes):
    """The operations on extended attributes."""

    async def getxattr(self, who: Who, node: int, name: bytes) -> bytes:
        """Return the value of an extended attribute."""
        self.check_xattr(node, name)
        found, now_ns = self.nodes.get(node), time.monotonic_ns()
        if name == PATH_XATTR.encode():
            return await self._publish_and_locate(found)
        if name == REFRESH_XATTR.encode():
            for one in () if self.tree.snapshot else self.cache.refresh(self.nodes, now_ns):
                self.kernel.forget_attributes(one.id)
            return b""
        caller = self.permissions.caller(who, found)
        try:
            data = (await self.requests.read(GetXattr(found.at, name), BytesReply, caller)).data
        except NoAttribute:
            self.cache.lacked(found, name, now_ns)
            raise
        except Stale:
            file = self.table.files.get(node)  # the kernel checks the permissions of a removed file
            if file is not None and file.xattrs is not None:
                if name.startswith(_USER):
                    self.permissions.check_removed(who, file, os.R_OK)
                if name not in _visible(who, file.xattrs):
                    raise NoAttribute from None
                data = file.xattrs[name]
            elif file is not None and name in ACL_BITS and not found.acls & ACL_BITS[name]:
                raise NoAttribute from None
            else:
                await self.removals.before_stale(found)
                self.lookups.expect_repeat(who.pid)
                raise
        if name == ACCESS_LIST:
            found.acl_groups = groups_in(data)
        return data

    def check_xattr(self, node: int, name: bytes) -> None:
        """Raise the error of `getxattr` if it is known without asking the cluster."""
        _refuse_label(name)
        found = self.nodes.get(node)
        is_local = found.view == NOWHERE and name != PATH_XATTR.encode()
        if is_local or self.cache.lacks(found, name, time.monotonic_ns()):
            raise NoAttribute

    async def _publish_and_locate(self, node: Node) -> bytes:
        """Publish everything, and return the value of PATH_XATTR."""
        if self.tree.snapshot:
            raise NoAttribute
        # The kernel sends what was written through mappings when it drops the pages.
        mappable = {one.node for one in self.table.handles.values() if one.reads and one.writes}
        await asyncio.gather(*map(self.kernel.invalidate, mappable))
        await self.table.shared.finish()
        return self.requests.core.router.cluster.encode() + join(await self.tree.path(node))

    async def listxattr(self, who: Who, node: int) -> tuple[bytes, ...]:
        """Return the names of the extended attributes that the caller may see."""
        found = self.nodes.get(node)
        if found.view == NOWHERE:
            return ()
        caller = self.permissions.caller(who, found)
        try:
            return (await self.requests.read(ListXattr(found.at), NamesReply, caller)).names
        except Stale:
            if (file := self.table.files.get(node)) is not None and file.xattrs is not None:
                return _visible(who, file.xattrs)
            await self.removals.before_stale(found)
            raise

    async def setxattr(self, who: Who, node: int, name: bytes, value: bytes, flags: int) -> None:
        """Set an extended attribute, or an ACL."""
        if name == REFRESH_XATTR.encode():
            return
        found = self.nodes.get(node)
        await self._change_xattr(who, found, SetXattr(found.at, name, value, flags))
        if name == PROPERTIES:
            with suppress(OSError):  # the attribute is set, which is all that the program asked
                await self._restore_etag(who, found, value)

    async def _restore_etag(self, who: Who, node: Node, properties: bytes) -> None:
        """Make S3 metadata count again after `cp -a` or `mv` has copied it with the bytes."""
        if (file := self.table.files.get(node.id)) is not None:
            await file.publish()
        await self.permissions.check(who, node, os.R_OK)
        with closing(await self.requests.body(node.at)) as body:
            etag = "" if body.attr.etag else await verified_etag(body, properties)
        if etag:
            same = (GenerationIs(node.at, body.attr.generation),)
            done = await self.permissions.change(who, SetEtag(node.at, etag), node, predicates=same)
            self.cache.xattrs_changed(node, done.version)

    async def removexattr(self, who: Who, node: int, name: bytes) -> None:
        """Remove an extended attribute, or an ACL."""
        found = self.nodes.get(node)
        await self._change_xattr(who, found, RemoveXattr(found.at, name))

    async def _change_xattr(self, who: Who, node: Node, op: SetXattr | RemoveXattr) -> None:
        _refuse_label(op.name)
        if node.view == NOWHERE:
            message = "a file gets extended attributes after its name"
            raise NotSupported(message)
        file = self.table.files.get(node.id)
        if file is not None and file.contents.has_unpublished({"mode"}):
            await file.publish()  # an ACL contains the mode
        await self._find_moves(node)
        self.cache.xattrs_changed(node, (await self._change_inode(who, node, op)).version)


def is_stored(name: bytes) -> bool:
    """Return False for the names that the mount answers itself."""
    return name not in _OWN


def _visible(who: Who, xattrs: dict[bytes, bytes]) -> tuple[bytes, ...]:
    """Return the names that the cluster would have shown to a caller before the file's removal."""
    return tuple(one for one in xattrs if not who.uid or one.startswith(_USER) or one in ACL_BITS)


def _refuse_label(name: bytes) -> None:
    """Raise NotSupported for SELinux labels, which ls(1) requests for each file."""
    if name == _LABEL:
        message = "the mount has no SELinux labels"
        raise NotSupported(message)
