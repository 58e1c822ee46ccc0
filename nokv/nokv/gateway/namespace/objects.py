"""Find the file or directory of a key, with its ETag and its other S3 properties."""

from __future__ import annotations

import hashlib
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Annotated, Final, NamedTuple

import msgspec

from nokv.client.inner import Components, OpenBody, on_shard, open_body
from nokv.errors import (
    InvalidArgument,
    IsADirectory,
    NoAttribute,
    NotSupported,
    Stale,
)
from nokv.gateway.namespace.buckets import MISSING, Bucket, names_of
from nokv.gateway.protocol.checksums import SIZES, Checksum
from nokv.gateway.protocol.errors import S3Error
from nokv.types.reads import BodyMap, BodyMapReply, BytesReply, GetXattr
from nokv.types.values import At, Attr

PROPERTIES: Final = b"user.s3.properties"
"""The extended attribute with `Properties`. On a directory, it is the object `dir/`."""
IMPLICIT: Final = b"user.s3.implicit"
"""The extended attribute of a directory that ends with its last key."""
EMPTY_ETAG: Final = hashlib.md5(usedforsecurity=False).hexdigest()
TRIES: Final = 32
"""Attempts of an operation while others change its key."""
STORED_HEADER: Final = re.compile(
    r"cache-control|content-(disposition|encoding|language|type)|expires"
    r"|x-amz-meta-[a-z0-9!#$%&'*+.^_`|~-]*"
)

_NO_FILE: Final = (*MISSING, IsADirectory, InvalidArgument, NotSupported)
_ETAG: Final = re.compile(r"[0-9a-f]{32}(-[0-9]{1,5})?")
_TEXT: Final = re.compile(r"[\t\x20-\x7e\x80-\xff]*")
_Count = Annotated[int, msgspec.Meta(ge=0)]


class Properties(msgspec.Struct, frozen=True, omit_defaults=True):
    """The properties of an object that a file lacks. They count only while it has this ETag."""

    etag: str
    headers: dict[str, str] = {}
    checksum: Checksum = Checksum()
    parts: tuple[tuple[_Count, _Count], ...] = ()
    """The size and the number of each run of equal parts."""
    receipt: str = ""
    """The multipart upload that made it."""


class Object(NamedTuple):
    """One version of an object."""

    attr: Attr
    properties: Properties
    body: OpenBody | None = None


def handle(attr: Attr) -> At:
    """Return the address of an inode."""
    return At(attr.view, attr.inode)


def etag_of(attr: Attr) -> str:
    """Return the ETag of a file. Without a stored one, a dash shows clients that it is no MD5."""
    if _ETAG.fullmatch(attr.etag):
        return attr.etag
    text = b"%d %d %d %d" % (attr.inode, attr.generation, attr.size, attr.mtime_ns)
    return hashlib.blake2b(text, digest_size=16).hexdigest() + "-1"


def contended(key: str) -> S3Error:
    """Return the error after TRIES attempts."""
    return S3Error("SlowDown", f"others keep changing {key!r}: try again")


async def properties_of(bucket: Bucket, at: At, etag: str) -> Properties | None:
    """Return the stored properties, if they are valid. Any user of a mount can write them."""
    with suppress(NoAttribute, msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        reply = await bucket.ask(GetXattr(at, PROPERTIES, bucket.version), BytesReply)
        found = msgspec.json.decode(reply.data, type=Properties)
        if (
            found.etag == etag
            and all(map(STORED_HEADER.fullmatch, found.headers))
            and all(map(_TEXT.fullmatch, (*found.headers.values(), found.checksum.value)))
            and found.checksum.algorithm in ("", *SIZES)
        ):
            return found
    return None


async def file_at(bucket: Bucket, names: Components) -> Attr | None:
    """Return the attributes of a regular file, or None. The token must be allowed to read it."""
    try:
        return (
            await bucket.ask(BodyMap(bucket.at(names), 0, 0, bucket.version), BodyMapReply)
        ).attr
    except _NO_FILE:
        return None


async def marker_at(bucket: Bucket, names: Components) -> Object | None:
    """Return the object `dir/`, which exists if it was put, or if the directory is empty."""
    attr = await bucket.directory(names)
    if attr is not None:
        with suppress(*MISSING):
            stored = await properties_of(bucket, bucket.at(names), EMPTY_ETAG)
            if stored or not attr.children:
                return Object(attr, stored or Properties(EMPTY_ETAG))
    return None


async def find(bucket: Bucket, key: str, *, with_body: bool = False) -> Object | None:
    """Return the object with a key, or None. The caller closes its body."""
    names = names_of(key)
    if not names or key.endswith("/"):
        return await marker_at(bucket, names) if names else None
    for _ in range(TRIES):
        body = found = None
        try:
            if with_body:
                opening = partial(open_body, options=bucket.options, at=bucket.at(names))
                body = await on_shard(bucket.core, bucket.options, bucket.at(names), opening)
            attr = body.attr if body else await file_at(bucket, names)
            if attr is not None:
                etag = etag_of(attr)
                stored = await properties_of(bucket, handle(attr), etag) if attr.etag else None
                found = Object(attr, stored or Properties(etag), body)
        except Stale:  # it was replaced between the two reads
            continue
        except _NO_FILE:
            pass
        finally:
            if body and not found:
                body.close()
        return found
    raise contended(key)


async def need(bucket: Bucket, key: str, *, with_body: bool = False) -> Object:
    """Return what `find` returns. Raises NoSuchBucket or NoSuchKey."""
    found = await find(bucket, key, with_body=with_body)
    if found is None:
        await bucket.need()
        raise S3Error("NoSuchKey", f"the key {key!r} does not exist")
    return found


@asynccontextmanager
async def opened(bucket: Bucket, key: str) -> AsyncIterator[Object]:
    """Keep an object readable during a block. Raises as `need`."""
    found = await need(bucket, key, with_body=True)
    try:
        yield found
    finally:
        if found.body:
            found.body.close()
