"""Find the chunks with more than `inline_max` inline bytes, and move these bytes to a pack."""

from __future__ import annotations

from typing import ClassVar

from nokv.types.formats import CLOSED_FILES_FORMAT, MOVE_INLINE_FORMAT
from nokv.types.space import ChunkKey
from nokv.types.values import Lenient, Strict

RANGES_MAX = 2048
"""Limit of the ranges in a `MoveInline`, and of the files in a `MoveClosed`."""


class MoveInline(Strict, frozen=True, tag=170):
    """Replace inline bytes by their copy in a new pack. Result: Done."""

    SINCE: ClassVar[int] = MOVE_INLINE_FORMAT

    read: int
    """The version at which the bytes were read. Later writes remain."""
    ranges: tuple[tuple[ChunkKey, int, int], ...]
    """(chunk, start, end), ascending, with gaps between them. The pack consists of these bytes."""
    upload: int
    sums: bytes
    """The upload and the checksums of the pack, as for `Pack`."""


class MoveClosed(Strict, frozen=True, tag=210):
    """Like `MoveInline`, for the first bytes of files that the caller may write. Result: Done."""

    SINCE: ClassVar[int] = CLOSED_FILES_FORMAT

    view: int
    files: tuple[tuple[int, int, int, int], ...]
    """(inode, body, the version at which it had the bytes, their length), by ascending inode."""
    upload: int
    sums: bytes


class ListInline(Strict, frozen=True, tag=170):
    """List a page of such chunks, which fits into one `MoveInline`. Reply: InlineReply."""

    SINCE: ClassVar[int] = MOVE_INLINE_FORMAT

    inline_max: int
    until: int
    """Leave out the chunks that were written after this version."""
    after: bytes = b""
    limit: int = 1024
    """About how many records and extents to examine; 0 asks only for `version` and `stamp`."""


class InlineReply(Lenient, frozen=True, tag=170):
    """A page."""

    rows: tuple[tuple[ChunkKey, int, bytes], ...]
    """(chunk, start, bytes)."""
    version: int
    stamp: tuple[int, int]
    """Changes when files are written, but not in an idle cluster, unlike the version."""
    examined: int
    more: bool
    after: bytes
