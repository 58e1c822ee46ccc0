"""Write and delete keys. Each change is one command, with its conditions as predicates."""

from __future__ import annotations

import asyncio
import os
import random
import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from nokv.client.inner import (
    HAS_DEFAULT_ACL,
    Carried,
    Components,
    Core,
    change,
    checked,
    expect,
    propose_uploads,
)
from nokv.errors import (
    AlreadyExists,
    CrossesShard,
    IsADirectory,
    NoAttribute,
    NotEmpty,
    NotPermitted,
    NotSupported,
    PermissionDenied,
    PredicateFailed,
)
from nokv.gateway.namespace import directories, objects, rights
from nokv.gateway.namespace.buckets import MISSING, Bucket, names_of
from nokv.gateway.namespace.objects import EMPTY_ETAG, TRIES, Properties
from nokv.gateway.protocol.errors import S3Error
from nokv.types.commands import (
    Atomic,
    GenerationIs,
    InnerOp,
    Mkdir,
    Predicate,
    SetAttr,
    SetEtag,
    SetXattr,
    StageSwap,
    Unlink,
    VersionIs,
)
from nokv.types.copies import Copy
from nokv.types.formats import ETAG_FORMAT
from nokv.types.limits import KEY_BYTES_MAX, NAME_BYTES_MAX
from nokv.types.reads import Access, AttrReply, Lookup
from nokv.types.results import AtomicDone, Published
from nokv.types.s3 import IMPLICIT, PROPERTIES, first_rights
from nokv.types.shards import shard_of
from nokv.types.values import At, Attr, Caller

_RACES: Final = (*MISSING, AlreadyExists, IsADirectory, NoAttribute, NotEmpty, PredicateFailed)
"""The errors of a command if its key has changed since it was planned. It then had no effect."""

PAUSE_S: Final = 0.002
"""Scales the random pause that keeps racing writers of one key apart."""

Make = Callable[[At, bytes, int], InnerOp]
"""Returns the operation that writes a file, given its directory, name and mode.

The name must be free, unless `Target.keeps_inode`."""


def matches(header: str, etag: str) -> bool:
    """Return whether a header such as If-Match names an ETag."""
    return any(one.strip().strip('"') in ("*", etag) for one in header.split(","))


class Conditions(NamedTuple):
    """The headers If-Match and If-None-Match of a change."""

    match: str | None = None
    none_match: str | None = None

    def check(self, etag: str | None) -> None:
        """Raise an error unless they hold for an object with this ETag, or for a missing one."""
        if etag is None:
            if self.match is not None:
                raise S3Error("NoSuchKey", "If-Match needs a key that exists")
        elif self.match is not None and not matches(self.match, etag):
            raise S3Error("PreconditionFailed", "the object has another ETag than If-Match")
        elif self.none_match is not None and matches(self.none_match, etag):
            raise S3Error("PreconditionFailed", "the object exists, and If-None-Match names it")


ALWAYS: Final = Conditions()


