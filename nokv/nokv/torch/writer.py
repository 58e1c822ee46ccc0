"""The writer for `torch.distributed.checkpoint`: all ranks fill a draft, and rank 0 commits it."""

from __future__ import annotations

import dataclasses
import warnings
from typing import Self

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.storage import WriteResult

from nokv.client import Draft
from nokv.client.inner import (
    AnyPath,
    Client,
    Fields,
    decode_fields,
    encode_fields,
    own_client,
)
from nokv.errors import InvalidArgument, NotEmpty, NotSupported
from nokv.torch.files.host import Host
from nokv.torch.files.write import plan_files, size_of, write_file, write_metadata
from nokv.torch.names import METADATA, is_url, run_of
from nokv.torch.ranks import is_distributed

# A single process is a normal use here. `catch_warnings` would not cover a background save.
warnings.filterwarnings("ignore", "torch.distributed is .*assuming the intent is to (save|load)")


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
        self.path = run_of(path)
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
        self.path = run_of(checkpoint_id) if checkpoint_id else self.path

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
        self._draft, last = self._begin(sum(size_of(item) for one in plans for item in one.items))
        files = plan_files(self._fs, self._draft.path, last if self._reuse else None, len(plans))
        pairs = zip(plans, files, strict=True)
        return [dataclasses.replace(plan, storage_data=file) for plan, file in pairs]

    def write_data(self, plan: dcp.SavePlan, planner: dcp.SavePlanner) -> torch.futures.Future:
        """Write this rank's file."""
        if plan.storage_data is None:
            raise NotSupported("this writer needs a planner without enable_plan_caching")
        host = Host(lambda number: planner.resolve_data(plan.items[number]))
        places = write_file(self._fs, plan.storage_data, host, range(len(plan.items)))
        done = torch.futures.Future()
        done.set_result(
            [WriteResult(plan.items[at].index, one.length, one) for at, one in places.items()]
        )
        return done

    def finish(self, metadata: dcp.Metadata, results: list[list[WriteResult]]) -> None:
        """Commit the draft, after all ranks have succeeded."""
        assert self._draft is not None, "only rank 0 finishes"
        metadata.storage_data = {one.index: one.storage_data for rank in results for one in rank}
        write_metadata(self._fs, self._draft.path, metadata)
        self._commit(self._draft)
        self._draft = None
