"""Records the first start of a cluster in its bucket, so that a second one is noticed.

A new state draws a random owner epoch. The worker writes `clusters/{cluster}/started-{epoch}.json`
once. Nodes that were all initialised again from a join file have the same cluster id, but another
epoch.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from nokv.backup.manage import names_of
from nokv.errors import ForeignVolume, ObjectStoreFull
from nokv.objects.port import ObjectStore

CLUSTERS: Final = "clusters/"


async def check_first_start(store: ObjectStore, cluster: str, epoch: int) -> None:
    """Record the first start of a cluster, or check that this state comes from it.

    Raises:
        ForeignVolume: the cluster has run with another state.
        ObjectStoreError: the bucket cannot be used.
    """
    prefix = f"{CLUSTERS}{cluster}/started-"
    own, found = f"{prefix}{epoch:08x}.json", await names_of(store, prefix)
    if not found:
        with suppress(ObjectStoreFull):  # the collector waits for this check, and may free space
            await store.put(own, b'{"format":1}')
    elif own not in found:
        message = (
            "the nodes have lost their data: this cluster has run before with another state."
            " Stop them, and restore a backup: nokv backup restore"
        )
        raise ForeignVolume(message)
