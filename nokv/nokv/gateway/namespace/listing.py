"""List the keys of a bucket in the order of S3, in which a directory sorts as `name/`."""

from __future__ import annotations

import stat
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from nokv.client.inner import Components
from nokv.errors import CrossesShard, PermissionDenied, VersionNotPinned
from nokv.gateway.namespace import objects
from nokv.gateway.namespace.buckets import MISSING, Bucket, names_of
from nokv.gateway.namespace.times import modified_ns
from nokv.gateway.protocol.errors import S3Error
from nokv.types.formats import S3_FORMAT
from nokv.types.limits import NAME_BYTES_MAX
from nokv.types.reads import DirEntry, DirPage, ReadDir
from nokv.types.values import Attr, FileType

FIRST_PAGE: Final = 32
"""Entries to read first for a prefix that ends inside a name, because few may have it."""
_LAST: Final = b"\xff"
"""It sorts after all UTF-8."""


class Listed(NamedTuple):
    """An object, or without attributes a common prefix."""

    key: str
    attr: Attr | None = None
    modified_ns: int = 0
    has_keys: bool = False
    """Whether a prefix is known to have keys."""


async def list_keys(
    bucket: Bucket, prefix: str, delimiter: str, after: str, limit: int
) -> list[Listed]:
    """Return the first `limit` objects and common prefixes after a key."""
    above, slash, start = prefix.rpartition("/")
    names, found = names_of(above + slash), list[Listed]()
    cursor = after.encode() if names or not slash else None
    while cursor is not None and len(found) < limit:
        walk = _Walk(bucket, cursor, limit, found, is_deep=delimiter != "/")
        cursor = await walk.run(names, start.encode(), prefix, delimiter)
    if not found:
        await bucket.need()
    return found


async def has_keys(bucket: Bucket, prefix: str) -> bool:
    """Return whether a key lies at or below a directory. A closed directory counts as a key."""
    walk = _Walk(bucket, b"", 1, [], is_deep=True, is_search=True)
    try:
        await walk.run(names_of(prefix), b"", prefix, "")
    except _Closed:
        return True
    return bool(walk.found)


class _Closed(S3Error):
    def __init__(self, names: Components, reason: str) -> None:
        path = b"/".join(names).decode() + "/"
        super().__init__("AccessDenied", f"the token may not list the directory {path!r}: {reason}")


