"""Find the foreign objects that one file has bytes in."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from typing import NamedTuple

from msgspec.structs import replace

from nokv.client.cluster.calls import query
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.files.read import WINDOW_CHUNKS, BodyView, fetch_map
from nokv.types.formats import FOREIGN_FORMAT
from nokv.types.limits import CHUNK_BYTES
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.sources import ForeignObject, decode_foreign
from nokv.types.values import FOREIGN, At, Attr, StoredExtent


class Origin(NamedTuple):
    """An object of another bucket that holds bytes of a file. NoKV has no checksums of them."""

    url: str
    """`s3://BUCKET/KEY`. For a token, or if the source was removed, only the end of the key."""
    etag: str
    version: str
    """Empty if the bucket keeps no versions."""
    bytes: int
    """The number of the file's bytes that this object holds."""


async def origins_of(core: Core, options: Options, attr: Attr) -> tuple[Origin, ...]:
    """Return the foreign objects of a file on the shard of `core`."""
    found = Counter[ForeignObject]()
    async for one in _all_foreign(core, options, attr):
        found[replace(decode_foreign(one.data), seal=b"")] += one.length
    sources = await core.sources() if found and not core.caller.token else ()
    urls = {one.place.number: one.url + "/" for one in sources}
    return tuple(
        Origin(urls.get(one.source, "") + one.key, one.etag, one.version, n_bytes)
        for one, n_bytes in found.items()
    )


async def need_origins(core: Core, options: Options, at: At) -> None:
    """Raise the error of reading a file, if one of its foreign objects has changed or is gone."""
    if not await core.speaks(FOREIGN_FORMAT):
        return
    attr = (await query(core, options, GetAttr(at, options.at_version), AttrReply)).attr
    seen: set[bytes] = set()
    async for one in _all_foreign(core, options, attr):
        if one.data not in seen:
            seen.add(one.data)
            await (await core.reader()).probe(one)


async def _all_foreign(core: Core, options: Options, attr: Attr) -> AsyncIterator[StoredExtent]:
    async for view in windows(core, options, attr):
        for index in view.chunks:
            for one in foreign_extents(view, index):
                yield one


async def windows(core: Core, options: Options, attr: Attr) -> AsyncIterator[BodyView]:
    """Yield the map of a file in parts, unless it certainly has no foreign extents."""
    step = WINDOW_CHUNKS * CHUNK_BYTES
    offset, end = 0, attr.size if attr.body and not attr.sha256 else 0
    while offset < end:
        view = await fetch_map(core, options, At(attr.view, attr.inode), offset, step)
        yield view
        offset += step
        step = WINDOW_CHUNKS * CHUNK_BYTES if view.chunks else min(2 * step, end)  # in a hole


def foreign_extents(view: BodyView, index: int) -> list[StoredExtent]:
    """Return the foreign extents of a chunk."""
    chunk = view.chunks.get(index)
    return [] if chunk is None else [one for one in chunk.extents if one.object == FOREIGN]
