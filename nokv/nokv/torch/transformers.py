"""Checkpoints of the `Trainer` of transformers that survive a kill, and the loss of a machine."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Final

from transformers import Trainer, TrainerCallback, TrainerState, TrainingArguments

from nokv.client import Draft
from nokv.client.inner import AnyPath, Client, own_client
from nokv.errors import InvalidArgument, NotFound
from nokv.torch.names import path_of
from nokv.torch.ranks import ranks_of

BEST: Final = "best_global_step"
"""The field with the Trainer's best step. The earliest step with its highest value is that step."""


def attach(trainer: Trainer, path: AnyPath, *, fs: Client | None = None) -> str | None:
    """Publish each checkpoint of a Trainer as a step of a run, and download the latest step.

    Call it on all ranks. The run keeps `save_total_limit` steps, and the Trainer's best one.

    Args:
        trainer: its `output_dir` is scratch space, which need not be shared or last.
        path: the run's directory.
        fs: a client of `nokv.connect_sync`; None: connect to the default cluster.

    Returns:
        The value for `resume_from_checkpoint`: a local directory, or None for an empty run.
    """
    if re.match(r"\w{2,}:/", output := str(trainer.args.output_dir)):
        message = f"the Trainer would take output_dir={output!r} as the name of a local folder"
        raise InvalidArgument(message, hint="give it a scratch folder, and give attach the URL")
    callback = _Publisher(trainer.args, path_of(path), fs or own_client())
    trainer.add_callback(callback)
    return callback.download()


class _Publisher(TrainerCallback):
    """Copies checkpoints between the scratch folders of all machines and the run."""

    def __init__(self, args: TrainingArguments, run: str, fs: Client) -> None:
        self._args = args
        self._run = run
        self._fs = fs
        self._ranks = ranks_of(run)
        self._is_local_first = args.local_process_index == 0

    def _folder(self, step: int) -> Path:
        return Path(self._args.output_dir, f"checkpoint-{step}")

    def download(self) -> str | None:
        """Download the latest step, and the best one if the Trainer will load it."""
        best = self._ranks.on_first(
            lambda: self._fs.checkpoints.best(self._run, BEST, maximize=True)
        )
        latest = self._download(None)
        if self._args.load_best_model_at_end and best not in (None, latest):
            self._download(best)
        return None if latest is None else str(self._folder(latest))

    def _download(self, step: int | None) -> int | None:
        with self._ranks.holding(self._fs, self._run, step) as held:
            if held is None:
                return None

            def get() -> None:
                if self._is_local_first:
                    self._folder(held.step).mkdir(parents=True, exist_ok=True)
                    self._fs.at(held.snapshot).get_tree(f"{held.path}/.", self._folder(held.step))

            self._ranks.on_each(get)
            return held.step

    def on_train_begin(self, _: object, state: TrainerState, *__: object, **___: object) -> None:
        """Point at the best checkpoint in this job's folder, which may differ from the last's."""
        if state.best_global_step and self._folder(state.best_global_step).is_dir():
            state.best_model_checkpoint = str(self._folder(state.best_global_step))

    def on_save(self, _: object, state: TrainerState, *__: object, **___: object) -> None:
        """Publish the checkpoint that the ranks have written."""
        ranks, fs, folder = self._ranks, self._fs, self._folder(state.global_step)
        ranks.on_each(lambda: None)  # wait until all have written their files
        found = ranks.on_all(lambda: _files_in(folder) if self._is_local_first else {})
        # Machines may share the folder, or have files that a killed job has left in it.
        copies = sorted(
            (one.st_mtime_ns, rank, name)
            for rank, files in enumerate(found)
            for name, one in files.items()
        )
        senders = {name: rank for _, rank, name in copies}
        if not senders:
            raise NotFound("the Trainer has written no checkpoint to {}", str(folder))
        size = sum(found[rank][name].st_size for name, rank in senders.items())
        own = [name for name, rank in senders.items() if rank == ranks.rank]
        begin = partial(fs.checkpoints.begin, self._run, state.global_step, size_bytes=size)
        with ranks.sharing(begin, fs.drafts.discard) as draft:
            ranks.on_each(lambda: self._upload(folder, own, draft.path))
            ranks.on_first(lambda: self._commit(draft, state))

    def _upload(self, folder: Path, names: Iterable[str], directory: str) -> None:
        for name in names:
            for parent in Path(name).parents[-2::-1]:
                self._fs.mkdir(f"{directory}/{parent}", exist_ok=True)
            self._fs.put_file(folder / name, f"{directory}/{name}")

    def _commit(self, draft: Draft, state: TrainerState) -> None:
        fields = {BEST: state.best_global_step}
        for entry in state.log_history:
            if entry.get("step") == state.global_step:
                fields |= entry
        keep = max(self._args.save_total_limit or 0, 0) or None
        self._fs.checkpoints.commit(draft, fields=fields, keep=keep, keep_best=BEST, maximize=True)


def _files_in(folder: Path) -> dict[str, os.stat_result]:
    return {str(one.relative_to(folder)): one.stat() for one in folder.rglob("*") if one.is_file()}