class _Walk(NamedTuple):
    bucket: Bucket
    after: bytes
    limit: int
    found: list[Listed]
    is_deep: bool
    is_search: bool = False
    """A prefix with keys is as good as a key."""

    async def run(
        self, names: Components, start: bytes, prefix: str, delimiter: str
    ) -> bytes | None:
        """Add to `found`. Return where to go on if another delimiter than `/` skips keys."""
        levels = [self._directory(names, start)]
        try:
            while levels and len(self.found) < self.limit:
                one = await anext(levels[-1], None)
                if one is None:
                    levels.pop()
                elif one.attr is None and not self.is_deep:
                    if one.has_keys or await has_keys(self.bucket, one.key):
                        self.found.append(one)
                elif one.attr is None and not (self.is_search and one.has_keys):
                    levels.append(self._directory(names_of(one.key), b""))
                elif self.is_deep and delimiter and delimiter in one.key[len(prefix) :]:
                    common = one.key[: one.key.index(delimiter, len(prefix))] + delimiter
                    if common.encode() > self.after:
                        self.found.append(Listed(common))
                    return common.encode() + _LAST
                else:
                    self.found.append(one)
        finally:
            for level in levels:
                await level.aclose()
        return None

    async def _directory(self, names: Components, start: bytes) -> AsyncGenerator[Listed]:
        """Yield the keys of one directory whose names begin with `start`, and its directories."""
        base = b"".join(name + b"/" for name in names)
        if self.after > base + start + _LAST:
            return
        after = self.after[len(base) :] if self.after.startswith(base) else b""
        first, slash, _ = after.partition(b"/")
        # Directories wait here until their turn: `a/` follows `a-b/`, which follows `a-b.txt`.
        waiting = await self._passed(names, start, first, is_inside=bool(slash))
        before = start[:-1] + bytes([start[-1] - 1]) + _LAST if start[-1:] > b"\0" else start[:-1]
        cursor = max(first + slash, before)[:NAME_BYTES_MAX]
        wants_marker = bool(names) and not start and base > self.after
        filled = set[bytes]()

        def prefix(name: bytes) -> Listed:
            return Listed((base + name).decode(), has_keys=name in filled)

        async with aclosing(self._pages(names, cursor, start)) as pages:
            async for page in pages:
                if wants_marker and await objects.is_marker(self.bucket, names, page.directory):
                    time_ns = await modified_ns(self.bucket, page.directory)
                    yield Listed(base.decode(), page.directory, time_ns)
                wants_marker = False
                view_ns = await modified_ns(self.bucket, replace(page.directory, ctime_ns=0))
                for entry in page.entries:
                    name = entry.name
                    while waiting and waiting[-1] < name:
                        yield prefix(waiting.pop())
                    if not name.startswith(start) or not (name.isascii() or _is_text(name)):
                        continue
                    if entry.file_type != FileType.DIRECTORY:
                        if attr := await self._file(names, entry):
                            yield Listed((base + name).decode(), attr, max(attr.ctime_ns, view_ns))
                    elif entry.has_keys is not False:
                        waiting.append(name + b"/")
                        if entry.has_keys:
                            filled.add(waiting[-1])
        while waiting:
            yield prefix(waiting.pop())

    async def _passed(
        self, names: Components, start: bytes, first: bytes, *, is_inside: bool
    ) -> list[bytes]:
        """Return the directories up to the name `first` that still have keys after the cursor."""
        ends = [end for end, byte in enumerate(first) if byte < ord("/")]
        if self.is_deep or not is_inside:
            ends.append(len(first))
        found = []
        for name in (first[:end] for end in ends):
            if name.startswith(start) and _is_text(name) and names_of(name.decode()):
                with suppress(CrossesShard):
                    attr = await self.bucket.stat((*names, name), follow=False)
                    if attr and stat.S_ISDIR(attr.mode):
                        found.append(name + b"/")
        return found

    async def _pages(
        self, names: Components, cursor: bytes, start: bytes
    ) -> AsyncGenerator[DirPage]:
        bucket = self.bucket
        size = FIRST_PAGE if start or self.is_search else self.limit - len(self.found)
        for_s3 = bucket.core.router.format >= S3_FORMAT
        while True:
            read = ReadDir(
                bucket.at(names), cursor, size, plus=True, at_version=bucket.version, for_s3=for_s3
            )
            try:
                page = await bucket.ask(read, DirPage)
            except (*MISSING, CrossesShard):  # a snapshot lacks directories on other shards
                return
            except PermissionDenied as error:
                raise _Closed(names, error.message) from None
            yield page
            if not page.more or page.after > start + _LAST:
                return
            cursor, size = page.after, max(FIRST_PAGE, self.limit - len(self.found))

    async def _file(self, names: Components, entry: DirEntry) -> Attr | None:
        """Return the attributes that a GET finds. A page omits the ETags of files with ACLs."""
        if entry.attr is None:
            raise _Closed(names, "it lacks search permission")
        attr = entry.attr if entry.file_type == FileType.REGULAR else None
        if entry.file_type == FileType.SYMLINK or (attr and attr.acls and not attr.etag):
            with suppress(PermissionDenied, CrossesShard, VersionNotPinned):
                if attr := await objects.file_at(self.bucket, (*names, entry.name)):
                    time_ns = max(entry.attr.ctime_ns, await modified_ns(self.bucket, attr))
                    return replace(attr, ctime_ns=time_ns)
        return attr


def _is_text(name: bytes) -> bool:
    return name.decode(errors="ignore").encode() == name
