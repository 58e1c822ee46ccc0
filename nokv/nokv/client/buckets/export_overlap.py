"""Refuse a target that shares keys with the volume's own objects, or with a source."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from nokv.client.buckets.s3_urls import own_place
from nokv.client.cluster.core import Core
from nokv.errors import Forbidden, InvalidArgument, ObjectStoreError
from nokv.objects.external.listing import Lister
from nokv.types.sources import Source


async def refuse_overlap(core: Core, target: Source) -> None:
    """Check that an export may write below a prefix.

    Raises:
        Forbidden: the client has a token.
        InvalidArgument: the target contains such a place, or lies in one.
        ObjectStoreError: a place with another endpoint may be the same, and cannot be listed.
    """
    if core.caller.token:
        message = "a client with a token cannot export, because it cannot check the sources"
        raise Forbidden(message, hint="export with a client that has no token")
    others = [(source, "from which files were imported") for source in await core.sources()]
    if own := own_place(core.volume):
        others.append((Source(*own, core.volume.region), "where the volume keeps its objects"))
    for other, role in others:
        if not target.place._replace(endpoint=other.endpoint).overlaps(other.place):
            continue
        if target.place.overlaps(other.place) or await asyncio.to_thread(_is_same, target, other):
            message = f"{target.url} overlaps {other.url}, {role}"
            raise InvalidArgument(message, hint="export to another prefix or bucket")


def _is_same(target: Source, other: Source) -> bool:
    """Return whether two endpoints lead to one bucket: they list an object with the same time.

    A probe object would be certain, but it would be a write into a source.
    """
    try:
        one, two = (
            next((page for page in Lister(source).pages(versions=False) if page), [])
            for source in (other, replace(target, prefix=other.prefix))
        )
    except ObjectStoreError as error:
        message = f"cannot rule out that {target.url} overlaps {other.url}: {error.message}"
        raise type(error)(message, hint="export to another prefix or bucket") from error
    return not set(one).isdisjoint(two)
