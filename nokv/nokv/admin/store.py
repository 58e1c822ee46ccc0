"""Ask for the object store of a cluster whose nodes do not run yet."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from nokv.errors import ObjectStoreError, ObjectStoreUnavailable
from nokv.objects.interface import ObjectStore
from nokv.objects.layout import VOLUME_OBJECT
from nokv.objects.stores.open import Location, open_store
from nokv.objects.stores.s3 import S3Store
from nokv.objects.volume_marker import take_store
from nokv.types.values import Volume

ANSWER_S: Final = 10.0
"""Time limit for a store to answer. Nodes go on asking a slower one."""


def find_region(location: Location) -> str:
    """Return the region of a bucket; "" if its server does not name it now, or has none.

    Raises:
        InvalidArgument: the bucket, prefix or endpoint is invalid.
    """

    async def ask(store: ObjectStore) -> str:
        assert isinstance(store, S3Store)
        try:
            return store.region or await store.find_region()
        except ObjectStoreError:
            return ""

    if location.kind != "s3":
        return ""
    return _ask(location, ask) or ""


def is_claimed(location: Location) -> bool:
    """Return whether a store has the mark of a volume. False if it cannot be asked now."""

    async def ask(store: ObjectStore) -> bool:
        try:
            await store.get(VOLUME_OBJECT)
        except ObjectStoreError:
            return False
        return True

    return bool(_ask(location, ask))


def claim(volume: Volume, claimed: Path, kms_key: str = "") -> None:
    """Mark the store as this volume's, as its nodes do when they start (see `take_store`).

    Does nothing if the store does not answer, because it may do so later.

    Raises:
        ObjectStoreError: the store refuses, or belongs to another volume.
    """

    async def ask(store: ObjectStore) -> None:
        await take_store(store, volume.volume, claimed)

    _ask(volume, ask, kms_key)


def _ask[T](
    location: Location, request: Callable[[ObjectStore], Awaitable[T]], kms_key: str = ""
) -> T | None:
    """Send requests without retries. Return None if there is no answer."""

    async def main() -> T | None:
        store = open_store(location, kms_key=kms_key).inner
        try:
            async with asyncio.timeout(ANSWER_S):
                return await request(store)
        except ObjectStoreUnavailable, TimeoutError:
            return None
        finally:
            await store.close()

    return asyncio.run(main())
