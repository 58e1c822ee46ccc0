"""The errors of the LMDB store."""

from __future__ import annotations

import errno

from nokv.state.store.kv_interface import RecordDamaged, StoreDamaged, StoreFailed

__all__ = [
    "ImageDamaged",
    "ImageNewer",
    "RecordDamaged",
    "StoreBusy",
    "StoreDamaged",
    "StoreFailed",
]


class StoreBusy(StoreFailed):
    """Another process has this store open for writing."""

    def __init__(self, what: str) -> None:
        super().__init__(what, errno.EBUSY)


class ImageDamaged(Exception):
    """The data is not a state image, or was damaged or truncated."""


class ImageNewer(Exception):
    """The image was created by a newer build and cannot be read by this one."""
