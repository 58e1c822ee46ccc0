"""Give the ETag and the S3 metadata of a file to a copy that no single command has made."""

from __future__ import annotations

import hashlib
import stat
from contextlib import suppress
from itertools import chain, repeat
from typing import Final

import msgspec

from nokv.client.cluster.calls import ask, change
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.copying.ranges import Origin
from nokv.client.files.read import OpenBody
from nokv.errors import NoAttribute, NotFound, PredicateFailed, Stale
from nokv.types.commands import Atomic, InnerOp, SetAttr, SetEtag, SetXattr, VersionIs
from nokv.types.limits import BLOCK_BYTES
from nokv.types.reads import AttrReply, BytesReply, GetAttr, GetXattr
from nokv.types.s3 import PROPERTIES, Label
from nokv.types.values import At

PARTS_MAX: Final = 10_000


async def label_ops(core: Core, options: Options, origin: Origin, copy: At) -> list[InnerOp]:
    """Return the operations that label a copy like its origin."""
    if not origin.attr.etag:
        return []
    ops: list[InnerOp] = [SetEtag(copy, origin.attr.etag)]
    with suppress(NoAttribute):
        read = GetXattr(origin.where, PROPERTIES, origin.version)
        reply = await ask(core, options._replace(at_version=origin.version), read, BytesReply)
        ops.append(SetXattr(copy, PROPERTIES, reply.data))
    return ops


async def label_copy(
    core: Core, options: Options, origin: Origin, copy: At, generation: int
) -> None:
    """Label a published copy, unless it has changed since, or its origin is gone."""
    with suppress(NotFound, PredicateFailed, Stale):
        ops = await label_ops(core, options, origin, copy)
        attr = (await ask(core, options, GetAttr(copy), AttrReply)).attr
        mode = stat.S_IMODE(attr.mode)
        if not mode & stat.S_IWUSR and attr.uid == (options.caller or core.caller).uid:
            ops = [SetAttr(copy, mode | stat.S_IWUSR), *ops, SetAttr(copy, mode)]
        if attr.generation == generation:
            await change(core, options, Atomic(tuple(ops)), (VersionIs(copy, attr.version),))


async def verified_etag(body: OpenBody, properties: bytes) -> str:
    """Return the ETag in copied PROPERTIES if the file's bytes have it; otherwise an empty one.

    This reads the whole file, because editors also copy attributes, but to other contents.
    """
    try:
        label = msgspec.json.decode(properties, type=Label)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return ""
    runs = label.parts or ((body.attr.size, 1),)
    if sum(n for _, n in runs) > PARTS_MAX or sum(size * n for size, n in runs) != body.attr.size:
        return ""
    digests, end = [], 0
    for size in chain.from_iterable(repeat(*run) for run in runs):
        digest, end = hashlib.md5(usedforsecurity=False), end + size
        for start in range(end - size, end, BLOCK_BYTES):
            digest.update(await body.view(start, min(BLOCK_BYTES, end - start)))
        digests.append(digest.digest())
    joined = b"".join(digests)
    of_parts = f"{hashlib.md5(joined, usedforsecurity=False).hexdigest()}-{len(digests)}"
    return label.etag if label.etag == (of_parts if label.parts else joined.hex()) else ""
