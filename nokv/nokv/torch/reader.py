"""The reader for `torch.distributed.checkpoint`. It fetches ahead while tensors are loaded."""

from __future__ import annotations

import dataclasses
import io
import pickle
from typing import BinaryIO

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.planner import LoadItemType

from nokv.client.inner import AnyPath, Client, Piece, own_client, read_pieces
from nokv.errors import NotSupported, Stale
from nokv.torch.in_place import load_in_place
from nokv.torch.names import METADATA, is_url, path_of


class StorageReader(dcp.StorageReader):
    """Reads the checkpoint at `path`, also one of torch's own writer.

    If the checkpoint is replaced meanwhile, the load fails with Stale. Like torch's own reader, it
    unpickles the files: load only checkpoints whose writers you trust.

    Args:
        path: the directory.
        at: read it in this snapshot.
        fs: a client of `nokv.connect_sync`; None: connect to the default cluster.
    """

    def __init__(self, path: AnyPath, *, at: str | None = None, fs: Client | None = None) -> None:
        self.path = path_of(path)
        client = fs or own_client()
        self._fs = client if at is None else client.at(at)
        self._metadata: dcp.Metadata = None
        self._identity = (0, 0)
        """The view and generation of the file that the metadata came from."""

    def reset(self, checkpoint_id: AnyPath | None = None) -> None:
        """Read another path."""
        self.path = path_of(checkpoint_id or self.path)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: AnyPath) -> bool:
        """Return whether it is a URL of NoKV."""
        return is_url(checkpoint_id)

    def read_metadata(self) -> dcp.Metadata:
        """Return the names, shapes and places of the saved values."""
        if (identity := self._identify()) != self._identity:
            data = self._fs.read_bytes(f"{self.path}/{METADATA}")
            self._metadata, self._identity = pickle.loads(data), identity  # noqa: S301 - its format
        return self._metadata

    def _identify(self) -> tuple[int, int]:
        attr = self._fs.stat(f"{self.path}/{METADATA}")
        return attr.view, attr.generation

    def set_up_storage_reader(self, *_: object) -> None:
        """Do nothing: `read_metadata` has prepared the load."""

    def prepare_local_plan(self, plan: dcp.LoadPlan) -> dcp.LoadPlan:
        """Return the plan as it is."""
        return plan

    def prepare_global_plan(self, plans: list[dcp.LoadPlan]) -> list[dcp.LoadPlan]:
        """Add which checkpoint rank 0 has seen."""
        return [dataclasses.replace(one, storage_data=self._identity) for one in plans]

    def read_data(self, plan: dcp.LoadPlan, planner: dcp.LoadPlanner) -> torch.futures.Future:
        """Load this rank's items."""
        wanted: dict[Piece, list[dcp.ReadItem]] = {}
        for item in plan.items:
            info = self._metadata.storage_data[item.storage_index]
            if getattr(info, "transform_descriptors", None):
                message = "{} was saved with stream extensions, such as compression"
                raise NotSupported(message, self.path, hint="load it with torch's own reader")
            piece = Piece(f"{self.path}/{info.relative_path}", info.offset, info.length)
            wanted.setdefault(piece, []).append(item)
        try:
            read_pieces(self._fs, wanted, lambda piece, file: _load(planner, wanted[piece], file))
        finally:
            if not plan.storage_data == self._identity == self._identify():
                raise Stale("{} was replaced during the load", self.path, hint="load it again")
        done = torch.futures.Future()
        done.set_result(None)
        return done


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
            saved = torch.load(file, map_location="cpu", weights_only=True)
        part = saved
        for axis, span in enumerate(zip(item.storage_offsets, item.lengths, strict=True)):
            part = part if span[1] == part.size(axis) else part.narrow(axis, *span)
        assert target.shape == part.shape, f"{item.dest_index.fqn} has another shape"
        target.copy_(part)
        planner.commit_tensor(item, target)
