"""`attach`: when the checkpoints of a Trainer are published and downloaded."""

# ruff: noqa: ANN401, SLF001 - this wraps private methods of the Trainer, and passes their arguments

from __future__ import annotations

import json
import re
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial, reduce
from pathlib import Path
from typing import Any, Final

import torch
import torch.distributed as dist
import transformers
import transformers.trainer as trainer_module
from torch import serialization
from transformers import PreTrainedModel, Trainer, TrainerCallback, TrainerState

from nokv.client import Draft
from nokv.client.inner import AnyPath, Client, own_client, step_path
from nokv.errors import InvalidArgument, NotSupported
from nokv.host.paths import exists
from nokv.torch.dataset import restore_datasets
from nokv.torch.names import run_of
from nokv.torch.randomness import random_state, set_random_state
from nokv.torch.ranks import Ranks, ranks_of
from nokv.torch.transformers.adapters import load_others, save_others
from nokv.torch.transformers.scratch import Scratch, record_in, step_of

BEST: Final = "best_global_step"
"""The field with the best saved step. The earliest step with its highest value is that step."""

INEXACT: Final = {
    "save_only_model": "starts with a new optimizer and schedule",
    "ignore_data_skip": "repeats samples",
    "dataloader_persistent_workers": "draws other random numbers",
}
"""Arguments of the Trainer, and their effect on a resumed job."""

Method = Callable[..., Any]


def attach(
    trainer: Trainer,
    path: AnyPath,
    *,
    step: int | None = None,
    discard_later: bool = False,
    group: dist.ProcessGroup | None = None,
    timeout_s: float | None = None,
    fs: Client | None = None,
) -> str | None:
    """Publish each checkpoint of a Trainer as a step of a run, and download the latest step.

    Call it on all ranks. The run keeps `save_total_limit` steps, and the Trainer's best one. Each
    `Dataset` returns to the snapshot that it had at the step. A second call replaces the first.

    Args:
        trainer: its `output_dir` is scratch space, which need not be shared or last.
        path: the run's directory.
        step: download this step instead of the latest one.
        discard_later: let the first save remove the steps after the one at which the training
            begins. Otherwise `train` raises InvalidArgument if the run has such steps.
        group: the ranks of the Trainer; None: all.
        timeout_s: how long a rank waits for the others; None: the timeout of the group.
        fs: a client of `nokv.connect_sync`; None: connect to the default cluster.

    Returns:
        The value for `resume_from_checkpoint`: a local directory, or None for an empty run.
    """
    args, ranks = trainer.args, partial(ranks_of, group, timeout_s)
    if re.match(r"\w{2,}:/", output := str(args.output_dir)):
        message = f"the Trainer would take output_dir={output!r} as the name of a local folder"
        raise InvalidArgument(message, hint="give it a scratch folder, and give attach the URL")
    if group is not None and len(ranks().members) < args.world_size:
        raise InvalidArgument(f"the group must have all {args.world_size} ranks of the Trainer")
    for name, effect in INEXACT.items():
        if getattr(args, name):
            warnings.warn(f"with {name}=True, a resumed job {effect}", stacklevel=2)
    hooks = _Hooks(trainer, run_of(path), fs or own_client(), ranks, discard_later=discard_later)
    folder = hooks.scratch.download(step)
    hooks.restore_datasets(folder)
    hooks.install()
    return None if folder is None else str(folder)


