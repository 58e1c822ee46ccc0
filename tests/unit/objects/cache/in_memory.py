"""A disk cache whose hits do not depend on the machine."""

from __future__ import annotations

import pytest

from nokv.objects.cache import disk, files_eviction
from nokv.objects.cache.files_eviction import CacheFolder


def keep_in_memory(patch: pytest.MonkeyPatch) -> None:
    """Imitate a fast disk with free space, and a kernel that keeps all its pages."""

    def read(folder: CacheFolder, name: str, offset: int, length: int) -> bytes | None:
        data = folder.read(name, offset, length)
        return data if data and len(data) == length else None

    for name in ("SLOW_S", "QUEUE_S", "CLOSE_S"):
        patch.setattr(disk, name, 30)
    patch.setattr(files_eviction, "FREE_SHARE", 10_000)
    patch.setattr(CacheFolder, "read_at_once", read)
