"""Records the first start of a cluster in its bucket, so that a second one is noticed.

A new state draws a random owner epoch. The worker writes `clusters/{cluster}/started-{epoch}.json`
once. Nodes that were all initialised again from a join file have the same cluster id, but another
epoch.
"""

from __future__ import annotations

import logging

from nokv.backup.manage import names_of
from nokv.errors import ForeignVolume, ObjectStoreDenied, ObjectStoreFull
from nokv.objects.interface import ObjectStore
from nokv.objects.layout import CLUSTERS

log = logging.getLogger("nokv.worker")


async def first_starts(store: ObjectStore, cluster: str) -> list[str]:
    """Return the names of the records of a cluster's first start; empty if it has never served."""
    return await names_of(store, f"{CLUSTERS}{cluster}/started-")


async def check_first_start(store: ObjectStore, cluster: str, epoch: int) -> None:
    """Record the first start of a cluster, or check that this state comes from it.

    Raises:
        ForeignVolume: the cluster has run with another state.
        ObjectStoreError: the bucket cannot be used.
    """
    own = f"{CLUSTERS}{cluster}/started-{epoch:08x}.json"
    try:
        if not (found := await first_starts(store, cluster)):
            await store.put(own, b'{"format":1}')
    except (ObjectStoreDenied, ObjectStoreFull) as error:
        # Backups and the collector wait for this check, and need neither this prefix nor space.
        log.warning("cannot record the cluster's first start below %s: %s", CLUSTERS, error)
        return
    if found and own not in found:
        message = (
            "the nodes have lost their data: this cluster has run before with another state."
            " Stop them, and restore a backup: nokv backup restore"
        )
        raise ForeignVolume(message)
