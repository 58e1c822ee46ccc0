"""A shard's list of damaged objects. Writers consult it before they skip an upload.

An entry is a hash of the object's name. A wrong entry costs one upload, and affects no read.
"""

from __future__ import annotations

from typing import ClassVar

from xxhash import xxh3_64_intdigest

from nokv.types.formats import DAMAGE_FORMAT
from nokv.types.values import Lenient, Strict

DAMAGED_MAX = 1024
"""Limit of the entries. While the list is full, writers read all that they want to reuse."""


def entry_of(name: str) -> int:
    """Return the entry for an object."""
    return xxh3_64_intdigest(name.encode()) >> 1


class MarkDamaged(Strict, frozen=True, tag=171):
    """Remove entries from the list, and then add others while it has room. Result: Done."""

    SINCE: ClassVar[int] = DAMAGE_FORMAT

    added: tuple[int, ...]
    removed: tuple[int, ...] = ()


class ListDamaged(Strict, frozen=True, tag=171):
    """Return the list. Reply: DamagedReply."""

    SINCE: ClassVar[int] = DAMAGE_FORMAT


class DamagedReply(Lenient, frozen=True, tag=171):
    """The entries, oldest first."""

    entries: tuple[int, ...]
