"""The disk cache that a mount has if nobody names a directory."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.host.mounts import mount_table
from nokv.objects.cache.disk import DIR_ENV, CacheSettings, find_cache
from nokv.settings.user_folders import user_folder

DISK_FILESYSTEMS: Final = {"bcachefs", "btrfs", "ext2", "ext3", "ext4", "f2fs", "xfs", "zfs"}
"""A container's overlay is missing, because it does not show what lies below it."""
OTHER_DEVICES: Final = ("/dev/nbd", "/dev/ram", "/dev/rbd", "/dev/zram")


def is_default(directory: str | None) -> bool:
    """Return whether neither an option nor the variable names a cache, or turns it off."""
    return directory is None and DIR_ENV not in os.environ


def find_default(size: int | None, hidden: str = "") -> CacheSettings | None:
    """Return the user's default cache; None without a suitable place outside of `hidden`.

    Raises:
        ConfigError: the size is wrong.
    """
    if os.environ.get("KUBERNETES_SERVICE_HOST"):  # a pod that fills its disk is evicted
        return None
    try:
        path = user_folder("XDG_CACHE_HOME")
    except OSError:
        return None
    if not is_suitable(path) or (hidden and path.resolve().is_relative_to(hidden)):
        return None
    return find_cache(path.resolve(), size)


def is_suitable(path: Path) -> bool:
    """Return whether a folder, which may be missing, is the user's own and on a local disk."""
    with suppress(OSError):
        # The first check touches no filesystem, because a remote one may hang.
        if _is_on_disk(path) and _is_on_disk(path := Path(os.path.realpath(path))):
            there = next(one for one in (path, *path.parents) if os.path.lexists(one))
            # Under sudo, HOME may be that of another user, who could not remove the folder.
            is_own = there.is_dir() and there.stat().st_uid == os.geteuid()
            return is_own and os.access(there, os.W_OK)
    return False


def _is_on_disk(path: Path) -> bool:
    table = mount_table()
    for one in (path, *path.parents):
        if found := table.get(str(one)):
            return found.filesystem in DISK_FILESYSTEMS and not found.source.startswith(
                OTHER_DEVICES
            )
    return False
