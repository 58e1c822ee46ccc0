"""Write and delete keys. Each change is one command, with its conditions as predicates."""

from __future__ import annotations

import os
import stat
from collections.abc import Awaitable, Callable, Sequence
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
    NotSupported,
    PredicateFailed,
)
from nokv.gateway.namespace import objects
from nokv.gateway.namespace.buckets import MISSING, Bucket, names_of
from nokv.gateway.namespace.objects import EMPTY_ETAG, IMPLICIT, PROPERTIES, TRIES, Properties
from nokv.gateway.protocol.errors import S3Error
from nokv.types.commands import (
    Atomic,
    GenerationIs,
    InnerOp,
    Mkdir,
    Predicate,
    RemoveXattr,
    Rmdir,
    SetAttr,
    SetEtag,
    SetXattr,
    Unlink,
    VersionIs,
)
from nokv.types.copies import GetQuota, QuotaReply
from nokv.types.formats import ETAG_FORMAT
from nokv.types.limits import KEY_BYTES_MAX, NAME_BYTES_MAX
from nokv.types.reads import Access, AttrReply, BytesReply, GetXattr, ListXattr, NamesReply
from nokv.types.results import AtomicDone, Published
from nokv.types.shards import shard_of
from nokv.types.values import ACCESS_LIST, DEFAULT_LIST, At, Attr

_RACES: Final = (*MISSING, AlreadyExists, IsADirectory, NoAttribute, NotEmpty, PredicateFailed)
"""The errors of a command if its key has changed since it was planned. It then had no effect."""
_ACLS: Final = {1: ACCESS_LIST, HAS_DEFAULT_ACL: DEFAULT_LIST}
"""By their bits in `Attr.acls`."""

Make = Callable[[At, bytes, int], InnerOp]
"""Returns the operation that creates a file, given its directory, name and mode."""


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
        await _refuse_links_above(bucket, names[: self._depth])
        self.core = await bucket.core.shards.core(shard_of(self.directory.view))
        if not await self.core.speaks(ETAG_FORMAT):
            raise NotSupported("this cluster is too old to store ETags: upgrade all nodes")
        self.replaced, self._predicates, etag = None, (), None
        if self._depth == len(names) - 1 and not self.is_marker:
            self.replaced = await bucket.stat(names, follow=False)
        if self.replaced and stat.S_ISDIR(self.replaced.mode):
            raise self._conflict(len(names), "a directory")
        if self._conditions != ALWAYS:
            entry = self.directory if self._depth == len(names) else self.replaced
            etag, self._predicates = await _observe(bucket, self.key, entry)
            if etag and self.is_marker and await _is_implied(bucket, names, self.directory):
                etag = None  # it is about to be pruned
            self._conditions.check(etag)
        return self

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
            return self.replaced.mode & 0o777 | 0o600
        return 0o666 if self.directory.acls & HAS_DEFAULT_ACL else 0o666 & ~self.bucket.umask

    async def commit(
        self,
        make: Make | None,
        properties: Properties,
        carried: Carried | None = None,
        after: Sequence[InnerOp] = (),
        needs: tuple[Predicate, ...] = (),
    ) -> int:
        """Make the object visible, and return its mtime.

        Args:
            make: creates the file; None for the object `dir/`.
            properties: those of the object.
            carried: the upload or stage that `make` uses.
            after: further operations of the command.
            needs: further predicates. If one fails, PredicateFailed is raised.
        """
        core, deadline_s = self.core, self.bucket.options.deadline_s
        for _ in range(TRIES):
            op, when = Atomic((*self._ops(make, properties), *after)), needs + self._predicates
            try:
                if carried is None:
                    result = await change(self.bucket.core, self.bucket.options, op, when)
                else:
                    result = checked(
                        await propose_uploads(
                            core, carried.session, op, [carried], when, deadline_s
                        )
                    )
            except _RACES as error:
                if isinstance(error, PredicateFailed) and error.predicate in range(len(needs)):
                    raise
                await self.plan()
            else:
                values = expect(result.value, AtomicDone).values
                made = (one.attr for one in values if isinstance(one, Published) and one.attr)
                return next(made, self.directory).mtime_ns
        raise objects.contended(self.key)

    def _ops(self, make: Make | None, properties: Properties) -> list[InnerOp]:
        at, names, ops = self.bucket.at, self._names, list[InnerOp]()
        above, caller = self.directory, self.core.caller
        setgid = above.mode & stat.S_ISGID
        mode = above.mode if above.acls & HAS_DEFAULT_ACL else 0o777 & ~self.bucket.umask | setgid
        rights = _rights(caller.uid, above.gid if setgid else caller.gid, mode)
        for depth in range(self._depth, len(names) - (not self.is_marker)):
            ops.append(Mkdir(at(names[:depth]), names[depth], 0o777, self.bucket.umask))
            ops.append(SetXattr(at(names[: depth + 1]), IMPLICIT, rights))
        if make is not None:
            if self.replaced:  # a new inode, so that hard links and link targets keep their bytes
                ops.append(Unlink(at(names[:-1]), names[-1]))
            # A part has its checksum in its ETag, where a listing finds it.
            etag = " ".join((properties.etag, *properties.checksum * self._is_part))
            ops += make(at(names[:-1]), names[-1], self.mode), SetEtag(at(names), etag)
            if self.directory.mode & stat.S_ISGID and self.directory.gid in self.core.caller.groups:
                ops.append(SetAttr(at(names), gid=self.directory.gid))  # a stage inherits no group
        if make is None or not (self._is_part or properties == Properties(properties.etag)):
            ops.append(SetXattr(at(names), PROPERTIES, msgspec.json.encode(properties)))
        return ops


