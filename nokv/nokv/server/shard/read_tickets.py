"""Puts tickets into the maps that a token reads (`nokv.objects.read_tickets`)."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from nokv.objects.read_tickets import Sealer
from nokv.types.formats import SHARED_CACHE_FORMAT
from nokv.types.reads import AttrReply, BodyMapReply, BodyMapsReply, ChunkAt, ReadValue


def with_tickets(
    sealer: Sealer, token: int, shard: int, value: ReadValue, state_format: int
) -> ReadValue:
    """Return the answer to a token's read. The state returns only maps that the token may read."""
    seal = partial(sealer.sealed, token, shard, is_old=state_format < SHARED_CACHE_FORMAT)

    def sealed(chunks: tuple[ChunkAt, ...]) -> tuple[ChunkAt, ...]:
        return tuple([ChunkAt(one.index, seal(one.chunk)) for one in chunks])

    if isinstance(value, BodyMapReply | AttrReply) and value.chunks:
        return replace(value, chunks=sealed(value.chunks))
    if isinstance(value, BodyMapsReply):
        maps = [one and replace(one, chunks=sealed(one.chunks)) for one in value.maps]
        return BodyMapsReply(tuple(maps))
    return value
