"""Stores the owner epochs of restored clusters in the volume's bucket.

The worker of a restored cluster writes `epochs/{volume}/{cluster}-{epoch}.json`, with the epoch in
eight hex digits. These files are never deleted.

A restored cluster chooses its own epoch, so the metadata of other clusters does not know its
sessions. After that cluster was declared gone, this record proves that its objects are no longer
needed.
"""

from __future__ import annotations

import re
from collections.abc import Container
from typing import Final

from nokv.backup.manage import names_of
from nokv.objects.interface import ObjectStore
from nokv.objects.layout import EPOCHS

_FILE: Final = re.compile(r"(.+)-([0-9a-f]{8})\.json")


async def store_epoch(store: ObjectStore, volume: str, cluster: str, epoch: int) -> None:
    """Store the owner epoch (32 bits) of a restored cluster. Raises ObjectStoreError."""
    await store.put(f"{EPOCHS}{volume}/{cluster}-{epoch:08x}.json", b'{"format":1}')


async def epochs_of(store: ObjectStore, volume: str, clusters: Container[str]) -> frozenset[int]:
    """Return the stored owner epochs of these clusters. Raises ObjectStoreError."""
    prefix = f"{EPOCHS}{volume}/"
    files = [_FILE.fullmatch(name, len(prefix)) for name in await names_of(store, prefix)]
    return frozenset(int(one[2], 16) for one in files if one is not None and one[1] in clusters)
