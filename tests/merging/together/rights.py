"""Modes with their ACLs. They are one attribute of a tree, because a merge treats them as one."""

from __future__ import annotations

import os
import stat
from typing import NamedTuple

from tests.merging.trees import Copier, Thing

from nokv.client import AsyncClient
from nokv.types.values import Attr, Caller
from nokv_model.core import acls
from nokv_model.core.acls import GROUP_OBJ, MASK, NOBODY, USER

UIDS = {"root": 0, "alice": 1000, "bob": 1001, "token": 1000}
GROUP = 100
AUDITOR = 3000
PEOPLE = (*(Caller(uid, GROUP) for uid in (1000, 1001, 1002)), Caller(AUDITOR, 9), Caller(3001, 9))
ACCESS, DEFAULT = acls.ACCESS.decode(), acls.DEFAULT.decode()


def acl(mode: int, uid: int, bits: int) -> bytes:
    """Return the ACL of `chmod MODE` followed by `setfacl -m u:UID:BITS`."""
    plain = acls.after_chmod({}, mode)
    named = {(USER, uid): bits, (MASK, NOBODY): bits | plain[GROUP_OBJ, NOBODY]}
    return acls.value_of(dict(sorted((plain | named).items())))


ACLS = acl(0o700, AUDITOR, 5), acl(0o750, UIDS["bob"], 7), acl(0o775, UIDS["bob"], 0)


class Rights(NamedTuple):
    bits: int
    access: bytes = b""
    default: bytes = b""

    def with_mode(self, bits: int) -> Rights:
        access = self.access and acls.value_of(acls.after_chmod(acls.parse(self.access), bits))
        return Rights(bits, access, self.default)

    def with_acl(self, name: str, value: bytes) -> Rights:
        if name == DEFAULT:
            return self._replace(default=value)
        return Rights(acls.mode_bits(acls.parse(value)), value, self.default)

    def of_child(self, mode: int, umask: int = 0) -> Rights:
        """Return the rights of a new inode in this directory."""
        if not self.default or stat.S_ISLNK(mode):
            return Rights(stat.S_IMODE(mode) & ~umask)
        new = acls.of_new(acls.parse(self.default), mode)
        return Rights(acls.mode_bits(new), acls.value_of(new), self.default * stat.S_ISDIR(mode))


def rights_of(thing: Thing) -> Rights:
    return dict(thing.attributes)["mode"]


def may(thing: Thing, caller: Caller, wanted: int) -> bool:
    bits, access, _ = rights_of(thing)
    entries, owner = acls.parse(access) or acls.after_chmod({}, bits), dict(thing.attributes)["uid"]
    return not caller.uid or acls.allowed(entries, owner, GROUP, caller, wanted)


def may_read(thing: Thing, uid: int) -> bool:
    return may(thing, Caller(uid, GROUP), os.R_OK)


def grants(thing: Thing, *, but: set[int]) -> set[tuple[int, int]]:
    """Return the uids with each of their permissions."""
    people = [one for one in PEOPLE if one.uid not in but]
    return {(one.uid, bit) for one in people for bit in (4, 2, 1) if may(thing, one, bit)}


class RightsCopier(Copier):
    """Leaves out the attributes of the gateway, so that no oracle excuses a conflict over them."""

    def __init__(self, fs: AsyncClient, prefixes: set[tuple[int, int]]) -> None:
        super().__init__(fs)
        self._prefixes = prefixes

    async def _thing(self, path: str, attr: Attr) -> Thing:
        thing = await super()._thing(path, attr)
        if "user.s3.implicit" in dict(thing.attributes):
            self._prefixes.add(thing[:2])
        found = {name: one for name, one in thing.attributes if not name.startswith("user.s3.")}
        found["mode"] = Rights(found["mode"], found.pop(ACCESS, b""), found.pop(DEFAULT, b""))
        # For an accept, those attributes and a quota are changes too.
        time_ns = attr.ctime_ns if thing.is_dir else attr.mtime_ns
        return thing._replace(attributes=tuple(found.items()), mtime_ns=time_ns)
