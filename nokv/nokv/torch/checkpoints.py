"""`Checkpoints`: save and load the steps of one run, on all ranks."""

from __future__ import annotations

import logging
import warnings
from concurrent import futures
from concurrent.futures import Future
from functools import partial
from typing import Any

import torch.distributed as dist
import torch.distributed.checkpoint as dcp

from nokv.client import Draft
from nokv.client.inner import AnyPath, Client, Fields, check_retention, own_client, step_path
from nokv.errors import InvalidArgument
from nokv.torch.names import METADATA, path_of
from nokv.torch.ranks import Ranks, ranks_of
from nokv.torch.reader import StorageReader
from nokv.torch.states import KEYS, Keys, Loading, expand
from nokv.torch.writer import StorageWriter

log = logging.getLogger("nokv.torch")

# A single process is a normal use here. `catch_warnings` would not cover a background save.
warnings.filterwarnings("ignore", "torch.distributed is .*assuming the intent is to (save|load)")


class Checkpoints:
    """The checkpoints of a run. Each is a directory `step-N` in torch's distributed format.

    All ranks must call `save`, `async_save` and `load`. An error on one rank raises on all.

    Args:
        path: the run's directory, which the first save creates.
        keep: how many of the last steps remain after a save; None: all.
        keep_best: a field whose best step remains too.
        maximize: the highest value of that field is the best, instead of the lowest.
        fs: a client of `nokv.connect_sync`; None: connect to the default cluster.
        group: the process group of the ranks that take part; None: all ranks.
    """

    def __init__(
        self,
        path: AnyPath,
        *,
        keep: int | None = None,
        keep_best: str | None = None,
        maximize: bool = False,
        fs: Client | None = None,
        group: dist.ProcessGroup | None = None,
    ) -> None:
        check_retention(keep, keep_best, maximize=maximize)
        self.path = path_of(path)
        self.keep = keep
        self.keep_best = keep_best
        self.maximize = maximize
        self.fs = fs or own_client()
        self._ranks = ranks_of(self.path) if group is None else Ranks(group)
        self._saving: _Outcome | None = None

    def steps(self) -> list[int]:
        """Return the saved steps in ascending order."""
        return self.fs.checkpoints.steps(self.path)

    def latest(self) -> int | None:
        """Return the highest saved step; None for an empty run."""
        return max(self.steps(), default=None)

    def best(self, field: str | None = None, *, maximize: bool | None = None) -> int | None:
        """Return the step with the lowest value of a field; None if no step has it.

        The defaults are `keep_best`, and for that field the `maximize` of this object.
        """
        field = field or self.keep_best
        if field is None:
            raise InvalidArgument("best needs a field", hint='name one, as in best("val_loss")')
        if maximize is None:
            maximize = self.maximize and self.keep_best in (field, None)
        return self.fs.checkpoints.best(self.path, field, maximize=maximize)

    def fields(self, step: int) -> dict[str, object]:
        """Return the fields that were saved with a step."""
        return self.fs.checkpoints.fields(self.path, step)

    def save(
        self,
        state: dict[str, Any],
        step: int,
        *,
        fields: Fields | None = None,
        discard_later: bool = False,
        reuse: bool = True,
    ) -> str:
        """Save a step and remove old ones, in one atomic change. Return the step's directory.

        Args:
            state: tensors, other values, and objects with a `state_dict`, such as a model. Of a
                name that several ranks have, one rank's value is saved, unless it is sharded.
            step: its number. A checkpoint with the same number is replaced.
            fields: values for `best` and `nokv find`. Those of rank 0 count.
            discard_later: remove the steps after this one, instead of raising InvalidArgument.
            reuse: share unchanged tensors with the latest step, instead of uploading them.
        """
        writer, state = self._prepare(state, step, fields, discard_later=discard_later, reuse=reuse)
        with writer, self._ranks.failing_together():
            dcp.save(state, storage_writer=writer, process_group=self._ranks.group)
        return writer.path

    def async_save(
        self,
        state: dict[str, Any],
        step: int,
        *,
        fields: Fields | None = None,
        discard_later: bool = False,
        reuse: bool = True,
    ) -> Future[str]:
        """Copy the state in memory, and `save` the copy in the background.

        The future has the outcome. The next `wait`, save or load waits for it too, and raises an
        error that you have not taken from the future.
        """
        writer, state = self._prepare(state, step, fields, discard_later=discard_later, reuse=reuse)
        with self._ranks.failing_together():
            saving = dcp.async_save(state, storage_writer=writer, process_group=self._ranks.group)
        outcome = self._saving = self._ranks.background = _Outcome()
        outcome.set_running_or_notify_cancel()
        saving.add_done_callback(partial(self._finish, writer, outcome))
        return outcome

    def _prepare(
        self, state: object, step: int, fields: Fields | None, *, discard_later: bool, reuse: bool
    ) -> tuple[_StepWriter, dict[str, Any]]:
        """Check the arguments of a save on all ranks. Return its writer and what it writes."""

        def make() -> _StepWriter:
            self.wait()
            return _StepWriter(self, step, fields, discard_later=discard_later, reuse=reuse)

        writer = self._ranks.on_each(make)
        expanded, keys = self._ranks.on_each(lambda: expand(state))
        writer.keys = self._ranks.on_all(lambda: keys)
        return writer, expanded

    def _finish(self, writer: _StepWriter, outcome: Future[str], saving: Future[object]) -> None:
        try:
            with writer, self._ranks.failing_together():
                saving.result()
        except BaseException as error:  # noqa: BLE001 - the future has it
            log.error("the save of %s failed: %s", writer.path, error)  # the job may never wait
            outcome.set_exception(error)
        else:
            outcome.set_result(writer.path)

    def wait(self) -> None:
        """Wait for the last `async_save`, and raise its error unless its future has done that."""
        if (saving := self._saving) is not None:
            futures.wait([saving])  # after an interrupt, the next call must wait again
            self._saving = None
            if not saving.has_raised:
                saving.result()

    def load(self, state: dict[str, Any], step: int | None = None) -> int | None:
        """Load a step into `state`, in place, and return its number; None for an empty run.

        The number of ranks may differ from that of the save. Only the names in `state` are loaded.

        Args:
            state: as for `save`.
            step: None: the latest one.

        Raises:
            NotFound: the run does not have this step.
        """
        self._ranks.on_each(self.wait)
        steps = self._ranks.on_all(lambda: step)
        if any(one != steps[0] for one in steps):
            raise InvalidArgument("the ranks load different steps of {}", self.path)
        with self._ranks.holding(self.fs, self.path, step) as held:
            if held is None:
                if self.fs.exists(f"{self.path}/{METADATA}"):
                    hint = "give its parent and load(step=), or use StorageReader"
                    raise InvalidArgument("{} is one checkpoint, not a run", self.path, hint=hint)
                return None
            reader = StorageReader(held.path, at=held.snapshot, fs=self.fs)
            loading = self._ranks.on_each(lambda: Loading(state, reader.read_metadata()))
            with self._ranks.failing_together():
                dcp.load(loading.targets, storage_reader=reader, process_group=self._ranks.group)
            self._ranks.on_each(loading.finish)
            return held.step


