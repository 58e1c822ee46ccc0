"""A file system of its own for each node, so that its disk can be full or lose power."""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.errors import ConfigError
from nokv_campaign.powercut.disk import PowerCutDisk

NEED_DISKS: Final = frozenset({"full-disk", "power"})
"""The nemeses that need these file systems."""
DISK_BYTES: Final = 320 << 20
BALLAST: Final = "ballast"
CLONE_NEWNS: Final = 0x00020000


def hide_mounts() -> None:
    """Show further mounts only to this process and its children, with which they disappear.

    Raises:
        ConfigError: this machine does not allow it.
    """
    if ctypes.CDLL(None).unshare(CLONE_NEWNS):
        message = "this machine refuses a new mount namespace"
        raise ConfigError(message, hint="start the container with --cap-add SYS_ADMIN")
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)


class SmallDisk:
    """A small file system of the kernel, mounted on an empty folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        options = f"size={DISK_BYTES}"
        subprocess.run(["mount", "-t", "tmpfs", "-o", options, "nokv", folder], check=True)

    def fill(self) -> None:
        """Use all free space."""
        with (self._folder / BALLAST).open("wb", buffering=0) as file, suppress(OSError):
            while True:  # Until there is no space left.
                file.write(bytes(1 << 20))

    def clear(self) -> None:
        """Free it again."""
        (self._folder / BALLAST).unlink()

    def close(self) -> None:
        """Unmount it."""
        subprocess.run(["umount", "--lazy", self._folder], check=True)


def move_to_disk(data: Path, *, loses_power: bool) -> SmallDisk | PowerCutDisk:
    """Mount a new disk on a data directory, with a synced copy of its files."""
    files = data.rename(data.with_name("installed"))
    backing = data.with_name("backing")
    data.mkdir()
    backing.mkdir()
    disk = PowerCutDisk(data, backing) if loses_power else SmallDisk(data)
    shutil.copytree(files, data, dirs_exist_ok=True)
    for path in (data, *data.rglob("*")):
        fd = os.open(path, os.O_RDONLY)
        os.fsync(fd)
        os.close(fd)
    return disk
