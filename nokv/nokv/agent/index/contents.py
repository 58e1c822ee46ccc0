"""Read the bytes that hold the fields of files: small files together, of others a part."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from typing import Final, NamedTuple

from nokv.agent.index.fields.formats import HEADERS, bytes_max, span
from nokv.agent.index.store import Wanted
from nokv.client.inner import Core, File, Group, Options, group, query, read_at, read_group
from nokv.errors import (
    ImportedObjectChanged,
    NotFound,
    ObjectCorrupt,
    ObjectMissing,
    ObjectUnreadable,
    PermissionDenied,
    Stale,
)
from nokv.types.limits import MAPS_MAX
from nokv.types.reads import BodyMapReply, BodyMaps, BodyMapsReply
from nokv.types.values import At

SMALL_BYTES_MAX: Final = 64 * 1024
"""Files up to this size are read together."""

PARALLEL: Final = 16
"""Larger files, and groups of small ones, that are read at a time."""

GONE: Final = (Stale, NotFound, PermissionDenied)


class Content(NamedTuple):
    """The bytes that were read from a file."""

    version: int
    """Of the last change of the file."""
    generation: int
    data: bytes = b""
    error: str = ""
    """Why nothing was read."""


LOST: Final = Content(sys.maxsize, 0)
"""The file is gone, closed or replaced. The next events say how."""


async def read_contents(
    core: Core, options: Options, files: Sequence[Wanted], *, is_late: bool
) -> list[Content]:
    """Return the bytes of each file that `extract` needs.

    `is_late`: read a large file that has changed meanwhile as a whole, instead of giving it up.
    """
    found = await _read_small(core, options, files)
    limit = asyncio.Semaphore(PARALLEL)

    async def read(number: int) -> None:
        async with limit:
            found[number] = await _read_parts(core, options, files[number], is_late=is_late)

    await asyncio.gather(*(read(number) for number in range(len(files)) if number not in found))
    return [found[number] for number in range(len(files))]


async def _read_small(core: Core, options: Options, files: Sequence[Wanted]) -> dict[int, Content]:
    """Return the contents of most small files by their number, read with few requests."""
    small = [number for number, one in enumerate(files) if one.size <= SMALL_BYTES_MAX]
    places = [At(files[number].view, files[number].inode) for number in small]
    starts = range(0, len(places), MAPS_MAX)
    maps = await asyncio.gather(
        *(_read_maps(core, options, places[start : start + MAPS_MAX]) for start in starts)
    )
    found: dict[int, Content] = {}
    stored: list[File] = []
    for number, one in zip(small, (one for some in maps for one in some), strict=True):
        if one is None or one.next_chunk or one.attr.size > SMALL_BYTES_MAX:
            continue
        data = _inline(one)
        if data is None:
            stored.append(File(number, "", one))
        else:
            found[number] = Content(one.attr.version, one.attr.generation, data)
    limit = asyncio.Semaphore(PARALLEL)

    async def read(together: Group) -> None:
        async with limit:
            data = await read_group(core, together)
        for file, content in zip(together.files, data, strict=True):
            if content is not None and file.found is not None:
                attr = file.found.attr
                found[file.position] = Content(attr.version, attr.generation, content)

    await asyncio.gather(*map(read, group(stored)))
    return found


def _inline(found: BodyMapReply) -> bytes | None:
    """Return the contents if the map has them in one piece, as for most files below 4 KiB."""
    if len(found.chunks) != 1 or len(found.chunks[0].chunk.extents) != 1:
        return None
    (extent,) = found.chunks[0].chunk.extents
    is_whole = extent.object == -1 and extent.length == found.attr.size
    return extent.data if is_whole else None


async def _read_maps(
    core: Core, options: Options, places: Sequence[At]
) -> list[BodyMapReply | None]:
    maps: list[BodyMapReply | None] = []
    while len(maps) < len(places):
        request = BodyMaps(tuple(places[len(maps) :]), options.at_version)
        maps += (await query(core, options, request, BodyMapsReply)).maps
    return maps


async def _read_parts(core: Core, options: Options, wanted: Wanted, *, is_late: bool) -> Content:
    """Read what `span` asks for."""
    found = Content(0, wanted.generation)
    try:
        while part := span(wanted.kind, wanted.size, found.data, wanted.state):
            at = At(wanted.view, wanted.inode)
            attr, data = await read_at(core, options, at, *part)
            if attr.generation != wanted.generation:
                if not is_late or wanted.kind in HEADERS:
                    return LOST
                attr, data = await read_at(core, options, at, 0, bytes_max(wanted.kind))
                span(wanted.kind, attr.size, data)  # refuses one that is too large now
                return Content(attr.version, attr.generation, data)
            found = Content(attr.version, attr.generation, data)
    except GONE:
        return LOST
    except ImportedObjectChanged:
        return Content(
            0, wanted.generation, error="it changed in its bucket: nokv import --refresh"
        )
    except ObjectUnreadable:
        return Content(0, wanted.generation, error="its object is archived, or may not be read")
    except ObjectCorrupt, ObjectMissing:
        return Content(0, wanted.generation, error="its contents are damaged: see nokv fsck")
    except ValueError as error:
        return Content(0, wanted.generation, error=str(error))
    return found