class _Hooks(TrainerCallback):
    """Decides when to publish and to download. Callbacks alone cannot act before a save or load."""

    def __init__(
        self,
        trainer: Trainer,
        run: str,
        fs: Client,
        ranks: Callable[[], Ranks],
        *,
        discard_later: bool,
    ) -> None:
        top, is_first = Path(trainer.args.output_dir), trainer.args.local_process_index == 0
        self.scratch = Scratch(top, run, fs, ranks, is_local_first=is_first)
        self._trainer = trainer
        self._run = run
        self._fs = fs
        self._ranks = ranks
        self._discard_later = discard_later
        self._originals: dict[str, Method] = {}
        self._sigterm: Any = None
        """The Trainer's object that notices the signal."""
        self._start = self._published = 0
        self._has_begun = False
        self._best: int | None = None
        self._epoch_random: dict[str, Any] = {}
        """The random state at the start of the epoch. Samplers draw their order from it."""
        self._epoch_file = f"nokv_epoch_{trainer.args.process_index}.pth"
        self._is_written = False
        """Whether a checkpoint waits to be published."""
        self._is_between_steps = self._is_epoch_over = self._is_save_due = self._is_stopped = False

    def install(self) -> None:
        """Wrap methods of the Trainer, and take over its save at SIGTERM."""
        trainer = self._trainer
        if earlier := trainer.pop_callback(_Hooks):
            vars(trainer).update(earlier._originals)
        trainer.add_callback(self)
        wrappers: dict[str, Method] = {
            "_inner_training_loop": self._train,
            "_run_epoch": self._run_epoch,
            "_maybe_log_save_evaluate": self._between_steps,
            "_save_checkpoint": self._save,
            "_load_from_checkpoint": self._load,
            "_load_best_model": self._load_best,
        }
        for name, wrapper in wrappers.items():
            if hasattr(trainer, name):
                self._originals[name] = getattr(trainer, name)
                setattr(trainer, name, partial(wrapper, self._originals[name]))
        if missing := ", ".join(name for name in wrappers if name not in self._originals):
            warnings.warn(
                f"transformers {transformers.__version__} lacks {missing}, so a resumed job may "
                "have other random numbers, samples or steps; install a version that the "
                "reference of nokv.torch lists as exact",
                stacklevel=3,
            )
        for callback in trainer.callback_handler.callbacks:
            if manager := getattr(callback, "jit_manager", None):
                # It would save in the middle of a step, and at another step on each rank.
                self._sigterm = manager
                for event in "step_begin", "pre_optimizer_step", "step_end", "epoch_end":
                    setattr(callback, f"on_{event}", _skip)

    def restore_datasets(self, folder: Path | None) -> None:
        """Give the datasets the snapshots of a local checkpoint."""
        records = record_in(folder).get("datasets", []) if folder else []
        self._ranks().on_each(lambda: restore_datasets(records))

    def _train(self, train: Method, *args: Any, **how: Any) -> Any:
        """Check the step at which the training really begins: the program may choose another."""
        if how.get("trial") is not None:
            message = "a run cannot store the trials of a hyperparameter search"
            raise NotSupported(message, hint="attach a Trainer to its own run for each trial")
        folder = Path(given) if (given := how.get("resume_from_checkpoint")) else None
        saved = json.loads((folder / "trainer_state.json").read_bytes()) if folder else {}
        self._start = self._published = saved.get("global_step", 0)
        self._is_stopped = self._is_save_due = self._is_written = False
        steps = self._ranks().on_first(lambda: self._fs.checkpoints.steps(self._run))
        # A second `train`, or a retry with a smaller batch, may replace its own latest step.
        if steps and self._start < steps[-1] and not (self._discard_later or self._has_begun):
            message = "cannot train from step {}, because {} has step {}"
            hint = "resume from that step, use another run, or pass discard_later=True to attach"
            raise InvalidArgument(message, self._start, self._run, steps[-1], hint=hint)
        self._has_begun = True
        best = step_of(saved.get("best_model_checkpoint"))
        self._best = best if best in steps else None
        if self._best is not None and self.scratch.folder(self._best) != folder:
            self.scratch.download(self._best)
        try:
            self.restore_datasets(folder)
            # The Trainer removes folders that these functions list, also at its end.
            with (
                self._only_published(trainer_module, "sort_checkpoints"),
                self._only_published(self._trainer, "_sorted_checkpoints"),
            ):
                return train(*args, **how)
        finally:
            restore_datasets([])

    def _only_published(self, owner: object, name: str) -> AbstractContextManager[None]:
        original: Any = getattr(owner, name, None)

        def folders(*args: Any, **how: Any) -> list[str]:
            return [one for one in original(*args, **how) if self.scratch.is_published(Path(one))]

        return _setting(owner, name, folders)

    def on_train_begin(self, _: object, state: TrainerState, *__: object, **___: object) -> None:
        """Point at the best checkpoint in this job's folder, which may differ from the last's."""
        self._point_at_best(state)

    def _point_at_best(self, state: TrainerState) -> None:
        if self._best is not None:
            state.best_model_checkpoint = str(self.scratch.folder(self._best))

    def _run_epoch(self, run_epoch: Method, **how: Any) -> None:
        trainer = self._trainer
        if trainer.state.global_step >= trainer.state.max_steps:  # it would make one more step
            trainer.control.should_training_stop = True
            return
        # With several ranks, the loader that skips batches does not pass the epoch to its sampler.
        getattr(how["train_dataloader"], "set_epoch", _skip)(how["epoch"])
        if (folder := how["resume_from_checkpoint"]) and how["epoch"] == how["epochs_trained"]:
            if not how["steps_trained_in_current_epoch"]:
                trainer._load_rng_state(folder)
            elif exists(file := Path(folder, self._epoch_file)):
                set_random_state(serialization.load(file, weights_only=True))
        self._epoch_random = random_state()
        run_epoch(**how)

    def on_epoch_begin(self, *_: object, **__: object) -> None:
        """Note that steps follow."""
        self._is_epoch_over = False

    def on_epoch_end(self, *_: object, **__: object) -> None:
        """Note that only the epoch's evaluation and save remain."""
        self._is_epoch_over = True

    def _between_steps(self, evaluate_and_save: Method, *args: Any, **how: Any) -> None:
        """Save only where a resumed job goes on. This follows each step, and each epoch."""
        if self._is_stopped:  # an uninterrupted job would not end its epoch here
            return
        trainer, state, control = self._trainer, self._trainer.state, self._trainer.control
        is_last = state.epoch % 1 == 0 or control.should_training_stop
        is_epoch_ending = is_last and not self._is_epoch_over
        if is_epoch_ending and trainer.args.eval_strategy == "epoch":
            # A job that resumed from this save would skip the evaluation.
            self._is_save_due, control.should_save = control.should_save, False
        elif self._is_save_due:
            self._is_save_due, control.should_save = False, True
        with _setting(self, "_is_between_steps", value=True):
            evaluate_and_save(*args, **how)
            self._publish()
            if not is_epoch_ending and self._is_any_rank_terminated():
                self._sigterm.is_checkpoint_requested, self._is_stopped = False, True
                if self._published != state.global_step:
                    trainer._save_checkpoint(trainer.model_wrapped, None)
                    trainer.callback_handler.on_save(trainer.args, state, trainer.control)
                trainer.control.should_training_stop = True

    def _is_any_rank_terminated(self) -> bool:
        if self._sigterm is None:
            return False
        own, accelerator = int(self._sigterm.is_checkpoint_requested), self._trainer.accelerator
        return bool(accelerator.reduce(torch.tensor(own, device=accelerator.device), "sum"))

    def _note_best(self, state: TrainerState) -> None:
        if state.best_global_step == state.global_step and not self._is_stopped:
            self._best = state.global_step
        self._point_at_best(state)

    def _save(self, save: Method, *args: Any, **how: Any) -> None:
        options, state = self._trainer.args, self._trainer.state
        self._note_best(state)
        self.scratch.empty(state.global_step)
        # Machines that share a folder must not write the same files.
        on_each_node = options.save_on_each_node and self.scratch.count >= sum(
            self._ranks().on_all(lambda: options.should_save)
        )
        with (
            _setting(options, "save_on_each_node", on_each_node),
            # The Trainer takes any folder for its own: as the best, or as newer than this one.
            _setting(state, "best_global_step", self._best),
            _setting(trainer_module, "rotate_checkpoints", _skip),
            _setting(self._trainer, "_rotate_checkpoints", _skip),
        ):
            save(*args, **how)
            folder = self.scratch.folder(state.global_step)
            save_others(self._trainer, folder)
        if self._epoch_random and any(folder.glob("rng_state*")):
            serialization.save(self._epoch_random, folder / self._epoch_file)
        self._is_written = True
        if not self._is_between_steps:  # the program has called it, so no event follows
            self._publish()

    def on_save(self, _: object, state: TrainerState, *__: object, **___: object) -> None:
        """Publish the step, also if the Trainer has saved it without the wrapped method."""
        if self._published != state.global_step:
            self._note_best(state)
            self._is_written = True
        self._publish()

    def _publish(self) -> None:
        """Publish the checkpoint that the ranks have written."""
        if not self._is_written:
            return
        self._is_written = False
        args, step = self._trainer.args, self._trainer.state.global_step
        keep = max(args.save_total_limit or 0, 0) or None
        self._ranks().on_first(lambda: _check_loadable(self.scratch.folder(step)))
        discard_later = self._discard_later and self._published == self._start
        commit = partial(self._commit, keep=keep, discard_later=discard_later)
        self.scratch.publish(step, commit, discard_later=discard_later)
        self._published = step
        if keep:
            self.scratch.prune(keep, {step, self._best or step})

    def _commit(self, draft: Draft, *, keep: int | None, discard_later: bool) -> None:
        fs, state = self._fs, self._trainer.state
        for step in fs.checkpoints.steps(self._run) if self._published == self._start else ():
            if discard_later and self._start < step < state.global_step:
                fs.remove_tree(step_path(self._run, step))
            elif self._best is not None and self._best < step <= self._start:
                named = fs.checkpoints.fields(self._run, step).get(BEST)
                if named != self._best:  # NoKV 0.3.0 also named steps that were not saved
                    fs.set_fields(step_path(self._run, step), **{BEST: self._best})
        fields = {BEST: self._best}
        for entry in state.log_history:
            if entry.get("step") == state.global_step:
                fields |= entry
        commit = partial(fs.checkpoints.commit, keep_best=BEST, maximize=True)
        commit(draft, fields=fields, keep=keep, discard_later=discard_later)

    def _load_best(self, load: Method) -> None:
        if self._best is not None and self._best > self._start and self.scratch.count > 1:
            self.scratch.download(self._best)  # each machine has only the files that it wrote
        self._load(lambda _: load(), self._trainer.state.best_model_checkpoint)

    def _load(self, load: Method, folder: str, *args: Any, **how: Any) -> None:
        """Also load the weights that the save has renamed. The Trainer only warns about them."""
        model, warn = self._trainer.model, self._trainer._issue_warnings_after_load

        def complete(result: Any) -> None:
            missing = result.missing_keys
            if missing and result.unexpected_keys and isinstance(model, PreTrainedModel):
                _load_renamed(model, folder, missing)
            else:
                warn(result)

        with _setting(self._trainer, "_issue_warnings_after_load", complete):
            load(folder, *args, **how)
        load_others(self._trainer, Path(folder))


