"""The setting of a volume that turns on the caches of its mounts."""

from __future__ import annotations

from typing import ClassVar

from nokv.types.formats import MOUNT_CACHES_FORMAT
from nokv.types.values import Strict


class SetMountCaches(Strict, frozen=True, tag=195):
    """Set whether new mounts cache metadata, locks and contents, in shard 0. Result: Done."""

    SINCE: ClassVar[int] = MOUNT_CACHES_FORMAT

    is_on: bool