class Target:
    """A key to write. Call `plan` before the work, to fail early, and `commit` after it."""

    directory: Attr
    """The deepest existing directory on the way to the key."""
    core: Core
    """The part of the client for the shard of that directory."""

    def __init__(
        self, bucket: Bucket, key: str, conditions: Conditions = ALWAYS, *, is_part: bool = False
    ) -> None:
        self.bucket, self.key, self._conditions = bucket, key, conditions
        self._names, self._is_part = names_of(key), is_part
        self.is_marker = key.endswith("/")
        self.replaced: Attr | None = None
        self._depth = 0
        self._may_keep_inode = not is_part
        self.keeps_inode = False
        """Whether the file gets a new generation, as from the SDK, and so keeps all its rights."""
        self._hidden: directories.Entries = ()
        self._predicates: tuple[Predicate, ...] = ()
        encoded = key.encode()
        if len(encoded) > KEY_BYTES_MAX or max(map(len, encoded.split(b"/"))) > NAME_BYTES_MAX:
            message = f"a key may have {KEY_BYTES_MAX} bytes, and {NAME_BYTES_MAX} between slashes"
            raise S3Error("KeyTooLongError", message)
        if not self._names:
            message = f"the key {key!r} cannot be a path: it has an empty name, '.', '..' or NUL"
            raise S3Error("InvalidArgument", message)

    async def plan(self) -> Target:
        """Read the present state of the key, and check the conditions."""
        bucket, names = self.bucket, self._names
        self._depth = len(names) - (not self.is_marker)
        while self._depth and not (found := await bucket.stat(names[: self._depth], follow=False)):
            self._depth -= 1
        self.directory = found if self._depth and found else await self._top()
        if not stat.S_ISDIR(self.directory.mode):
            is_link = stat.S_ISLNK(self.directory.mode)
            raise self._conflict(self._depth, "a symbolic link" if is_link else "a file")
        await _way_to(bucket, names[: self._depth])
        self.core = await bucket.core.shards.core(shard_of(self.directory.view))
        if not await self.core.speaks(ETAG_FORMAT):
            raise NotSupported("this cluster is too old to store ETags: upgrade all nodes")
        self.replaced, self._predicates, etag = None, (), None
        if self._depth == len(names) - 1 and not self.is_marker:
            self.replaced = await bucket.stat(names, follow=False)
        self._hidden = ()
        if self.replaced and stat.S_ISDIR(self.replaced.mode):
            tree = await directories.hidden_tree(bucket, names, self.replaced)
            if tree is None or self.replaced.view != self.directory.view:
                raise self._conflict(len(names), "a directory")
            self.replaced, self._hidden = None, tree
        self.keeps_inode = await self._can_keep_inode()
        if self._conditions != ALWAYS:
            entry = self.directory if self._depth == len(names) else self.replaced
            etag, self._predicates = await _observe(bucket, self.key, entry)
            self._conditions.check(etag)
        return self

    def use_new_inode(self) -> None:
        """Replace only the name, as contents without a SHA-256 need.

        Otherwise mounts of version 0.3 would give their open readers a mix of old and new bytes.
        """
        self._may_keep_inode = self.keeps_inode = False

    async def _can_keep_inode(self) -> bool:
        """Return False for links, whose other names keep their bytes, and for a protected name."""
        old, above, caller = self.replaced, self.directory, self.core.caller
        if not (self._may_keep_inode and old and stat.S_ISREG(old.mode) and old.nlink == 1):
            return False
        if above.flags or (above.mode & stat.S_ISVTX and caller.uid not in (above.uid, old.uid)):
            return False
        if above.acls and above.uid != caller.uid:
            await self.need_writable()
        return _may_write(caller, above) and _may_write(caller, old)

    async def _top(self) -> Attr:
        if self._is_part and not await self.bucket.directory():
            raise S3Error("NoSuchUpload", "the upload was completed or aborted")
        return await self.bucket.need()

    def _conflict(self, depth: int, kind: str) -> S3Error:
        path = b"/".join(self._names[:depth]).decode()
        return S3Error("InvalidRequest", f"cannot write {self.key!r}, because {path!r} is {kind}")

    async def need_writable(self) -> None:
        """Raise PermissionDenied now, instead of after a long upload."""
        await self.bucket.ask(
            Access(self.bucket.at(self._names[: self._depth]), os.W_OK), AttrReply
        )

    @property
    def mode(self) -> int:
        """The permission bits of the new file."""
        if self.replaced and stat.S_ISREG(self.replaced.mode):
            return 0o600 if self.replaced.acls else self.replaced.mode & 0o777 | 0o600
        return 0o666 if self.directory.acls & HAS_DEFAULT_ACL else 0o666 & ~self.bucket.umask

    async def commit(
        self,
        make: Make | None,
        properties: Properties,
        carried: Carried | None = None,
        after: Sequence[InnerOp] = (),
        needs: tuple[Predicate, ...] = (),
    ) -> int:
        """Make the object visible, and return its time.

        Args:
            make: creates the file; None for the object `dir/`.
            properties: those of the object.
            carried: the upload or stage that `make` uses.
            after: further operations of the command.
            needs: further predicates. If one fails, PredicateFailed is raised.
        """
        core, deadline_s = self.core, self.bucket.options.deadline_s
        for attempt in range(TRIES):
            try:
                first, unchanged = await directories.clear(self.bucket, self._hidden)
                last, same = await self._inherited()
                op = Atomic((*first, *self._ops(make, properties), *last, *after))
                when = needs + self._predicates + unchanged + same
                if carried is None:
                    result = await change(self.bucket.core, self.bucket.options, op, when)
                else:
                    result = checked(
                        await propose_uploads(
                            core, carried.session, op, [carried], when, deadline_s
                        )
                    )
            except (PermissionDenied, NotPermitted, NotSupported) as error:
                if self._is_only_a_directory(properties):
                    return self.directory.ctime_ns
                if self._hidden:
                    raise self._conflict(
                        len(self._names), f"a directory: {error.message}"
                    ) from None
                if not self.keeps_inode:
                    raise
                self._may_keep_inode = False
            except (*_RACES, CrossesShard) as error:
                if isinstance(error, PredicateFailed) and error.predicate in range(len(needs)):
                    raise
                if isinstance(error, AlreadyExists | CrossesShard):
                    await self._refuse_other_shard()
            else:
                values = expect(result.value, AtomicDone).values
                made = (one.attr for one in values if isinstance(one, Published) and one.attr)
                return next(made, self.directory).ctime_ns
            await asyncio.sleep(random.uniform(0, attempt * attempt * PAUSE_S))
            await self.plan()
        raise objects.contended(self.key)

    def _is_only_a_directory(self, properties: Properties) -> bool:
        """Return whether this is `dir/` without user metadata, and the directory exists."""
        has_metadata = any(name.startswith("x-amz-meta-") for name in properties.headers)
        return self._depth == len(self._names) and not has_metadata and self._conditions == ALWAYS

    async def _refuse_other_shard(self) -> None:
        """Raise AccessDenied if the first missing name is a directory outside the scopes."""
        bucket, names = self.bucket, self._names[: self._depth + 1]
        with suppress(*MISSING):
            entry = (await bucket.ask(Lookup(bucket.at(names[:-1]), names[-1]), AttrReply)).attr
            if entry.view != self.directory.view and not await bucket.stat(names):
                path = b"/".join(names).decode()
                raise S3Error("AccessDenied", f"{path!r} is on a shard outside the token's scopes")

    async def _inherited(self) -> tuple[list[InnerOp], tuple[Predicate, ...]]:
        """Return what passes the old file's rights to a new inode, and a predicate for them."""
        bucket, names = self.bucket, self._names
        if self.replaced is None or self.keeps_inode or self._is_part:
            return [], ()
        old: Attr | None = self.replaced
        if stat.S_ISLNK(self.replaced.mode):
            try:
                old = await bucket.stat(names)
            except PermissionDenied:  # the rights of its target are unknown
                return [SetAttr(bucket.at(names), mode=0o600)], ()
        if old is None or not stat.S_ISREG(old.mode):
            return [], ()
        same = VersionIs(bucket.at(names, follow=False), self.replaced.version)
        return await rights.inherited(bucket, names, old), (same,)

    def _ops(self, make: Make | None, properties: Properties) -> list[InnerOp]:
        at, names, ops = self.bucket.at, self._names, list[InnerOp]()
        above, caller = self.directory, self.core.caller
        setgid = above.mode & stat.S_ISGID
        mode = above.mode if above.acls & HAS_DEFAULT_ACL else 0o777 & ~self.bucket.umask | setgid
        first = first_rights(caller.uid, above.gid if setgid else caller.gid, mode)
        for depth in range(self._depth, len(names) - (not self.is_marker)):
            ops.append(Mkdir(at(names[:depth]), names[depth], 0o777, self.bucket.umask))
            ops.append(SetXattr(at(names[: depth + 1]), IMPLICIT, first))
        if make is not None:
            if self.replaced and not self.keeps_inode:
                ops.append(Unlink(at(names[:-1]), names[-1]))
            # A part has its checksum in its ETag, where a listing finds it.
            checksum = properties.checksum if self._is_part else ()
            etag = " ".join((properties.etag, *checksum))
            ops += make(at(names[:-1]), names[-1], self.mode), SetEtag(at(names), etag)
            if setgid and above.gid in caller.groups and not self.keeps_inode:
                ops.append(SetAttr(at(names), gid=self.directory.gid))  # a stage inherits no group
        may_have_others = make is None or self.keeps_inode or {Copy, StageSwap} & {*map(type, ops)}
        if not self._is_part and (may_have_others or properties != Properties(properties.etag)):
            ops.append(SetXattr(at(names), PROPERTIES, msgspec.json.encode(properties)))
        return ops