class _Outcome(Future[str]):
    """The future of a background save."""

    has_raised = False

    def result(self, timeout: float | None = None) -> str:
        self.has_raised = self.exception(timeout) is not None
        return super().result()


class _StepWriter(StorageWriter):
    """Writes one step of a run."""

    def __init__(
        self,
        run: Checkpoints,
        step: int,
        fields: Fields | None,
        *,
        discard_later: bool,
        reuse: bool,
    ) -> None:
        super().__init__(step_path(run.path, step), fs=run.fs, fields=fields, reuse=reuse)
        self._run = run
        self._step = int(step)
        self._discard_later = discard_later
        self.keys: list[Keys] = []
        """Those of each rank."""

    def finish(self, metadata: dcp.Metadata, results: list[Any]) -> None:
        assert len(results) == len(self.keys), "a rank is missing"
        setattr(metadata, KEYS, {path: key for one in self.keys for path, key in one.items()})
        super().finish(metadata, results)

    def _begin(self, size_bytes: int) -> tuple[Draft, str]:
        run = self._run
        if run.keep_best and self._fields and run.keep_best not in self._fields:
            text = f"keep_best is {run.keep_best!r}, but the fields are {list(self._fields)}"
            warnings.warn(text, stacklevel=1)
        last = step_path(run.path, run.latest() or 0)
        draft = self._fs.checkpoints.begin(
            run.path, self._step, discard_later=self._discard_later, size_bytes=size_bytes
        )
        return draft, last

    def _commit(self, draft: Draft) -> None:
        run = self._run
        self._fs.checkpoints.commit(
            draft,
            fields=self._fields,
            keep=run.keep,
            keep_best=run.keep_best,
            maximize=run.maximize,
            discard_later=self._discard_later,
        )