async def _refuse_links_above(bucket: Bucket, names: Components) -> None:
    """Give each file one key for changes. A move between two would delete its only copy."""
    for depth in range(1, len(names)):
        attr = await bucket.stat(names[:depth], follow=False)
        if attr and stat.S_ISLNK(attr.mode):
            path = b"/".join(names[:depth]).decode()
            raise S3Error("InvalidRequest", f"keys below the symbolic link {path!r} are read-only")


async def _observe(
    bucket: Bucket, key: str, entry: Attr | None
) -> tuple[str | None, tuple[Predicate, ...]]:
    """Return the ETag of a key whose entry was just read, and predicates for that state."""
    names = names_of(key)
    if entry is None:
        return None, ()  # creating the name fails if it is taken
    same = VersionIs(bucket.at(names, follow=key.endswith("/")), entry.version)
    if key.endswith("/"):
        return EMPTY_ETAG if await objects.marker_at(bucket, names) else None, (same,)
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
    """Delete a key if it exists. Call `prune` afterwards."""
    names, is_marker = names_of(key), key.endswith("/")
    for _ in range(TRIES):
        entry = await bucket.stat(names, follow=False) if names else None
        if entry is None or stat.S_ISDIR(entry.mode) != is_marker:
            await bucket.need()
            return
        await _refuse_links_above(bucket, names)
        when: tuple[Predicate, ...] = ()
        if is_marker or conditions != ALWAYS:
            etag, when = await _observe(bucket, key, entry)
            if etag is None:
                return
            conditions.check(etag)
        op: InnerOp = (Rmdir if is_marker else Unlink)(bucket.at(names[:-1]), names[-1])
        if entry.children:
            op = RemoveXattr(bucket.at(names), PROPERTIES)
        with suppress(*_RACES):
            await change(bucket.core, bucket.options, op, when)
            return
    raise objects.contended(key)


async def prune(bucket: Bucket, names: Components) -> None:
    """Remove a directory and its ancestors, as far as they are empty and only implied by keys."""
    for depth in range(len(names), 0, -1):
        at = bucket.at(names[:depth], follow=False)
        try:
            attr = (await bucket.ask(Access(at, os.R_OK), AttrReply)).attr
            if attr.children or not await _is_implied(bucket, names[:depth], attr):
                return
            parent = await bucket.stat(names[: depth - 1])
            if parent and parent.view != attr.view:  # it has become a workspace
                return
            # The predicate protects an object `dir/` that is put meanwhile.
            op = Rmdir(bucket.at(names[: depth - 1]), names[depth - 1])
            await change(bucket.core, bucket.options, op, (VersionIs(at, attr.version),))
        except _RACES:
            continue
        except (PermissionError, CrossesShard):
            return


def _rights(uid: int, gid: int, mode: int) -> bytes:
    """Return the value of IMPLICIT."""
    return b"%d:%d:%o" % (uid, gid, stat.S_IMODE(mode))


async def _is_implied(bucket: Bucket, names: Components, attr: Attr) -> bool:
    """Return whether a PUT has created a directory, and nobody has set anything on it."""

    def get(path: Components, name: bytes) -> Awaitable[BytesReply]:
        return bucket.ask(GetXattr(bucket.at(path), name), BytesReply)

    at = bucket.at(names, follow=False)
    try:
        found = (await bucket.ask(ListXattr(at), NamesReply)).names
        if [name for name in found if name.startswith(b"user.")] != [IMPLICIT]:
            return False
        for bit, name in _ACLS.items():
            if attr.acls & bit and await get(names, name) != await get(names[:-1], name):
                return False
        quota = await bucket.ask(GetQuota(at), QuotaReply)
        is_same = await get(names, IMPLICIT) == BytesReply(_rights(attr.uid, attr.gid, attr.mode))
    except NoAttribute:
        return False
    except MISSING:
        return True
    return is_same and not (quota.entries_max or quota.size_bytes_max)
