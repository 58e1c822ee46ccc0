"""The bytes of a file, with ranges. Browsers show only images that cannot contain a script."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from typing import Final
from urllib.parse import quote

from starlette.responses import Response, StreamingResponse

from nokv.client import AsyncReader
from nokv.console.visits import Visit
from nokv.errors import GenerationMismatch
from nokv.types.display import shown
from nokv.types.limits import BLOCK_BYTES

IMAGE_BYTES_MAX: Final = 4 << 20
"""Larger images are not part of a page."""

_IMAGES: Final = {name: f"image/{name}" for name in ("png", "jpeg", "gif", "webp", "avif", "bmp")}
_IMAGE_START: Final = re.compile(
    rb"\x89PNG\r\n\x1a\n\0|\xff\xd8\xff|GIF8[79]a|RIFF....WEBP|\0...ftyp|BM....\0{4}", re.DOTALL
)


def is_image(path: str, data: bytes) -> bool:
    """Return whether both the name and the first bytes are those of an image."""
    return bool(image_type(path) and _IMAGE_START.match(data)) and b"\0" in data


def image_type(path: str) -> str:
    """Return the media type of an image by its name; empty for other files, and for SVG."""
    _, dot, ending = path.lower().rpartition(".")
    return _IMAGES.get("jpeg" if ending == "jpg" else ending, "") if dot else ""


async def download(visit: Visit) -> Response:
    """Send one generation of a file, or one range of it."""
    file = await visit.stack.enter_async_context(visit.reader.open(visit.path))
    attr, asked = file.attr, visit.request.headers
    if visit.number("generation", attr.generation) != attr.generation:
        raise GenerationMismatch("{} has changed", visit.path, hint="reload the page")
    name, tag = quote(shown(visit.path.rpartition("/")[2])), f'"{attr.inode}-{attr.generation}"'
    headers = {
        "content-type": image_type(visit.path) or "application/octet-stream",
        "content-disposition": f"attachment; filename*=UTF-8''{name}",
        "content-security-policy": "default-src 'none'; sandbox",
        "accept-ranges": "bytes",
        "etag": tag,
    }
    span = _range(asked.get("range", ""), file.size) if asked.get("if-range", tag) == tag else None
    first, end = span or (0, file.size)
    if span and first >= end:
        return Response(status_code=416, headers={"content-range": f"bytes */{file.size}"})
    if span:
        headers["content-range"] = f"bytes {first}-{end - 1}/{file.size}"
    headers["content-length"] = str(end - first)
    pieces = _pieces(file, first, first if visit.request.method == "HEAD" else end)
    return StreamingResponse(pieces, 206 if span else 200, headers)


def _range(header: str, size: int) -> tuple[int, int] | None:
    """Return the start and end of a single range. RFC 9110 lets a server ignore any other."""
    found = re.fullmatch(r"bytes=([0-9]{0,20})-([0-9]{0,20})", header)
    if found is None or not (found[1] or found[2]):
        return None
    if not found[1]:
        return max(0, size - int(found[2])), size
    return int(found[1]), min(size, int(found[2] or size) + 1)


async def _pieces(file: AsyncReader, first: int, end: int) -> AsyncIterator[bytes]:
    for offset in range(first, end, BLOCK_BYTES):
        yield await file.pread(offset, min(BLOCK_BYTES, end - offset))
