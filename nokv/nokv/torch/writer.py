"""The writer for `torch.distributed.checkpoint`: all ranks fill a draft, and rank 0 commits it."""

from __future__ import annotations

import ctypes
import dataclasses
import io
import math
import pickle
from contextlib import suppress
from functools import partial
from typing import BinaryIO, Final, NamedTuple, Self

import torch
import torch.distributed.checkpoint as dcp
import xxhash
from torch.distributed.checkpoint.filesystem import _StorageInfo
from torch.distributed.checkpoint.storage import WriteResult
from torch.utils import serialization

from nokv.client import Draft
from nokv.client.inner import (
    AnyPath,
    Client,
    Fields,
    decode_fields,
    encode_fields,
    own_client,
    write_pieces,
)
from nokv.errors import InvalidArgument, NotEmpty, NotFound, NotSupported
from nokv.torch.names import METADATA, file_of, is_url, path_of
from nokv.torch.ranks import is_distributed

FORMAT_VERSION: Final = "1.0.0"
"""The version of torch's format that the files have."""

EARLIER_FILES_MAX: Final = 16
"""Files of the last checkpoint in which a rank looks for its tensors. Torch gives a replicated
tensor to another rank if the number of ranks changes."""


class _Task(NamedTuple):
    """What rank 0 sends to each rank."""

    directory: str
    name: str
    earlier: list[str]


class StorageWriter(dcp.StorageWriter):
    """Creates or replaces the checkpoint at `path` in one atomic change.

    Use it in a `with`, because torch does not notify a writer of a failed save.

    Args:
        path: the directory; missing parents are created.
        fs: a client of `nokv.connect_sync`; None: connect to the default cluster.
        fields: the checkpoint's fields for `nokv find`. Those of rank 0 count.
        reuse: share unchanged tensors with the last checkpoint, instead of uploading them.
    """

    def __init__(
        self,
        path: AnyPath,
        *,
        fs: Client | None = None,
        fields: Fields | None = None,
        reuse: bool = True,
    ) -> None:
        self.path = path_of(path)
        self._fs = fs or own_client()
        # A copy, because the training may change a tensor in them during a background save.
        self._fields = None if fields is None else decode_fields(encode_fields(fields))
        self._reuse = reuse
        self._had_ranks = is_distributed()
        self._draft: Draft | None = None

    def __enter__(self) -> Self:
        """Return the writer."""
        return self

    def __exit__(self, *_: object) -> None:
        """Discard what a failed save has written."""
        draft, self._draft = self._draft, None
        if draft is not None:
            self._fs.drafts.discard(draft)

    def _begin(self, size_bytes: int) -> tuple[Draft, str]:
        """Return the draft, and the path of the last checkpoint, which may be missing."""
        parent = self.path.rpartition("/")[0] or "/"
        if not self._fs.is_dir(parent):
            self._fs.mkdir(parent, parents=True, exist_ok=True)
        if self._fs.exists(self.path):
            names = self._fs.listdir(self.path)
            if other := [one for one in names if not one.endswith((METADATA, ".distcp"))]:
                message = "a save would delete {!r}, which is not part of the checkpoint in {}"
                hint = "give the checkpoint a directory of its own"
                raise NotEmpty(message, other[0], self.path, hint=hint)
        return self._fs.drafts.begin(self.path, size_bytes=size_bytes), self.path

    def _commit(self, draft: Draft) -> None:
        self._fs.drafts.commit(draft, replace=True, fields=self._fields)

    # ------------------------------------------------------------ called by torch

    def reset(self, checkpoint_id: AnyPath | None = None) -> None:
        """Write to another path."""
        self.path = path_of(checkpoint_id or self.path)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: AnyPath) -> bool:
        """Return whether it is a URL of NoKV."""
        return is_url(checkpoint_id)

    def set_up_storage_writer(self, *_: object, **kwargs: object) -> None:
        """Refuse a save without a coordinator, in which each rank would commit only its part."""
        if self._had_ranks and not is_distributed():
            message = "the process group was destroyed before the save of {}"
            raise InvalidArgument(message, self.path, hint="wait for a background save first")
        if not kwargs.get("use_collectives", True):
            raise NotSupported("an atomic checkpoint needs use_collectives=True")

    def prepare_local_plan(self, plan: dcp.SavePlan) -> dcp.SavePlan:
        """Add the path, on which all ranks must agree."""
        return dataclasses.replace(plan, storage_data=self.path)

    def prepare_global_plan(self, plans: list[dcp.SavePlan]) -> list[dcp.SavePlan]:
        """Create the draft, and give each rank its file."""
        if others := {one.storage_data for one in plans} - {self.path, None}:
            message = "the ranks save different checkpoints: {} and {}"
            raise InvalidArgument(message, self.path, min(others))
        if not any(one.items for one in plans):
            raise InvalidArgument("the state for {} is empty", self.path)
        self.__exit__()
        self._draft, last = self._begin(sum(_size(item) for one in plans for item in one.items))
        count = 0
        if self._reuse:
            with suppress(NotFound):
                count = sum(name.endswith(".distcp") for name in self._fs.listdir(last))
        tasks = []
        for rank, plan in enumerate(plans):
            near = range(rank, rank + min(count, EARLIER_FILES_MAX))
            earlier = [f"{last}/{file_of(one % count)}" for one in near]
            task = _Task(self._draft.path, file_of(rank), earlier)
            tasks.append(dataclasses.replace(plan, storage_data=task))
        return tasks

    def write_data(self, plan: dcp.SavePlan, planner: dcp.SavePlanner) -> torch.futures.Future:
        """Write this rank's file."""
        task: _Task = plan.storage_data
        if task is None:
            raise NotSupported("this writer needs a planner without enable_plan_caching")
        keys = [_hash(_on_cpu(planner.resolve_data(item))) for item in plan.items]
        items = list(zip(keys, plan.items, strict=True))
        pieces = {key: partial(_write, planner, item) for key, item in items}
        places = write_pieces(self._fs, f"{task.directory}/{task.name}", pieces, task.earlier)
        done = torch.futures.Future()
        done.set_result(
            [
                WriteResult(item.index, places[key][1], _StorageInfo(task.name, *places[key]))
                for key, item in items
            ]
        )
        return done

    def finish(self, metadata: dcp.Metadata, results: list[list[WriteResult]]) -> None:
        """Commit the draft, after all ranks have succeeded."""
        assert self._draft is not None, "only rank 0 finishes"
        metadata.version = FORMAT_VERSION
        metadata.storage_data = {one.index: one.storage_data for rank in results for one in rank}
        self._fs.write_bytes(f"{self._draft.path}/{METADATA}", pickle.dumps(metadata))
        self._commit(self._draft)
        self._draft = None