def _load_renamed(model: PreTrainedModel, folder: str, names: list[str]) -> None:
    """Load weights through `from_pretrained`, which converts the layout of a model's files."""
    own = model.state_dict()
    dtype = reduce(torch.promote_types, (own[name].dtype for name in names), model.dtype)
    with torch.random.fork_rng(devices=[]):
        loaded = type(model).from_pretrained(folder, config=model.config, torch_dtype=dtype)
    saved = loaded.state_dict()
    model.load_state_dict({name: saved[name] for name in names}, strict=False)


def _check_loadable(folder: Path) -> None:
    """Refuse values that the Trainer saves, but does not load because it uses `weights_only`."""
    for file in filter(Path.is_file, [folder / "optimizer.pt", folder / "scheduler.pt"]):
        if names := serialization.get_unsafe_globals_in_checkpoint(file):
            message = "the Trainer could not resume from its {}, which contains {}"
            hint = "use numbers of Python, or allow these with torch.serialization.add_safe_globals"
            raise NotSupported(message, file.name, ", ".join(sorted(names)), hint=hint)


@contextmanager
def _setting(owner: object, name: str, value: object) -> Iterator[None]:
    """Replace an attribute for a while, if this version of transformers has it."""
    if not hasattr(owner, name):
        yield
        return
    before = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)


def _skip(*_: object, **__: object) -> None:
    pass
