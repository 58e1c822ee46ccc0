"""Copies of files without copying data, and quotas: commands and replies.

A copy refers to the same objects as its source. Each of its extents has a hold of its own, so a
later change of either file does not affect the other (docs/reference/rules.md: Copies).
"""

from __future__ import annotations

from enum import IntEnum

from nokv.types.values import At, Attr, Lenient, Strict

NO_LIMIT = 0
"""Value of a quota's limit for "no limit"."""


class CopyMode(IntEnum):
    """How a copy treats its target's name."""

    CREATE = 0
    """The name must be free (AlreadyExists)."""
    REPLACE = 1
    """Replaces the body of a regular file, or creates it."""


class Copy(Strict, frozen=True, tag=16):
    """Copy the whole body of a regular file to `name` in `parent`. Result: Published.

    Fails with CopyTooLarge if one command cannot copy the body; copy it in ranges then.
    """

    source: At
    parent: At
    name: bytes
    copy_mode: int
    """CopyMode."""
    mode: int
    """Permission bits of a new file."""
    at_version: int = 0
    """Copy the source as of this version, which must be pinned; 0 means the current one."""


class CopyRange(Strict, frozen=True, tag=17):
    """copy_file_range(2) between two regular files. Result: Copied.

    May copy fewer bytes than requested, and copies none only at or beyond the source's end.
    """

    source: At
    target: At
    source_offset: int
    target_offset: int
    length: int
    at_version: int = 0
    """As for Copy."""


class SetQuota(Strict, frozen=True, tag=20):
    """Limit the contents of a directory; uid 0 only. Result: Done.

    A limit below the current usage refuses only further growth.
    """

    at: At
    entries: int
    """Maximum number of names below the directory, at any depth, or NO_LIMIT."""
    size_bytes: int
    """Maximum size of all files below the directory, counted once per name, or NO_LIMIT."""


class Copied(Lenient, frozen=True, tag=13):
    """Result of CopyRange."""

    inode: int
    generation: int
    size: int
    """Size of the target afterwards."""
    copied_bytes: int
    attr: Attr | None = None


class GetQuota(Strict, frozen=True, tag=58):
    """Return the quota of a directory and its usage. Reply: QuotaReply."""

    at: At


class QuotaReply(Lenient, frozen=True, tag=36):
    """A quota and the current usage."""

    entries: int
    size_bytes: int
    """Current size."""
    entries_max: int
    """0: no limit."""
    size_bytes_max: int
