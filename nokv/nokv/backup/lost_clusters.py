"""Declarations in the volume's bucket that a cluster no longer exists.

`gone/{volume}/{cluster}.json` is written before another cluster adopts the volume. If the declared
cluster is still running, its worker finds the file and stops deleting, because the two clusters
would delete each other's objects.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Final

import msgspec

from nokv.backup.manage import names_of, restored
from nokv.errors import ForeignVolume, ObjectMissing
from nokv.objects.interface import ObjectStore
from nokv.objects.layout import GONE

FORMAT: Final = 1
ADOPTED: Final = "has the volume"
"""In the reason why a cluster that was declared gone is not ready."""
UNKNOWN: Final = "unknown"
"""Used instead of the adopting cluster if its declaration cannot be read."""

RECLAIM_S: Final = 5.0
"""How often a cluster that was declared gone checks whether it has reclaimed its volume."""


class Gone(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The content of a declaration."""

    format: int = FORMAT
    adopted_by: str
    """The cluster that owns the volume now."""


def _name(volume: str, cluster: str) -> str:
    return f"{GONE}{volume}/{cluster}.json"


async def state_gone(store: ObjectStore, volume: str, clusters: Iterable[str], by: str) -> None:
    """Declare that these clusters are gone and that cluster `by` is the only owner of the volume.

    Raises ObjectStoreError; the adoption must then be cancelled.
    """
    data = msgspec.json.encode(Gone(adopted_by=by))
    for cluster in sorted(clusters):
        assert cluster != by
        await store.put(_name(volume, cluster), data)


async def stated(store: ObjectStore, volume: str) -> frozenset[str]:
    """Return all clusters that were declared gone. Raises ObjectStoreError."""
    names = await names_of(store, f"{GONE}{volume}/")
    return frozenset(name.rpartition("/")[2].removesuffix(".json") for name in names)


async def unadopted(store: ObjectStore, volume: str) -> set[str]:
    """Return the restored clusters whose original was not declared gone, as after a drill."""
    gone = await stated(store, volume)
    return {cluster for of, cluster in await restored(store, volume) if of and of not in gone}


async def statements(store: ObjectStore, volume: str) -> dict[str, str]:
    """Return all clusters that were declared gone, each with the cluster that adopted the volume.

    The latter is UNKNOWN if the declaration cannot be read. Raises ObjectStoreError.
    """
    found: dict[str, str] = {}
    for cluster in sorted(await stated(store, volume)):
        with contextlib.suppress(ObjectMissing):  # withdrawn meanwhile
            found[cluster] = _read(bytes(await store.get(_name(volume, cluster))))
    return found


async def take_back(store: ObjectStore, volume: str, cluster: str) -> None:
    """Withdraw the declaration that a cluster is gone. Raises ObjectStoreError."""
    for error in (await store.delete([_name(volume, cluster)])).values():
        raise error


def _read(data: bytes) -> str:
    try:
        return msgspec.json.decode(data, type=Gone).adopted_by
    except msgspec.DecodeError, RecursionError, UnicodeDecodeError:
        return UNKNOWN


async def check_not_gone(store: ObjectStore, volume: str, cluster: str) -> None:
    """Raise an error if a cluster was declared gone.

    Raises:
        ForeignVolume: it was. This includes unreadable declarations.
        ObjectStoreError: the bucket cannot be read.
    """
    name = _name(volume, cluster)
    try:
        data = bytes(await store.get(name))
    except ObjectMissing:
        return
    by = _read(data)
    raise ForeignVolume(
        f"cluster {by} {ADOPTED}: it was told that this one, {cluster}, is gone",
        hint=f"retire this one; to retire that one instead: nokv volume reclaim --gone {by}",
    )
