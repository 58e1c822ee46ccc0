"""Lightning stores its checkpoints atomically, or is refused. Exact resumes are among the jobs."""

import itertools
from functools import partialmethod
from inspect import signature
from pathlib import Path

import fsspec
import lightning
import pytest
import torch
from lightning.pytorch import callbacks, strategies
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from tests.jobs.training.oracle import exact
from tests.libraries.lightning_ranks import machines, needs_recent
from tests.libraries.ranks import KILLED, die, on_ranks
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict
from torch.distributed.fsdp import fully_shard
from torchdata.stateful_dataloader import StatefulDataLoader

import nokv
from nokv.errors import InvalidArgument, NotSupported, PermissionDenied
from nokv.torch.lightning import ModelCheckpoint, internals

pytestmark = pytest.mark.cluster


@pytest.fixture
def url(top, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield f"nokv://{top}"
    assert not list(tmp_path.glob("nokv:*"))


def names(path):
    with nokv.connect_sync() as fs:
        return sorted(fs.listdir(path))


def alone(work):
    return on_ranks(1, lambda _: work())[0]


def die_in_save(nth):
    """Kill this process when it writes its nth checkpoint file or `meta.pt`."""
    calls, save = itertools.count(1), torch.save

    def saving(value, *args, **how):
        if isinstance(value, dict) and "loops" in value and next(calls) == nth:
            die()
        save(value, *args, **how)

    torch.save = saving


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.unused, self.layer, self.late = (torch.nn.Linear(4, 4) for _ in range(3))
        self.late.requires_grad_(False)
        self.steps, self.is_sharded = 0, False

    def configure_model(self):
        if self.device_mesh is not None and not self.is_sharded:
            self.is_sharded = True
            for one in self.children():
                fully_shard(one, mesh=self.device_mesh["data_parallel"])

    def on_train_start(self):
        self.late.requires_grad_(True)

    def training_step(self, batch):
        self.steps += 1
        return self.late(self.layer(batch)).square().mean()

    def validation_step(self, batch):
        self.log("sum", self.layer(batch).sum())

    test_step = validation_step

    def configure_optimizers(self):
        return torch.optim.Adam(list(self.parameters())[::-1], 0.1)


def loader(count=2):
    return StatefulDataLoader(torch.ones(count, 4), 2)


def fit(hooks, epochs=3, *, path="last", sharded=None, plugins=(), rows=2, **how):
    torch.manual_seed(0)
    if sharded is not None:
        how["strategy"] = strategies.ModelParallelStrategy(save_distributed_checkpoint=sharded)
    trainer = lightning.Trainer(callbacks=hooks, max_epochs=epochs, **machines(*plugins), **how)
    trainer.fit(Model(), loader(rows), ckpt_path=path)
    return trainer


def outcome(trainer):
    """Return the steps of this start, and the whole state."""
    model, whole = trainer.lightning_module, StateDictOptions(full_state_dict=True)
    return model.steps, exact(get_state_dict(model, trainer.optimizers, options=whole))


def steps(hooks, *args, **how):
    return alone(lambda: fit(hooks(), *args, **how).lightning_module.steps)


@pytest.mark.parametrize(
    ("where", "dies", "sharded"),
    [
        ("url", 1, None),
        ("url", 4, None),
        ("root", 5, None),
        ("folder", 4, None),
        ("root", 4, True),
        ("url", 4, False),
    ],
)
def test_a_kill_within_a_save(url, where, dies, sharded):
    def job(directory, dies=0):
        die_in_save(dies)
        return outcome(fit(ModelCheckpoint(directory), sharded=sharded, default_root_dir=url))

    directory = {"url": url, "root": None, "folder": "run"}[where]
    _, whole = alone(lambda: job("whole"))
    assert alone(lambda: job(directory, dies)) == KILLED
    assert alone(lambda: job(directory)) == (3 - (dies - 1) // 2, whole)


@pytest.mark.parametrize("how", [{"monitor": "step"}, {"save_last": "link"}], ids=str)
def test_last_advances(url, how):
    assert [steps(lambda: ModelCheckpoint(url, **how), epochs) for epochs in (2, 3)] == [2, 1]


@pytest.mark.parametrize("sharded", [True, False])
def test_other_ranks_and_the_other_format_load_it(url, sharded):
    def job(epochs, sharded):
        return outcome(fit(ModelCheckpoint(url), epochs, sharded=sharded))

    (_, saved), _ = on_ranks(2, lambda _: job(2, sharded))
    assert alone(lambda: job(2, not sharded)) == (0, saved)
    assert [alone(lambda: job(4, not sharded)[0]) for _ in range(2)] == [2, 0]


@pytest.mark.parametrize("sharded", [True, False])
def test_an_optimizer_without_state(url, monkeypatch, sharded):
    monkeypatch.setattr(torch.optim, "Adam", torch.optim.SGD)
    assert [steps(lambda: ModelCheckpoint(url), one, sharded=sharded) for one in (2, 3)] == [2, 1]


def test_the_newest_of_two_sharded_checkpoints_is_last(url):
    def pair():
        return [ModelCheckpoint(url, save_top_k=0, every_n_epochs=one) for one in (1, 2)]

    assert [steps(pair, epochs, sharded=True) for epochs in (3, 4)] == [3, 1]


@needs_recent
def test_more_ranks_resume_late_in_an_epoch(url):
    def job(last):
        hook = ModelCheckpoint(url, every_n_train_steps=1)
        return fit(hook, sharded=True, rows=8, max_steps=last).lightning_module.steps

    assert alone(lambda: job(3)) == 3
    assert on_ranks(2, lambda _: job(5)) == [2, 2]


@pytest.mark.parametrize("sharded", [True, False])
def test_evaluation_loads_each_kind_of_path(url, top, sharded):
    def job():
        trainer = fit(
            ModelCheckpoint(url, "{step}", "step", save_top_k=2, mode="max"), sharded=sharded
        )
        trainer.save_checkpoint(f"{url}/weights", weights_only=True)
        old = f"{url}/step=2.ckpt"
        paths = ["best", old, "last", old, f"{url}/weights", old]
        runs = zip([trainer.validate] * 2 + [trainer.test] * 4, paths, strict=True)
        return [run(None, loader(), path) for run, path in runs]

    found = alone(job)
    assert found == found[:2] * 3
    assert found[0] != found[1]
    assert names(top) == ["last.ckpt", "step=2.ckpt", "step=3.ckpt", "weights"]


@pytest.mark.parametrize("sharded", [None, True, False])
def test_plain_lightning_reads_and_writes_the_same_format(url, monkeypatch, sharded):
    def job():
        fs = fsspec.filesystem("nokv")
        fit(callbacks.ModelCheckpoint("plain", save_last=True), 1, sharded=sharded)
        fs.put("plain", url, recursive=True)
        ours = fit(ModelCheckpoint(url), 2, sharded=sharded)
        fs.get(ours.checkpoint_callback.last_model_path, "copy.ckpt", recursive=True)
        theirs = fit([], path="copy.ckpt", sharded=sharded)
        return ours.lightning_module.steps, theirs.lightning_module.steps

    monkeypatch.setenv("TORCH_FORCE_WEIGHTS_ONLY_LOAD", "0" if sharded else "1")
    monkeypatch.setattr(
        Model, "configure_optimizers", lambda self: torch.optim.Adam(self.layer.parameters())
    )
    assert alone(job) == (1, 1)


@pytest.mark.parametrize(
    ("order", "last", "sharded"),
    [(1, None, None), (-1, None, None), (1, True, None), (1, True, True)],
)
def test_a_pair_of_callbacks(url, top, order, last, sharded):
    def pair():
        how = {"mode": "max", "save_weights_only": True, "save_last": last}
        return [ModelCheckpoint(url), ModelCheckpoint(url, "best-{step}", "step", **how)][::order]

    assert [steps(pair, epochs, sharded=sharded) for epochs in (2, 3)] == [2, 1]
    assert [one for one in names(top) if "best" in one] == ["best-step=3.ckpt"]


def test_a_new_run_keeps_the_checkpoints_of_its_source(url, top):
    steps(lambda: ModelCheckpoint(f"{url}/ab"), 1)
    assert steps(lambda: ModelCheckpoint(f"{url}/a"), path=f"{url}/ab/last.ckpt") == 2
    assert names(f"{top}/ab") == ["epoch=0-step=1.ckpt", "last.ckpt"]


@needs_recent
def test_an_error_within_a_step_does_not_replace_last(url, top):
    fails = callbacks.LambdaCallback(on_after_backward=lambda one, _: 1 / (3 - one.global_step))
    how = {"save_on_exception": True, "every_n_train_steps": 2}
    error = steps(lambda: [ModelCheckpoint(url, **how), fails], 1, rows=10)
    assert isinstance(error, ZeroDivisionError)
    assert "epoch=0-step=3.ckpt" in names(top)
    assert steps(lambda: ModelCheckpoint(url, **how), 1, rows=10) == 3


@needs_recent
def test_background_saves_are_pruned_and_awaited(url, top):
    def job():
        fit(ModelCheckpoint(url), plugins=[AsyncCheckpointIO()]).save_checkpoint(f"{url}/final")
        die()

    assert alone(job) == KILLED
    assert names(top) == ["epoch=2-step=3.ckpt", "final", "last.ckpt"]


@pytest.mark.parametrize(
    ("count", "sharded", "background"),
    [(2, None, False), (2, True, False), (1, None, True), (1, False, True)],
)
def test_a_refused_save_raises(nokv_cluster, url, monkeypatch, count, sharded, background):
    def job(_):
        plugins = [AsyncCheckpointIO()] * background
        fit(ModelCheckpoint(url, save_top_k=0), 1, sharded=sharded, plugins=plugins)

    with nokv.connect_sync(token=nokv_cluster.folder.token) as fs:
        fs.workspaces.create(path := url.removeprefix("nokv://"))
        monkeypatch.setenv("NOKV_TOKEN", fs.tokens.create(path[1:], write=path, user=1000).secret)
    assert list(map(type, on_ranks(count, job))) == [PermissionDenied] * count


@pytest.mark.parametrize("kind", [strategies.FSDPStrategy, strategies.DeepSpeedStrategy])
def test_strategies_that_need_a_mount_are_refused(url, kind):
    def job():
        trainer = lightning.Trainer(default_root_dir=url, **machines())
        trainer._accelerator_connector.strategy = object.__new__(kind)  # they need a GPU
        ModelCheckpoint().setup(trainer, Model(), "fit")

    assert isinstance(alone(job), NotSupported)


def test_other_jobs_that_could_not_resume_are_refused(url):
    class Elsewhere(strategies.SingleDeviceStrategy):
        def save_checkpoint(self, *_, **__):
            pass

    assert isinstance(steps(lambda: ModelCheckpoint(url), strategy=Elsewhere()), NotSupported)
    assert isinstance(steps(lambda: ModelCheckpoint(Path(url)), 0), InvalidArgument)
    how = {"save_weights_only": True, "save_last": True}
    assert isinstance(steps(lambda: ModelCheckpoint(url, **how), 0), InvalidArgument)


@pytest.mark.parametrize("path", ["last", None])
def test_a_missing_private_name_is_refused(url, monkeypatch, path):
    monkeypatch.delattr(callbacks.ModelCheckpoint, "_ModelCheckpoint__resolve_ckpt_dir")
    assert isinstance(steps(lambda: ModelCheckpoint(url), path=path), NotSupported)


def test_a_name_for_the_exact_resume_may_be_missing(url, monkeypatch):
    def job(epochs):
        with pytest.warns(UserWarning, match="lacks .*other random numbers"):
            return fit(ModelCheckpoint(url), epochs).lightning_module.steps

    monkeypatch.setitem(internals._TO_RESUME, lambda trainer: trainer, "unknown")
    assert (alone(lambda: job(2)), alone(lambda: job(3))) == (2, 1)


def test_lightning_may_keep_the_scheme_of_last(url, monkeypatch):
    steps(lambda: ModelCheckpoint(url), 2)
    found = {f"{url}/last.ckpt"}
    monkeypatch.setattr(callbacks.ModelCheckpoint, "_find_last_checkpoints", lambda *_: found)
    assert steps(lambda: ModelCheckpoint(url)) == 1


@pytest.mark.parametrize(("count", "sharded"), [(1, None), (2, False)])
def test_a_file_that_fit_could_not_load_is_refused(url, monkeypatch, count, sharded):
    def job(epochs, directory=url, **how):
        return fit(
            ModelCheckpoint(directory), epochs, sharded=sharded, **how
        ).lightning_module.steps

    def without_resume():
        with pytest.warns(UserWarning, match="PosixPath.*weights_only=False"):
            return job(1, "other", path=None)

    monkeypatch.setattr(Model, "on_save_checkpoint", lambda _, saved: saved.update(root=Path()))
    if "weights_only" in signature(original := lightning.Trainer.fit).parameters:
        assert list(map(type, on_ranks(count, lambda _: job(1)))) == [NotSupported] * count
        assert alone(without_resume) == 1
        monkeypatch.setattr(lightning.Trainer, "fit", partialmethod(original, weights_only=False))
    assert (alone(lambda: job(2)), alone(lambda: job(3))) == (2, 1)


@needs_recent
@pytest.mark.parametrize("how", [{"every_n_train_steps": 1}, {"save_on_train_epoch_end": False}])
def test_frozen_layers_and_the_epoch_of_a_reload_are_restored(url, monkeypatch, how):
    def freeze(trainer, model, *_):
        if trainer.global_step == 0:
            model.layer.eval().requires_grad_(False)

    def job(dies):
        hook = callbacks.LambdaCallback(
            on_train_epoch_start=freeze,
            on_fit_start=lambda _, model: model.unused.train(dies is not None),
            on_train_batch_start=lambda one, *_: one.global_step == dies and die(),
        )
        options = {"rows": 4, "val_check_interval": 1, "reload_dataloaders_every_n_epochs": 2}
        trainer = fit([hook, ModelCheckpoint(url, **how)], **options)
        assert trainer.fit_loop._last_train_dl_reload_epoch == 2
        return [(one.training, one.bias.requires_grad) for one in trainer.model.children()]

    monkeypatch.setattr(Model, "val_dataloader", lambda _: loader())
    assert (alone(lambda: job(1)), alone(lambda: job(3))) == (KILLED, KILLED)
    assert alone(lambda: job(None)) == [(False, True), (False, False), (True, True)]
