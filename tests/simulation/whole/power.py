"""Lets a power cut undo the writes to the Raft logs that were not synced."""

from __future__ import annotations

import os
from collections import defaultdict
from pathlib import Path

from nokv_replication.storage.disk import OsDisk


class Power:
    """Follows all logs of this process from now on."""

    def __init__(self) -> None:
        self._unsynced: defaultdict[int, list[tuple[int, bytes]]] = defaultdict(list)
        """By the inode of a file: the offset of each write, and the bytes that it has replaced."""
        create, write = OsDisk.create, OsDisk.pwrite

        def create_empty(disk: OsDisk, name: str) -> int:
            handle = create(disk, name)
            sync(disk, handle)  # A removed file may have had this inode.
            return handle

        def note_and_write(disk: OsDisk, handle: int, data: bytes, offset: int) -> None:
            old = os.pread(handle, len(data), offset)
            self._unsynced[os.fstat(handle).st_ino].append((offset, old))
            write(disk, handle, data, offset)

        def sync(_: OsDisk, handle: int) -> None:
            self._unsynced.pop(os.fstat(handle).st_ino, None)

        OsDisk.create, OsDisk.pwrite, OsDisk.fdatasync = create_empty, note_and_write, sync

    def cut(self, folder: Path) -> None:
        """Cut the power of the node with this folder, after it was killed."""
        for path in folder.rglob("log/*"):
            with path.open("r+b") as file:
                for offset, old in reversed(self._unsynced.pop(path.stat().st_ino, [])):
                    os.pwrite(file.fileno(), old, offset)
