"""The object `volume.json`, which marks a bucket as the property of one volume."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import msgspec

from nokv.errors import ForeignVolume, ObjectMissing, ObjectStoreError
from nokv.objects.interface import ObjectStore
from nokv.objects.layout import VOLUME_OBJECT, check_volume_id
from nokv.types.limits import BLOCK_BYTES, CHUNK_BYTES, SUM_BYTES

FORMAT = 1
CLAIMED_HINT = (
    "use another prefix or bucket; to get a lost cluster back: nokv backup restore;"
    " delete the objects only if no cluster or backup needs them"
)
_POLL_S = 0.05


class VolumeObject(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The contents of `volume.json`, written once when the volume is created."""

    format: int = FORMAT
    volume: str
    """32 lower-case hex digits."""
    chunk_bytes: int = CHUNK_BYTES
    block_bytes: int = BLOCK_BYTES
    sum_bytes: int = SUM_BYTES


async def claim_volume(store: ObjectStore, volume: str) -> bool:
    """Mark the store as this volume's, unless it is marked already. Return whether it was unmarked.

    If two volumes claim an empty store at the same moment, both may succeed, because not every
    store can refuse the second writer. The loser finds out at its next start. Until then neither
    touches the other's objects, because their names contain the volume.

    Raises:
        ForeignVolume: the store belongs to another volume, or has another format.
    """
    wanted = VolumeObject(volume=check_volume_id(volume))
    created = False
    try:
        found = bytes(await store.get(VOLUME_OBJECT))
    except ObjectMissing:
        created = True
        await store.put(VOLUME_OBJECT, msgspec.json.format(msgspec.json.encode(wanted)) + b"\n")
        found = bytes(await store.get(VOLUME_OBJECT))
    _compare(found, wanted)
    return created


async def take_store(store: ObjectStore, volume: str, claimed: Path) -> bool:
    """Create and claim a node's store, unless the file `claimed` exists. Then only check it.

    Return whether the store was unmarked. Raises the errors of `claim_volume` and `check_volume`.
    """
    if not os.path.lexists(claimed):  # noqa: ASYNC240 - quick
        await store.ensure_bucket()
        return await claim_volume(store, volume)
    try:
        await check_volume(store, volume)
    except ObjectStoreError as error:
        if _is_unmarked(error):
            error.hint = (
                f"mount or reach the store; if it was emptied permanently, delete {claimed}"
            )
        raise
    return False


def _is_unmarked(error: ObjectStoreError) -> bool:
    """Return whether `check_volume` may have failed because the bucket or its mark is missing."""
    return type(error) is ObjectStoreError or isinstance(error.__cause__, ObjectMissing)


async def check_volume(store: ObjectStore, volume: str) -> None:
    """Check that the store belongs to this volume. Clients call this before they write.

    Raises:
        ForeignVolume: the store belongs to another volume, or to none.
    """
    wanted = VolumeObject(volume=check_volume_id(volume))
    try:
        found = bytes(await store.get(VOLUME_OBJECT))
    except ObjectMissing as error:
        raise ForeignVolume(
            f"the store has no {VOLUME_OBJECT}, so it does not belong to volume {volume}",
            hint="check the volume's endpoint, bucket and prefix",
        ) from error
    _compare(found, wanted)


async def await_volume(store: ObjectStore, volume: str, patience_s: float) -> None:
    """Like `check_volume`, but wait up to `patience_s` seconds for the mark of a new volume.

    A new cluster serves its metadata immediately, while a worker still creates the bucket and the
    mark.

    Raises:
        ForeignVolume: the store belongs to another volume, or still to none.
        ObjectStoreError: the bucket still does not exist, or the store fails.
    """
    loop = asyncio.get_running_loop()
    end_s = loop.time() + patience_s
    while True:
        try:
            await check_volume(store, volume)
        except ObjectStoreError as error:
            if not _is_unmarked(error) or loop.time() >= end_s:
                raise
        else:
            return
        await asyncio.sleep(_POLL_S)


def _compare(found: bytes, wanted: VolumeObject) -> None:
    try:
        volume = msgspec.json.decode(found, type=VolumeObject)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ForeignVolume(
            f"{VOLUME_OBJECT} in the store was not written by NoKV: {error}"
        ) from error
    if volume.volume != wanted.volume:
        message = f"the store belongs to volume {volume.volume}, not {wanted.volume}"
        raise ForeignVolume(message, hint=CLAIMED_HINT)
    if volume != wanted:
        raise ForeignVolume(f"volume {volume.volume} in the store has another format: {volume}")
