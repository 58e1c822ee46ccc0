"""Makes a strategy store its checkpoints atomically, or refuse them."""

from __future__ import annotations

import os
import pickletools
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import torch
from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.pytorch import Trainer, strategies
from lightning.pytorch.plugins.io import AsyncCheckpointIO, TorchCheckpointIO, async_plugin
from lightning.pytorch.utilities import rank_zero_warn

from nokv.errors import InvalidArgument, NotSupported
from nokv.torch.lightning import shards
from nokv.torch.lightning.internals import fit_arguments, ranks_in, wrap
from nokv.torch.lightning.loadable import check_loadable
from nokv.torch.names import SCHEME

_USE_A_MOUNT: Final = "run nokv mount on each machine, and give a directory of that mount"
_NEED_FILES: Final = strategies.FSDPStrategy, strategies.DeepSpeedStrategy


class CheckpointIO(TorchCheckpointIO):
    """Replaces a checkpoint atomically, and raises if that fails.

    Lightning's own discards each PermissionError, and copies the file in place onto a mount.
    """

    def save_checkpoint(
        self,
        checkpoint: dict[str, Any],
        path: str | os.PathLike[str],
        storage_options: object = None,
    ) -> None:
        """Write one checkpoint."""
        text = os.fspath(path)
        _refuse_mangled(text)
        if storage_options is None and text.startswith(SCHEME):
            fs = get_filesystem(text)
            fs.makedirs(text.rpartition("/")[0], exist_ok=True)
            with fs.open(text, "wb") as file:
                torch.save(checkpoint, file)
        elif storage_options is None and "://" not in text:
            _save_locally(checkpoint, Path(text).expanduser())
        else:
            super().save_checkpoint(checkpoint, path, storage_options)


def _save_locally(checkpoint: dict[str, Any], path: Path) -> None:
    # The name is fixed, so that the resumed job overwrites what a killed one has left.
    partial = path.with_name(f".{path.name}.partial")
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        with partial.open("wb") as file:
            torch.save(checkpoint, file)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)


def _refuse_mangled(path: str) -> None:
    if "://" not in path and "nokv:" in Path(path).parts:
        hint = f"give the URL as a str instead of a Path, or {_USE_A_MOUNT}"
        raise InvalidArgument("a URL was turned into the local path {}", path, hint=hint)


def check_path(strategy: strategies.Strategy, path: object) -> None:
    """Refuse a URL that the strategy would take for a local path."""
    _refuse_mangled(str(path))
    if isinstance(strategy, _NEED_FILES) and in_nokv(path):
        message = "{} cannot use the URL {}"
        raise NotSupported(message, type(strategy).__name__, str(path), hint=_USE_A_MOUNT)


def in_nokv(path: object) -> bool:
    """Return whether fsspec takes this for a URL of NoKV."""
    return str(path).startswith(SCHEME)


def peek(path: str, key: str) -> str | None:
    """Return the string that follows a key in a checkpoint's pickle. This reads no tensors.

    The result is None if the key is missing, and empty if the format is not that of torch.
    """
    fs = get_filesystem(path)
    name = f"{path}/{shards.META}" if fs.isdir(path) else path
    try:
        with fs.open(name, "rb") as file, zipfile.ZipFile(file) as archive:
            data = archive.read(archive.namelist()[0].partition("/")[0] + "/data.pkl")
    except FileNotFoundError, LookupError, zipfile.BadZipFile:
        return ""
    strings = (one for _, one, _ in pickletools.genops(data) if isinstance(one, str))
    return next(strings, "") if key in strings else None


def install(trainer: Trainer) -> None:
    """Take over the checkpoints of the trainer's strategy. A plugin of the user remains."""
    owner = strategy = trainer.strategy
    while hasattr(owner.checkpoint_io, "checkpoint_io"):
        owner = owner.checkpoint_io
    if type(owner.checkpoint_io) is TorchCheckpointIO:
        owner._checkpoint_io = CheckpointIO()
    wrap(strategy, "save_checkpoint", _save, trainer, shards.Saver())
    wrap(strategy, "load_checkpoint", _load, trainer)
    if isinstance(plugin := strategy.checkpoint_io, AsyncCheckpointIO):
        if not hasattr(async_plugin, "_clone_tensor"):
            text = "this AsyncCheckpointIO does not copy the tensors, so a checkpoint may mix steps"
            rank_zero_warn(f"{text}; remove the plugin, or upgrade Lightning")
        wrap(plugin, "remove_checkpoint", _remove_after_saves, plugin)
        wrap(strategy, "teardown", _finish_saves, plugin)


def _save(
    original: Callable[..., None],
    trainer: Trainer,
    saver: shards.Saver,
    checkpoint: dict[str, Any],
    filepath: str,
    storage_options: object = None,
) -> None:
    strategy, plugin = trainer.strategy, trainer.strategy.checkpoint_io
    check_path(strategy, filepath)
    is_one_file = not (shards.is_sharded(strategy) or isinstance(strategy, _NEED_FILES))
    # A plugin of the user may load in another way.
    if is_one_file and type(getattr(plugin, "checkpoint_io", plugin)) is CheckpointIO:
        saved = checkpoint if trainer.is_global_zero else {}
        ranks_in(trainer).on_each(lambda: check_loadable(saved))

    def save() -> None:
        if shards.is_parallel(strategy) and in_nokv(filepath) and storage_options is None:
            saver.save(strategy, checkpoint, strategy.broadcast(filepath))
        else:
            original(checkpoint, filepath, storage_options=storage_options)
        if isinstance(plugin, AsyncCheckpointIO) and trainer.state.stopped:
            plugin.teardown()  # nothing else would wait for this save
        is_stored = trainer.is_global_zero and isinstance(plugin, CheckpointIO)
        if is_stored and in_nokv(filepath) and not get_filesystem(filepath).exists(filepath):
            message = "{} has not stored {}"
            raise NotSupported(message, type(strategy).__name__, filepath, hint=_USE_A_MOUNT)

    ranks_in(trainer).on_each(save)


def _load(
    original: Callable[..., object], trainer: Trainer, checkpoint_path: str, **options: object
) -> object:
    strategy = trainer.strategy
    if shards.is_parallel(strategy) and fit_arguments().get("weights_only") is False:
        options["weights_only"] = False  # Lightning drops it for this strategy
    if in_nokv(checkpoint_path):
        check_path(strategy, checkpoint_path)
        if shards.is_parallel(strategy):
            return shards.load(trainer, strategy.broadcast(checkpoint_path), options)
    return original(checkpoint_path, **options)


def _remove_after_saves(
    original: Callable[[str], None], plugin: AsyncCheckpointIO, path: str
) -> None:
    """Keep a checkpoint until its successor is stored."""

    def remove() -> None:
        try:
            if plugin._error is None:
                original(path)
        except Exception as error:  # noqa: BLE001 - the plugin raises it
            plugin._error = error

    if plugin._executor is None:
        original(path)
    else:
        plugin._executor.submit(remove)


def _finish_saves(original: Callable[[], None], plugin: AsyncCheckpointIO) -> None:
    original()
    plugin.teardown()  # ModelParallelStrategy omits this
