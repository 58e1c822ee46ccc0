"""Binds and detaches mounts. Nothing here asks a mount, which may be dead or waiting."""

from __future__ import annotations

import ctypes
import os
import re
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.host.mounts import FILESYSTEM, MNT_DETACH, Mounted, call, find_mount
from nokv_csi.errors import Code, Refusal

SYS_OPEN_TREE: Final = 428
SYS_MOVE_MOUNT: Final = 429
SYS_MOUNT_SETATTR: Final = 442
AT_FDCWD: Final = -100
AT_EMPTY_PATH: Final = 0x1000
OPEN_TREE_CLONE: Final = 1
MOVE_MOUNT_F_EMPTY_PATH: Final = 4
MOUNT_ATTR_RDONLY: Final = 1
MS_PRIVATE: Final = 1 << 18
UMOUNT_NOFOLLOW: Final = 8


def mount_at(path: str) -> Mounted | None:
    """Return the uppermost mount at a path, if it is one of NoKV."""
    found = find_mount(path)
    return found if found is not None and found.filesystem == FILESYSTEM else None


def has_device(path: str, device: str) -> bool:
    """Return whether a path shows the mount with this device."""
    found = mount_at(path)
    return found is not None and found.device == device


def make_directory(path: str) -> None:
    """Create a place for a mount, unless it exists."""
    if find_mount(path) is None:
        Path(path).mkdir(0o750, parents=True, exist_ok=True)


def remove_directory(path: str) -> None:
    """Remove such a place, if it exists. Raise OSError if it has a mount or files."""
    with suppress(FileNotFoundError):
        Path(path).rmdir()


def bind(staging: str, device: str, target: str, *, read_only: bool) -> None:
    """Show the mount at `staging`, which must have this device, at `target` too.

    The copy gets its settings before it is attached, which mount(2) cannot do:

    - A later change to read-only would not propagate from this container to the host.
    - As a peer of the other targets, it would receive what is later bound over those.
    """
    flags = OPEN_TREE_CLONE | os.O_CLOEXEC
    copy = call("syscall", staging, SYS_OPEN_TREE, AT_FDCWD, os.fsencode(staging), flags)
    try:
        if not has_device(staging, device):  # the pod would write to the node's disk
            raise Refusal(Code.UNAVAILABLE, f"the mount at {staging} has just ended")
        settings = struct.pack("4Q", MOUNT_ATTR_RDONLY * read_only, 0, MS_PRIVATE, 0)
        size = ctypes.c_size_t(len(settings))
        call("syscall", staging, SYS_MOUNT_SETATTR, copy, b"", AT_EMPTY_PATH, settings, size)
        place = AT_FDCWD, os.fsencode(target)
        call("syscall", target, SYS_MOVE_MOUNT, copy, b"", *place, MOVE_MOUNT_F_EMPTY_PATH)
    finally:
        os.close(copy)


def layers(path: str) -> int:
    """Return how many mounts are stacked at a path."""
    point = re.sub(rb"[ \t\n\\]", lambda one: b"\\%03o" % one[0][0], os.fsencode(path))
    lines = Path("/proc/self/mountinfo").read_bytes().split(b"\n")[:-1]
    return sum(line.split(b" ")[4] == point for line in lines)


def detach(path: str, *, keep: int = 0) -> None:
    """Remove NoKV's mounts at a path, except the lowest `keep`. Their other binds go on working."""
    while mount_at(path) is not None and layers(path) > keep:
        call("umount2", path, os.fsencode(path), MNT_DETACH | UMOUNT_NOFOLLOW)