def _size(item: dcp.WriteItem) -> int:
    """Return the bytes of a tensor's shard; 0 for other values."""
    data = item.tensor_data
    return 0 if data is None else int(math.prod(data.chunk.sizes) * data.properties.dtype.itemsize)


def _is_plain(data: torch.Tensor) -> bool:
    """Return whether the type, shape and memory of a value are all that it consists of."""
    return type(data) is torch.Tensor and data.layout == torch.strided and not data.is_quantized


def _on_cpu(data: torch.Tensor | io.BytesIO) -> torch.Tensor | io.BytesIO:
    """Return a contiguous plain tensor, or else the serialized value."""
    if isinstance(data, io.BytesIO):
        return data
    tensor = data.detach()
    if _is_plain(tensor):
        return tensor.resolve_conj().resolve_neg().contiguous().cpu()
    torch.save(tensor.cpu(), serialized := io.BytesIO())
    return serialized


def _hash(data: torch.Tensor | io.BytesIO) -> str:
    if isinstance(data, io.BytesIO):
        kind, memory = "bytes", data.getbuffer()
    else:
        kind, memory = f"{data.dtype}{list(data.shape)}", _memory_of(data)
    digest = xxhash.xxh3_128(f"{kind}\n".encode())
    digest.update(memory)
    return str(digest.hexdigest())


def _memory_of(tensor: torch.Tensor) -> memoryview:
    """Return the bytes of a contiguous tensor on the CPU. The caller keeps the tensor alive."""
    return memoryview((ctypes.c_char * tensor.nbytes).from_address(tensor.data_ptr()))


def _write(planner: dcp.SavePlanner, item: dcp.WriteItem, file: BinaryIO) -> None:
    data = _on_cpu(planner.resolve_data(item))
    if isinstance(data, io.BytesIO):
        file.write(data.getbuffer())
        return
    if data.untyped_storage().nbytes() != data.nbytes:
        data = data.clone()  # torch.save writes the whole storage of a view
    # Torch never verifies that sum, and each block has its own. The setting is for this thread.
    with serialization.config.patch({"save.compute_crc32": False}):
        torch.save(data, file)
