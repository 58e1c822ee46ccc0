"""Spans: the bytes of a ticket that share their sub-blocks with bytes that the token may not read.

The token cannot compare them with the object's checksums. So a node or a shared cache does that,
and the span then travels and is stored with a checksum of its own.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from xxhash import xxh3_64_digest, xxh3_64_intdigest

from nokv.errors import ObjectCorrupt
from nokv.objects.interface import Data
from nokv.objects.layout import DIGEST_BYTES
from nokv.types.limits import SUM_BYTES
from nokv.types.tokens import Ticket

SPANS_MAX: Final = 16
"""A fetch with more spans bypasses the caches, because one request to a node is then cheaper."""

SLOT_BYTES: Final = 512
"""The disk cache has room for one checksum for the spans that begin within so many bytes."""


def spans_of(
    tickets: Iterable[Ticket], object_bytes: int, start: int, end: int
) -> list[tuple[int, int, Ticket]]:
    """Return (start, end, ticket) of the spans that overlap a range, ascending.

    They do not depend on the range, so that all reads of a file find the same ones in a cache.
    """
    found: dict[tuple[int, int], Ticket] = {}
    for ticket in tickets:
        low, high = ticket.offset, ticket.offset + ticket.length
        first, last = whole_part(low, high, object_bytes)
        for span in [(low, first), (last, high)] if first < last else [(low, high)]:
            if max(span[0], start) < min(span[1], end):
                found[span] = ticket
    return [(*span, found[span]) for span in sorted(found)]


def whole_part(start: int, end: int, object_bytes: int) -> tuple[int, int]:
    """Return where the whole sub-blocks in a range start and end. Without any, start >= end."""
    return start + -start % SUM_BYTES, end if end == object_bytes else end - end % SUM_BYTES


def span_sum(name: str, offset: int, data: Data) -> bytes:
    """Return the checksum of a span. Right bytes at a wrong place have another one."""
    return xxh3_64_digest(data, xxh3_64_intdigest(name.encode(), offset))


def check_span(name: str, offset: int, digest: Data, data: Data) -> None:
    """Raise ObjectCorrupt unless a span matches its checksum."""
    if span_sum(name, offset, data) != digest:
        raise ObjectCorrupt(f"{name}: the bytes at {offset} do not match their checksum")


def slot_of(object_bytes: int, offset: int) -> int:
    """Return where a file of the disk cache has the checksum of a span: behind the object."""
    return object_bytes + offset // SLOT_BYTES * DIGEST_BYTES


def with_slots(object_bytes: int) -> int:
    """Return the greatest size of such a file."""
    return slot_of(object_bytes, object_bytes) + DIGEST_BYTES
