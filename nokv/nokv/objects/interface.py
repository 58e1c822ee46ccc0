"""The interface of object stores, which keep immutable objects.

Four implementations pass the same conformance tests: a local directory (`local`), memory
(`memory`), S3 (`s3`) and Azure (`azure`). `retry` wraps any of them.

Objects are written once and never change. A second `put` of a name is a retry with the same bytes,
so every operation may be repeated. NoKV does not rely on a store that refuses a second writer of a
name.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Literal, NamedTuple, Protocol, TypeAlias

from nokv.errors import InvalidArgument, ObjectStoreError
from nokv.types.reads import VolumeReply

Operation = Literal["put", "get", "head", "list", "delete", "ensure_bucket", "abort_stale"]

DELETE_NAMES_MAX = 1000
"""Maximum number of names per bulk deletion (S3 DeleteObjects)."""

LIST_NAMES_MAX = 1000
"""Maximum number of names per page of a listing (S3 ListObjectsV2)."""

NAME_BYTES_MAX = 1024
"""Maximum length of an object's name, including the store's prefix (S3)."""

OBJECT_BYTES_MAX = 8 * 1024 * 1024
"""Maximum size of an object: twice a block. It protects memory from foreign objects."""

Data: TypeAlias = bytes | bytearray | memoryview
"""The types that `put` accepts and `get` returns. A memoryview must be contiguous bytes."""

_NAME = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]*(?:/[A-Za-z0-9_-][A-Za-z0-9._-]*)*")


class ObjectInfo(NamedTuple):
    """One object in a listing."""

    name: str
    length: int
    """Size in bytes."""
    modified_ns: int
    """When it was stored, in ns since 1970, by the store's clock and in its resolution."""


class Page(NamedTuple):
    """One page of a listing, ordered by the bytes of the names."""

    objects: tuple[ObjectInfo, ...]
    more: bool
    """Whether there are further names. A page with `more` is never empty."""

    @property
    def after(self) -> str:
        """The cursor for the next page."""
        return self.objects[-1].name


class ObjectStore(Protocol):
    """A flat map from names to immutable objects.

    Names must pass `check_name`. All errors are `ObjectStoreError`s and name the operation and the
    object:

    - `ObjectMissing`: the object does not exist.
    - `ObjectCorrupt`: it is shorter than the requested range, or larger than any object.
    - `ObjectStoreDenied`: credentials are missing or wrong, or lack a permission.
    - `ObjectStoreUnavailable`: a temporary failure, the only one worth a retry.
    - plain `ObjectStoreError`: a permanent failure, such as a missing bucket or a full disk.
    """

    async def put(self, name: str, data: Data) -> None:
        """Store an object. It is durable when this returns, and never visible in part.

        A put that was cancelled, timed out or failed may still have stored the object.
        """
        ...

    async def get(self, name: str, offset: int = 0, length: int | None = None) -> Data:
        """Return exactly `length` bytes from `offset`; None: everything from `offset`.

        The result may be a view of the buffer that received them, so that large ones are not copied
        twice.

        `length` must be at least 1. A range beyond the end raises `ObjectCorrupt`, because the
        metadata records the length of each object.
        """
        ...

    async def head(self, name: str) -> ObjectInfo:
        """Return the object's size and time, as in a listing."""
        ...

    async def list(self, prefix: str, after: str = "", limit: int = LIST_NAMES_MAX) -> Page:
        """Return up to `limit` objects with this prefix whose names are greater than `after`."""
        ...

    async def delete(self, names: Sequence[str]) -> dict[str, ObjectStoreError]:
        """Delete up to DELETE_NAMES_MAX objects durably. Missing objects count as deleted.

        Return the objects that may still exist, with the reason for each.
        """
        ...

    async def ensure_bucket(self) -> None:
        """Create the bucket or directory if it does not exist, and check that it is usable."""
        ...

    async def abort_stale(self, before_ns: int) -> int:
        """Remove what interrupted puts left before `before_ns`, and return the number of files.

        `before_ns` counts ns since 1970. Only a local directory has such files.
        """
        ...

    async def close(self) -> None:
        """Release connections and threads. The store must not be used afterwards."""
        ...


def check_name(name: str) -> str:
    """Return `name` if every store supports it.

    A name consists of components joined by '/'. They contain letters, digits, '.', '_' and '-', and
    do not start with '.'. The total length is at most NAME_BYTES_MAX. Such names are safe as local
    paths, S3 keys and in URLs.

    Raises:
        InvalidArgument: the name is invalid.
    """
    if len(name) > NAME_BYTES_MAX or _NAME.fullmatch(name) is None:
        raise InvalidArgument(f"invalid object name: {name[:80]!r}")
    return name


def check_prefix(prefix: str) -> str:
    """Return `prefix` if it is a possible start of a name; it may be empty.

    Raises:
        InvalidArgument: no valid name starts with it.
    """
    if prefix and not prefix.endswith("/"):
        return check_name(prefix)
    if prefix:
        check_name(prefix[:-1])
    return prefix


def volume_prefix(prefix: str) -> str:
    """Return a volume's prefix with a slash at its end, or "". Raises InvalidArgument."""
    try:
        return check_prefix(prefix.rstrip("/") + "/") if prefix else ""
    except InvalidArgument:
        raise InvalidArgument(
            f"{prefix[:80]!r} cannot be the prefix of a volume",
            hint="use letters, digits, '.', '_' and '-', and single '/' between them",
        ) from None


AskVolume = Callable[[], Awaitable[VolumeReply]]