def _may_write(caller: Caller, attr: Attr) -> bool:
    """Return whether the mode allows writing. With an ACL, only the node can decide."""
    if attr.uid == caller.uid:
        return bool(attr.mode & stat.S_IWUSR)
    is_member = attr.gid in (caller.gid, *caller.groups)
    return bool(attr.acls or attr.mode & (stat.S_IWGRP if is_member else stat.S_IWOTH))


async def _way_to(bucket: Bucket, names: Components) -> list[Attr]:
    """Return the existing directories above a path, and refuse links among them.

    So each file has one key for changes. A move between two would delete its only copy.
    """
    way = []
    for depth in range(1, len(names)):
        attr = await bucket.stat(names[:depth], follow=False)
        if attr and stat.S_ISLNK(attr.mode):
            path = b"/".join(names[:depth]).decode()
            raise S3Error("InvalidRequest", f"keys below the symbolic link {path!r} are read-only")
        if attr and stat.S_ISDIR(attr.mode):
            way.append(attr)
    return way


async def _observe(
    bucket: Bucket, key: str, entry: Attr | None
) -> tuple[str | None, tuple[Predicate, ...]]:
    """Return the ETag of a key whose entry was just read, and predicates for that state."""
    names = names_of(key)
    if entry is None:
        return None, ()  # creating the name fails if it is taken
    same = VersionIs(bucket.at(names, follow=key.endswith("/")), entry.version)
    if key.endswith("/"):
        return EMPTY_ETAG if await objects.is_marker(bucket, names, entry) else None, (same,)
    file = entry if entry.etag else await objects.file_at(bucket, names)
    if file is None:
        return None, (same,)
    at = bucket.at(names)
    return objects.etag_of(file), (
        same,
        GenerationIs(at, file.generation),
        VersionIs(at, file.version),
    )


async def delete(bucket: Bucket, key: str, conditions: Conditions = ALWAYS) -> None:
    """Delete a key if it exists."""
    names, is_marker = names_of(key), key.endswith("/")
    for _ in range(TRIES):
        entry = await bucket.stat(names, follow=False) if names else None
        if entry is None or stat.S_ISDIR(entry.mode) != is_marker:
            await bucket.need()
            return
        way = [*await _way_to(bucket, names), entry]
        if len(way) < len(names):
            continue
        when: tuple[Predicate, ...] = ()
        if is_marker or conditions != ALWAYS:
            etag, when = await _observe(bucket, key, entry)
            if etag is None:
                return
            conditions.check(etag)
        with suppress(*_RACES):
            await directories.remove(bucket, names, way, when)
            return
    raise objects.contended(key)
