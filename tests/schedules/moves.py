"""Background moves of a small file's bytes, with the commands that clients and workers send."""

from __future__ import annotations

from hashlib import sha256

from nokv.client import AsyncClient
from nokv.client.files.compaction import store_again
from nokv.client.files.read import fetch_map, read_mapped
from nokv.client.inner import BodyUpload, BodyView, Options, checked, components, uploading
from nokv.types.commands import Atomic, Pack, PublishMode, PublishPacked
from nokv.types.limits import CHUNK_BYTES
from nokv.types.results import Result
from nokv.types.space import Repack
from nokv.types.values import At

OPTIONS = Options(20.0)


async def write_packed(fs: AsyncClient, path: str, data: bytes) -> None:
    """Create a file in a pack whose second half is dead."""
    *parents, name = components(path)
    async with uploading(fs.core, OPTIONS) as upload:
        sums = await _store(upload, 2 * data)
        pack = Pack(upload.number, 2 * len(data), sums)
        place = At(path=tuple(parents)), name, int(PublishMode.CREATE)
        op = PublishPacked(*place, 0o644, len(data), upload.number, 0, sha256=sha256(data).digest())
        checked(await upload.publish(Atomic((pack, op))))


async def compact(fs: AsyncClient, path: str) -> Result:
    """Store a file again as one object. The cluster refuses that if it was removed meanwhile."""
    view, data = await _read(fs, path)
    return await store_again(fs.core, OPTIONS, view, 0, [(0, data)])


async def repack(fs: AsyncClient, path: str) -> Result:
    """Move a file of `write_packed` to a new pack."""
    view, data = await _read(fs, path)
    (old,), attr = view.chunks[0].objects, view.attr
    async with uploading(fs.core, OPTIONS) as upload:
        sums, key = await _store(upload, data), (attr.view, attr.inode, attr.body, 0)
        op = Repack((old.session, old.upload), ((0, len(data)),), upload.number, sums, (key,))
        return await upload.publish(op)


async def _read(fs: AsyncClient, path: str) -> tuple[BodyView, bytes]:
    view = await fetch_map(fs.core, OPTIONS, At(path=components(path)), 0, CHUNK_BYTES)
    return view, bytes(await read_mapped(fs.core, view.attr, view.chunks, 0, view.attr.size))


async def _store(upload: BodyUpload, data: bytes) -> bytes:
    """Upload one object, and return its checksums."""
    await upload.upload(data, inline=False, sha256=False)
    assert upload.body is not None
    return upload.body.chunks[0].parts[0].sums
