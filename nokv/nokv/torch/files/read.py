"""Read the files of a checkpoint into tensors."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterable
from typing import Any, BinaryIO

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.planner import LoadItemType
from torch.distributed.tensor import DTensor

from nokv.client.inner import Piece, SyncReadHandle, read_pieces
from nokv.errors import NotSupported
from nokv.torch.files.host import is_plain
from nokv.torch.files.in_place import load_in_place


class Targets(dcp.DefaultLoadPlanner):
    """The values that one read fills, by name."""

    def __init__(self, device_for: Callable[[str], torch.device]) -> None:
        super().__init__(flatten_state_dict=False)
        self._device_for = device_for
        self.values: dict[str, Any] = {}
        self.new: set[str] = set()
        """The tensors that were created for this read. A saved subclass replaces them."""

    def read(self, fs: SyncReadHandle[Any], path: str, metadata: dcp.Metadata) -> None:
        """Fill them from the checkpoint at `path`."""
        self.set_up_planner(self.values, metadata)
        read_items(fs, path, metadata, self.create_local_plan().items, self)

    def load_bytes(self, item: dcp.ReadItem, value: io.BytesIO) -> None:
        """Unpickle a value that is no tensor. Tensors in it may come from another rank's GPU."""

        def place(storage: torch.UntypedStorage, saved: str) -> torch.UntypedStorage:
            device = str(self._device_for(saved))
            return torch.serialization.default_restore_location(storage, device)

        self.values[item.dest_index.fqn] = torch.load(value, place, weights_only=False)

    def adopt(self, item: dcp.ReadItem, saved: torch.Tensor) -> bool:
        """Take a quantized or sparse tensor as it is. Return False if it must be copied."""
        if is_plain(saved) or (name := item.dest_index.fqn) not in self.new:
            return False
        own, local = self.values[name], self.lookup_tensor(item.dest_index)
        if not saved.shape == local.shape == item.lengths:
            message = f"{name} is a {type(saved).__name__}, which cannot be sharded differently"
            raise NotSupported(message, hint="load it on the same ranks")
        saved = saved.to(local.device)
        if isinstance(own, DTensor):
            whole = {"shape": own.shape, "stride": own.stride()}
            saved = DTensor.from_local(saved, own.device_mesh, own.placements, **whole)
        self.values[name] = saved
        return True


def read_items(
    fs: SyncReadHandle[Any],
    path: str,
    metadata: dcp.Metadata,
    items: Iterable[dcp.ReadItem],
    planner: dcp.LoadPlanner,
) -> None:
    """Load items from the checkpoint at `path`. It fetches ahead while tensors are loaded."""
    wanted: dict[Piece, list[dcp.ReadItem]] = {}
    for item in items:
        info = metadata.storage_data[item.storage_index]
        if getattr(info, "transform_descriptors", None):
            message = "{} was saved with stream extensions, such as compression"
            raise NotSupported(message, path, hint="load it with torch's own reader")
        piece = Piece(f"{path}/{info.relative_path}", info.offset, info.length)
        wanted.setdefault(piece, []).append(item)
    read_pieces(fs, wanted, lambda piece, file: _load(planner, wanted[piece], file))


def _load(planner: dcp.LoadPlanner, items: list[dcp.ReadItem], file: BinaryIO) -> None:
    """Load the items that one piece has. Equal values are stored once."""
    saved = None
    for item in items:
        file.seek(0)
        if item.type == LoadItemType.BYTE_IO:
            planner.load_bytes(item, io.BytesIO(file.read()))
            continue
        target = planner.resolve_tensor(item).detach()
        if len(items) == 1 and load_in_place(file, target):
            planner.commit_tensor(item, target)
            continue
        if saved is None:
            file.seek(0)
            # The metadata is a pickle too, so `weights_only` would only refuse subclasses.
            saved = torch.load(file, map_location="cpu", weights_only=False)
        if isinstance(planner, Targets) and planner.adopt(item, saved):
            saved = None  # the next item needs its own
            continue
        part = saved
        for axis, span in enumerate(zip(item.storage_offsets, item.lengths, strict=True)):
            part = part if span[1] == part.size(axis) else part.narrow(axis, *span)
        assert target.shape == part.shape, f"{item.dest_index.fqn} has another shape"
        target.copy_(part)
        planner.commit_tensor(item, target)
