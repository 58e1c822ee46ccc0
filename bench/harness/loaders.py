"""The loader processes of the group `ceiling`. Each function returns the bytes that it has read."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:  # loaders of a mount start faster without the client
    from nokv.client.datasets.dataset_files import DatasetFiles
    from nokv.client.sync import Client

BATCH: Final = 64


def from_mount(top: str, names: list[str]) -> int:
    """Read files and drop their pages, as the kernel does with a dataset larger than the memory."""
    n_bytes, buffer = 0, bytearray(1 << 20)
    for name in names:
        with open(f"{top}/{name}", "rb", buffering=0) as file:
            while count := file.readinto(buffer):
                n_bytes += count
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return n_bytes


def from_dataset(fs: Client, files: DatasetFiles, names: list[str]) -> int:
    """Read batches with a new client, as `nokv.torch.Dataset` does in each epoch's workers."""
    batches = (names[at : at + BATCH] for at in range(0, len(names), BATCH))
    with fs:
        return sum(len(data) for batch in batches for _, data in files.read(batch))
