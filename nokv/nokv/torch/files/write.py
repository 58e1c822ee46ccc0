"""Write the files of a checkpoint, in the format of `torch.distributed.checkpoint`."""

from __future__ import annotations

import math
import pickle
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.filesystem import _StorageInfo

from nokv.client.inner import Client, earlier_ranks, has_damage, run_with, write_pieces
from nokv.errors import NotFound
from nokv.torch.files.host import Host
from nokv.torch.names import METADATA, file_of

FORMAT_VERSION: Final = "1.0.0"
"""The version of torch's format that the files have."""


class File(NamedTuple):
    """A file that a rank must write."""

    directory: str
    name: str
    earlier: list[str]
    """Files whose pieces it may share."""
    may_be_damaged: bool = True


def plan_files(fs: Client, directory: str, last: str | None, ranks: int) -> list[File]:
    """Return the file of each rank. `last` is a checkpoint to share with, which may be missing."""
    count, may_be_damaged = 0, True
    if last is not None:
        with suppress(NotFound):
            count = sum(name.endswith("_0.distcp") for name in fs.listdir(last))
            may_be_damaged = run_with(fs, lambda client: has_damage(client, last))
    return [
        File(
            directory,
            file_of(rank),
            [f"{last}/{file_of(one)}" for one in earlier_ranks(rank, ranks, count)],
            may_be_damaged,
        )
        for rank in range(ranks)
    ]


def write_file(
    fs: Client, file: File, host: Host, numbers: Sequence[int]
) -> dict[int, _StorageInfo]:
    """Write some values of a host, and return where each one lies."""
    pieces = ((host.hash(one), partial(host.write, one)) for one in numbers)
    path = f"{file.directory}/{file.name}"
    places = write_pieces(fs, path, pieces, file.earlier, may_be_damaged=file.may_be_damaged)
    return {one: _StorageInfo(file.name, *places[host.hash(one)]) for one in numbers}


def write_metadata(fs: Client, directory: str, metadata: dcp.Metadata) -> None:
    """Write the file that describes the others."""
    metadata.version = FORMAT_VERSION
    fs.write_bytes(f"{directory}/{METADATA}", pickle.dumps(metadata))


def size_of(item: dcp.WriteItem) -> int:
    """Return the bytes of a tensor's shard; 0 for other values."""
    data = item.tensor_data
    return 0 if data is None else int(math.prod(data.chunk.sizes) * data.properties.dtype.itemsize)
