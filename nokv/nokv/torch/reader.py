"""The reader for `torch.distributed.checkpoint`."""

from __future__ import annotations

import dataclasses
import pickle

import torch
import torch.distributed.checkpoint as dcp

from nokv.client.inner import AnyPath, Client, own_client
from nokv.errors import Stale
from nokv.torch.files.read import read_items
from nokv.torch.names import METADATA, is_url, past_of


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
        self._client, self._at = fs or own_client(), at
        self._choose(path)
        self._metadata: dcp.Metadata = None
        self._identity = (0, 0)
        """The view and generation of the file that the metadata came from."""

    def reset(self, checkpoint_id: AnyPath | None = None) -> None:
        """Read another path."""
        if checkpoint_id:
            self._choose(checkpoint_id)

    def _choose(self, path: AnyPath) -> None:
        self.path, at = past_of(self._client, path, self._at)
        self._fs = self._client if at is None else self._client.at(at)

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
        try:
            read_items(self._fs, self.path, self._metadata, plan.items, planner)
        finally:
            if not plan.storage_data == self._identity == self._identify():
                raise Stale("{} was replaced during the load", self.path, hint="load it again")
        done = torch.futures.Future()
        done.set_result(None)
        return done
