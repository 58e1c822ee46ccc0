"""Find the file or directory of a key, with its ETag and its other S3 properties."""

from __future__ import annotations

import hashlib
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from nokv.client.inner import Components, OpenBody, on_shard, open_body
from nokv.errors import (
    CrossesShard,
    InvalidArgument,
    IsADirectory,
    NoAttribute,
    NotSupported,
    Stale,
)
from nokv.gateway.namespace.buckets import MISSING, Bucket, names_of
from nokv.gateway.namespace.times import modified_ns
from nokv.gateway.protocol.checksums import SIZES, Checksum
from nokv.gateway.protocol.errors import S3Error
from nokv.types.reads import BodyMap, BodyMapReply, BytesReply, GetXattr
from nokv.types.s3 import HIDDEN, PROPERTIES, Label
from nokv.types.values import At, Attr

EMPTY_ETAG: Final = hashlib.md5(usedforsecurity=False).hexdigest()
TRIES: Final = 32
"""Attempts of an operation while others change its key."""
STORED_HEADER: Final = re.compile(
    r"cache-control|content-(disposition|encoding|language|type)|expires"
    r"|x-amz-meta-[a-z0-9!#$%&'*+.^_`|~-]*"
)

_NO_FILE: Final = (*MISSING, IsADirectory, InvalidArgument, NotSupported, CrossesShard)
"""A snapshot lacks the directories on other shards."""
_ETAG: Final = re.compile(r"[0-9a-f]{32}(-[0-9]{1,5})?")
_TEXT: Final = re.compile(r"[\t\x20-\x7e\x80-\xff]*")


class Properties(Label, frozen=True):
    """The properties of an object that a file lacks."""

    checksum: Checksum = Checksum()
    receipt: str = ""
    """The multipart upload that made it."""


class Object(NamedTuple):
    """One version of an object."""

    attr: Attr
    properties: Properties
    modified_ns: int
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


async def properties_of(bucket: Bucket, at: At) -> Properties | None:
    """Return the stored properties, if they are well-formed. Any user of a mount can write them."""
    with suppress(NoAttribute, msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        reply = await bucket.ask(GetXattr(at, PROPERTIES, bucket.version), BytesReply)
        found = msgspec.json.decode(reply.data, type=Properties)
        if (
            all(map(STORED_HEADER.fullmatch, found.headers))
            and all(map(_TEXT.fullmatch, (*found.headers.values(), found.checksum.value)))
            and found.checksum.algorithm in ("", *SIZES)
        ):
            return found
    return None


async def file_at(bucket: Bucket, names: Components) -> Attr | None:
    """Return the attributes of a regular file, or None. The token must be allowed to read it."""
    try:
        return await _readable(bucket, bucket.at(names))
    except _NO_FILE:
        return None


async def _readable(bucket: Bucket, at: At) -> Attr:
    return (await bucket.ask(BodyMap(at, 0, 0, bucket.version), BodyMapReply)).attr


async def is_marker(bucket: Bucket, names: Components, directory: Attr) -> bool:
    """Return whether `dir/` is an object: it was put, or the directory is empty and not hidden."""
    with suppress(*MISSING):
        marks = await bucket.xattr_names(names)
        return PROPERTIES in marks or not (directory.children or HIDDEN in marks)
    return False


async def _marker_at(bucket: Bucket, names: Components) -> Object | None:
    attr = await bucket.directory(names)
    if attr is not None:
        with suppress(*MISSING):
            stored = await properties_of(bucket, bucket.at(names))
            if stored or (not attr.children and await is_marker(bucket, names, attr)):
                stored = replace(stored or Properties(""), etag=EMPTY_ETAG)
                return Object(attr, stored, await modified_ns(bucket, attr))
    return None


async def find(bucket: Bucket, key: str, *, with_body: bool = False) -> Object | None:
    """Return the object with a key, or None. The caller closes its body."""
    names, link_ns = names_of(key), 0
    if not names or key.endswith("/"):
        return await _marker_at(bucket, names) if names else None
    for _ in range(TRIES):
        body = found = None
        at = bucket.at(names, follow=bool(link_ns))
        try:
            if with_body:
                opening = partial(open_body, options=bucket.options, at=at)
                body = await on_shard(bucket.core, bucket.options, at, opening)
            attr = body.attr if body else await _readable(bucket, at)
            time_ns = max(link_ns, await modified_ns(bucket, attr))
            found = Object(attr, await _properties_of_file(bucket, attr), time_ns, body)
        except Stale:  # it was replaced between the two reads
            continue
        except InvalidArgument:
            entry = None if link_ns else await bucket.stat(names, follow=False)
            if entry:  # perhaps a link, whose own time counts too
                link_ns = await modified_ns(bucket, entry)
                continue
        except _NO_FILE:
            pass
        finally:
            if body and not found:
                body.close()
        return found
    raise contended(key)


async def _properties_of_file(bucket: Bucket, attr: Attr) -> Properties:
    """Return the properties of a generation. Raises Stale if they have been replaced."""
    etag = etag_of(attr)
    stored = await properties_of(bucket, handle(attr)) if attr.etag else None
    if stored and stored.etag == etag:
        return stored
    if stored and (await _readable(bucket, handle(attr))).generation != attr.generation:
        raise Stale("the file has a newer generation")
    return Properties(etag)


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
