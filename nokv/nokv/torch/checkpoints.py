"""`Checkpoints`: save and load the steps of one run, on all ranks."""

from __future__ import annotations

import random
import threading
import warnings
from collections.abc import Callable
from concurrent import futures
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

import torch.distributed as dist
from torch.distributed.checkpoint import Metadata

from nokv.client import Draft
from nokv.client.inner import (
    AnyPath,
    Client,
    Fields,
    check_retention,
    decode_fields,
    encode_fields,
    job_ranks,
    own_client,
    prepare_save,
    preparing_delay_s,
    run_with,
    step_path,
)
from nokv.errors import InvalidArgument, NotFound
from nokv.torch import saving
from nokv.torch.background import Background
from nokv.torch.files.host import Stager, Value
from nokv.torch.files.read import Targets
from nokv.torch.names import METADATA, run_of
from nokv.torch.ranks import Ranks, ranks_of
from nokv.torch.reader import StorageReader
from nokv.torch.states.describe import describe
from nokv.torch.states.load import Loading
from nokv.torch.states.models import Models, choose_named
from nokv.torch.states.values import Path, name_of


class Checkpoints:
    """The checkpoints of a run. Each is a directory `step-N` in torch's distributed format.

    All ranks must call `save`, `async_save` and `load`. An error on one rank raises on all.

    Args:
        path: the run's directory, which the first save creates.
        keep: how many of the last steps remain after a save; None: all.
        keep_best: a field whose best step remains too.
        maximize: the highest value of that field is the best, instead of the lowest.
        max_drift: how far the ranks' copies of a parameter or moment may differ, as a share of its
            norm. The lowest rank's copy is saved. None: 0.01 in a model with DTensors, else 0.
        fs: a client of `nokv.connect_sync`; None: connect to the default cluster.
        group: the process group of the ranks that take part; None: all ranks.
        timeout_s: how long a rank waits for the others; None: the timeout of that group.
    """

    def __init__(
        self,
        path: AnyPath,
        *,
        keep: int | None = None,
        keep_best: str | None = None,
        maximize: bool = False,
        max_drift: float | None = None,
        fs: Client | None = None,
        group: dist.ProcessGroup | None = None,
        timeout_s: float | None = None,
    ) -> None:
        check_retention(keep, keep_best, maximize=maximize)
        if max_drift is not None and not max_drift >= 0:
            raise InvalidArgument(f"max_drift must be at least 0, got {max_drift}")
        self.path = run_of(path)
        self.keep = keep
        self.keep_best = keep_best
        self.maximize = maximize
        self.max_drift = max_drift
        self.fs = fs or own_client()
        self._ranks = partial(ranks_of, group, timeout_s)
        self._saving: Background | None = None
        self._stager = Stager()
        self._warned: set[Path] = set()
        # Programs give all ranks the same seed, so the shared generator would not spread them.
        if (delay_s := preparing_delay_s(job_ranks(), random.Random())) is not None:
            timer = threading.Timer(delay_s, _prepare_save, (self.fs, self.path))
            timer.daemon = True
            timer.start()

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
            state: tensors, other values, and objects with a `state_dict`, such as a model. Wrap
                those that differ between ranks in `PerRank`.
            step: its number. A checkpoint with the same number is replaced.
            fields: values for `best` and `nokv find`. Those of rank 0 count.
            discard_later: remove the steps after this one, instead of raising InvalidArgument.
            reuse: share unchanged tensors with the latest step, instead of uploading them.
        """
        to = partial(self._destination, step, fields, discard_later=discard_later, reuse=reuse)
        return self._prepare(self._ranks(), state, to, list)()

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
        error that you have not taken from the future. Without any of them, the process waits when
        it ends, and exits with 1 if the save has failed.
        """
        ranks = self._ranks()
        to = partial(self._destination, step, fields, discard_later=discard_later, reuse=reuse)
        work = self._prepare(ranks, state, to, self._stager.stage)
        self._saving = ranks.background = Background(step_path(self.path, step), work)
        return self._saving

    def _prepare(
        self,
        ranks: Ranks,
        state: dict[str, Any],
        destination: Callable[[], saving.Destination],
        copy: Callable[[list[Value]], list[Value]],
    ) -> Callable[[], str]:
        """Do the part of a save that needs the state, and return the rest."""
        ranks.on_each(self.wait)
        to, models = ranks.on_each(destination), _models_of(state, ranks)

        def take() -> Callable[[], str]:
            part, values = describe(state, models, ranks.rank)
            return partial(saving.save, self.fs, ranks, to, part, copy(values))

        return ranks.on_each(take)

    def _destination(
        self, step: int, fields: Fields | None, *, discard_later: bool, reuse: bool
    ) -> saving.Destination:
        # Copies, because the training may change a tensor during a background save.
        path, step = step_path(self.path, step), int(step)
        fields = None if fields is None else decode_fields(encode_fields(fields))

        def begin(size_bytes: int) -> tuple[Draft, str | None]:
            if self.keep_best and fields and self.keep_best not in fields:
                text = f"keep_best is {self.keep_best!r}, but the fields are {list(fields)}"
                warnings.warn(text, stacklevel=1)
            last = step_path(self.path, self.latest() or 0) if reuse else None
            draft = self.fs.checkpoints.begin(
                self.path, step, discard_later=discard_later, size_bytes=size_bytes
            )
            return draft, last

        def commit(draft: Draft, differing: list[Path], drifted: list[Path]) -> None:
            self._warn(differing, "wrap them in nokv.torch.PerRank to save all")
            self._warn(drifted, "their copies have drifted apart, within max_drift")
            self.fs.checkpoints.commit(
                draft,
                fields=fields,
                keep=self.keep,
                keep_best=self.keep_best,
                maximize=self.maximize,
                discard_later=discard_later,
            )

        return saving.Destination(path, begin, commit, self.max_drift)

    def _warn(self, differing: list[Path], hint: str) -> None:
        """Warn once about each entry of the state, with its first path that differs."""
        firsts = {(hint, *one[:1]): one for one in differing[::-1]}
        if new := {key: one for key, one in firsts.items() if key not in self._warned}:
            names = ", ".join(sorted(map(name_of, new.values()))[:10])
            text = f"the ranks have different values for {names}, and only one rank's are saved"
            warnings.warn(f"{text}; {hint}", stacklevel=1)
            self._warned |= new.keys()

    def wait(self) -> None:
        """Wait for the last `async_save`, and raise its error unless its future has done that."""
        if (last := self._saving) is not None:
            futures.wait([last])  # after an interrupt, the next call must wait again
            self._saving = None
            if not last.has_raised:
                last.result()

    def load(self, state: dict[str, Any], step: int | None = None) -> int | None:
        """Load a step into `state`, in place, and return its number; None for an empty run.

        The number of ranks may differ from that of the save. Only the names in `state` are loaded.

        Args:
            state: as for `save`.
            step: None: the latest one.

        Raises:
            NotFound: the run does not have this step.
        """
        ranks = self._ranks()
        ranks.on_each(self.wait)
        steps = ranks.on_all(lambda: step)
        if any(one != steps[0] for one in steps):
            raise InvalidArgument("the ranks load different steps of {}", self.path)
        with ranks.holding(self.fs, self.path, step) as held:
            if held is None:
                if self.fs.exists(f"{self.path}/{METADATA}"):
                    hint = "give its parent and load(step=), or use StorageReader"
                    raise InvalidArgument("{} is one checkpoint, not a run", self.path, hint=hint)
                return None
            models, view = _models_of(state, ranks), self.fs.at(held.snapshot)
            reader = StorageReader(held.path, at=held.snapshot, fs=self.fs)
            metadata = ranks.on_each(lambda: _metadata_of(reader))
            fill = partial(Targets.read, fs=view, path=held.path, metadata=metadata)
            loading = Loading(metadata, fill, models, ranks.rank, len(ranks.members))
            ranks.on_each(lambda: loading.read(state))
            ranks.on_each(loading.finish)
            return held.step


def _prepare_save(fs: Client, path: str) -> None:
    with suppress(OSError):  # the first save tries again, and reports it
        run_with(fs, lambda client: prepare_save(client.core, path))


def _metadata_of(reader: StorageReader) -> Metadata:
    try:
        return reader.read_metadata()
    except NotFound:
        message = "{} was not saved by Checkpoints: it has no {}"
        hint = "a Trainer's steps load with from_pretrained, and Lightning's with Lightning"
        raise NotFound(message, reader.path, METADATA, hint=hint) from None


def _models_of(state: object, ranks: Ranks) -> Models:
    models = ranks.on_each(lambda: Models(state, ranks.rank))
    models.named = ranks.exchange(models.outline, lambda found: [choose_named(found)] * len(found))
    return models
