"""Multipart uploads. Each is a directory of parts in the token's private workspace."""

from __future__ import annotations

import hashlib
import os
import re
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Final, NamedTuple

import msgspec

from nokv.client.inner import Origin, Range, change, join, reserved
from nokv.errors import NoAttribute, PredicateFailed
from nokv.gateway.namespace import copies
from nokv.gateway.namespace.buckets import MISSING, Bucket
from nokv.gateway.namespace.changes import Target
from nokv.gateway.namespace.objects import Properties
from nokv.gateway.protocol.checksums import Checksum
from nokv.gateway.protocol.errors import S3Error
from nokv.paging import Pages
from nokv.types.commands import Atomic, Exists, Mkdir, RemoveTree, SetXattr
from nokv.types.reads import AttrReply, BytesReply, DirEntry, DirPage, GetAttr, GetXattr, ReadDir
from nokv.types.shards import shard_of
from nokv.types.values import At, Attr

PARTS_MAX: Final = 10_000
UPLOADS_MAX: Final = 10_000
"""Unfinished uploads of a token on one shard."""
RUNS_MAX: Final = 1000
"""An object with more changes of the part size counts as one part."""

_RECORD: Final = b"user.s3.upload"
_ID: Final = re.compile(r"[0-9a-f]{32}-([0-9]{1,5})")
"""The time, random digits, and the shard."""


class Record(msgspec.Struct, frozen=True):
    """The arguments of CreateMultipartUpload."""

    directory: bytes
    key: str
    headers: dict[str, str]
    algorithm: str
    checksum_kind: str


class Part(NamedTuple):
    """An uploaded part."""

    number: int
    attr: Attr
    etag: str
    checksum: Checksum


class Upload(NamedTuple):
    """An upload that was unfinished when it was read."""

    id: str
    record: Record
    folder: Bucket
    """Its directory, as a bucket whose keys are the numbers of the parts."""

    def target(self, number: int) -> Target:
        """Return where a part is written."""
        return Target(self.folder, f"{number:05}", is_part=True)

    async def parts(self, after: int = 0, limit: int = PARTS_MAX) -> list[Part]:
        """Return parts by ascending number."""
        found = list[Part]()
        async for one in _entries(self.folder, self.folder.at(()), b"%05d" % min(after, PARTS_MAX)):
            if one.attr and one.name.isdigit() and one.attr.etag.count(" ") == 2:
                etag, *checksum = one.attr.etag.split(" ")
                found.append(Part(int(one.name), one.attr, etag, Checksum(*checksum)))
            if len(found) == limit:
                break
        return found

    async def complete(
        self, target: Target, parts: Sequence[Part], checksum: Checksum
    ) -> Properties:
        """Publish the object and remove the upload, in one command."""
        at = self.folder.at
        origins = (Origin(at((b"%05d" % p.number,)), 0, p.attr) for p in parts)
        ranges = [Range(one, 0, one.attr.size) for one in origins]
        runs = tuple((size, len(list(same))) for size, same in groupby(p.attr.size for p in parts))
        etag = etag_of_parts([one.etag for one in parts])
        properties = Properties(
            etag, self.record.headers, runs if len(runs) <= RUNS_MAX else (), checksum, self.id
        )
        after, needs = [self._removal()], (Exists(at(())),)
        try:
            await copies.join(target, ranges, properties, after, needs)
        except PredicateFailed:
            await find(target.bucket, self.id)
            raise S3Error("InvalidPart", "a part was replaced meanwhile") from None
        return properties

    async def abort(self) -> None:
        """Remove the upload with its parts. Raises NoSuchUpload."""
        try:
            await change(self.folder.core, self.folder.options, self._removal())
        except MISSING:
            raise _missing() from None

    def _removal(self) -> RemoveTree:
        *above, name = self.folder.root.path
        return RemoveTree(At(path=tuple(above), top=len(above)), name)


def etag_of_parts(etags: Sequence[str]) -> str:
    """Return the ETag that S3 gives an object with these parts."""
    digest = hashlib.md5(bytes.fromhex("".join(etags)), usedforsecurity=False)
    return f"{digest.hexdigest()}-{len(etags)}"


def begun_ns(upload_id: str) -> int:
    """Return when an upload was created."""
    return int(upload_id[:16], 16)


async def create(target: Target, headers: dict[str, str], algorithm: str, kind: str) -> str:
    """Begin an upload to a planned key, on its shard. Return its id."""
    bucket, shard = target.bucket, target.core.shard
    above = await reserved.prepare(bucket.core, reserved.S3, shard)
    if (await bucket.ask(GetAttr(above), AttrReply)).attr.children >= UPLOADS_MAX:
        message = f"the token has {UPLOADS_MAX} unfinished uploads: complete or abort some"
        raise S3Error("InvalidRequest", message)
    name = f"{time.time_ns():016x}{os.urandom(8).hex()}-{shard}".encode()
    record = Record(join(bucket.root.path), target.key, headers, algorithm, kind)
    at = reserved.own(bucket.core, reserved.S3, name, shard=shard)
    ops = Mkdir(above, name, 0o700), SetXattr(at, _RECORD, msgspec.json.encode(record))
    await change(bucket.core, bucket.options, Atomic(ops))
    return name.decode()


async def find(bucket: Bucket, upload_id: str, key: str | None = None) -> Upload:
    """Return an upload of this token to this bucket and key. Raises NoSuchUpload."""
    if (valid := _ID.fullmatch(upload_id)) and not bucket.version:
        at = reserved.own(bucket.core, reserved.S3, upload_id.encode(), shard=int(valid[1]))
        with suppress(*MISSING, NoAttribute, msgspec.DecodeError):
            data = (await bucket.ask(GetXattr(at, _RECORD), BytesReply)).data
            record = msgspec.json.decode(data, type=Record)
            if record.directory == join(bucket.root.path) and key in (None, record.key):
                return Upload(upload_id, record, bucket._replace(root=at))
    if key is not None:
        await bucket.need()
    raise _missing()


async def unfinished(bucket: Bucket) -> AsyncIterator[Upload]:
    """Yield the token's uploads to a bucket."""
    grant = bucket.core.caller.grant
    assert grant is not None, "a client with a token has a grant"
    for shard in () if bucket.version else {shard_of(one.number) for one in grant.scopes}:
        async for entry in _entries(bucket, reserved.own(bucket.core, reserved.S3, shard=shard)):
            with suppress(S3Error):
                yield await find(bucket, entry.name.decode("latin-1"))


async def _entries(bucket: Bucket, at: At, after: bytes = b"") -> AsyncIterator[DirEntry]:
    async def read(cursor: bytes) -> DirPage:
        return await bucket.ask(ReadDir(at, cursor, plus=True), DirPage)

    with suppress(*MISSING):
        async for page in Pages(read, after):
            for entry in page.entries:
                yield entry


def _missing() -> S3Error:
    return S3Error("NoSuchUpload", "this token has no such upload: it may be completed or aborted")
