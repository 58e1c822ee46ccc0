"""An object store that refuses uploads after the session has ended."""

from __future__ import annotations

from collections.abc import Sequence

from nokv.client.cluster.session import Session
from nokv.errors import ObjectStoreError
from nokv.objects.interface import LIST_NAMES_MAX, Data, ObjectInfo, ObjectStore, Page


class GuardedStore:
    """Wraps an object store. Refuses new puts unless the session is certainly alive.

    The collector deletes unpublished objects after a grace period that starts with the session's
    end. A put that began in time ends well before that; a later one might not. So retries wrap this
    store, and each attempt is checked.
    """

    def __init__(self, store: ObjectStore, session: Session) -> None:
        self._store = store
        self._session = session

    async def put(self, name: str, data: Data) -> None:
        """Store an object.

        Raises:
            SessionExpired: the session has ended; nothing was stored.
        """
        self._session.check()
        await self._store.put(name, data)

    async def get(self, name: str, offset: int = 0, length: int | None = None) -> Data:
        """Return a range of an object's bytes."""
        return await self._store.get(name, offset, length)

    async def head(self, name: str) -> ObjectInfo:
        """Return an object's size and time."""
        return await self._store.head(name)

    async def list(self, prefix: str, after: str = "", limit: int = LIST_NAMES_MAX) -> Page:
        """Return a page of object names."""
        return await self._store.list(prefix, after, limit)

    async def delete(self, names: Sequence[str]) -> dict[str, ObjectStoreError]:
        """Delete objects."""
        return await self._store.delete(names)

    async def ensure_bucket(self) -> None:
        """Create the bucket if it does not exist."""
        await self._store.ensure_bucket()

    async def abort_stale(self, before_ns: int) -> int:
        """Remove what interrupted puts left before the given time."""
        return await self._store.abort_stale(before_ns)

    async def close(self) -> None:
        """Do nothing: the client closes the underlying store."""
