"""`find` reads the files that real libraries write."""

from __future__ import annotations

import io
import math
from collections.abc import Iterator
from pathlib import Path

import lightning
import mlflow
import pyarrow as pa
import pytest
import tensorboard.summary
import torch
import transformers
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from pyarrow import parquet
from tests.unit.agent.index.test_fields import fields, read
from tests.unit.agent.index.test_runs import ranked
from torch.utils.tensorboard import SummaryWriter
from torch.utils.tensorboard.summary import hparams

import nokv
from nokv.agent import Verbs
from nokv.client.sync import Client

pytestmark = pytest.mark.cluster


def test_parquet_has_its_outermost_columns_and_no_descriptions_by_libraries() -> None:
    nested = {"loss": [0.5] * 9, "val.loss": [{"a": {"b": 1}}] * 9, "tags": [["x", "y"]] * 9}
    table = pa.table(nested, metadata={"run": "7", "pandas": '{"columns": []}'})
    file = io.BytesIO()
    parquet.write_table(table, file, row_group_size=3, write_statistics=False)
    assert fields("parquet", file.getvalue()) == {
        "run": "7",
        "rows": 9,
        "columns": "loss,val.loss,tags",
        "row_groups": 3,
    }


@pytest.fixture
def fs(top: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    del top
    for name in ("XDG_CACHE_HOME", "XDG_CONFIG_HOME"):
        monkeypatch.setenv(name, str(tmp_path / name))
    with nokv.connect_sync() as client:
        yield client


def test_only_the_scalars_among_events_are_fields(tmp_path: Path) -> None:
    with SummaryWriter(tmp_path) as writer:
        writer.add_scalar("val/λ", 0.3, -1)
        writer.add_scalar("zero", 0, 0)
        writer.add_image("image", torch.rand(3, 64, 64))
        writer.add_histogram("weights", torch.rand(99))
        writer.add_text("text", "0.5")
        writer.add_tensor("tensor", torch.rand(3))
        writer.add_pr_curve("curve", torch.ones(9), torch.rand(9))
        for summary in hparams({"lr": 0.1}, {"zero": 0}):
            writer.file_writer.add_summary(summary)
        writer.add_scalar("new", 0.1, 1, new_style=True)
        writer.add_scalar("double", 1 / 3, 2**40, new_style=True, double_precision=True)
    (file,) = tmp_path.iterdir()
    found = fields("tensorboard", file.read_bytes())
    lowest = {name[:-4]: value for name, value in found.items() if name.endswith(".min")}
    assert lowest == {"step": -1, "val/λ": 0.3, "zero": 0, "new": 0.1, "double": 1 / 3}
    assert found["step.last"] == 2**40


def test_events_that_are_cut_at_any_byte(tmp_path: Path) -> None:
    writer = tensorboard.summary.Writer(str(tmp_path))
    (file,) = tmp_path.iterdir()
    ends = {0: None, file.stat().st_size: None}
    for step, loss in enumerate((0.7, 0.0, 0.4)):
        writer.add_scalar("loss", loss, step)
        writer.flush()
        ends[file.stat().st_size] = loss
    writer.close()
    for size in range(max(ends) + 1):
        found = read("tensorboard", file.read_bytes()[:size])
        assert found.fields.get("loss.last") == ends[max(end for end in ends if end <= size)]
        assert bool(found.error) == (size not in ends)


def test_events_that_grow(fs: Client, top: str) -> None:
    with SummaryWriter(f"nokv://{top}/run") as writer:
        for step in range(3):
            writer.add_text("long", "x" * 70_000)
            writer.add_scalar("loss", 9 - step, step)
            writer.flush()
            assert ranked(fs, "loss.max, loss.last", top) == [["run", 9, 9 - step]]


def test_mlflow(fs: Client, top: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    client = mlflow.MlflowClient((tmp_path / "mlruns").as_uri())
    worse, best = (client.create_run("0", run_name=name).info.run_id for name in ("worse", "best"))
    client.log_metric(worse, "val/loss", 0.5, dataset_name="data", dataset_digest="7a")
    client.log_metric(worse, "val/loss", math.nan, step=1)
    model = client.create_logged_model("0").model_id
    for step, loss in (0, 0.9), (2, 0.4), (1, 1e-5):
        client.log_metric(best, "val/loss", loss, step=step, model_id=model)
    fs.publish_tree(tmp_path / "mlruns/0", top)
    assert ranked(fs, "val/loss.min, val/loss.last, run_name", top) == [
        [best, 1e-5, client.get_run(best).data.metrics["val/loss"], "best"],
        [worse, 0.5, None, "worse"],
        ["models", None, None, None],
    ]
    client.log_metric(worse, "val/loss", 1.5e-7, step=2)
    file = f"{worse}/metrics/val/loss"
    data = (tmp_path / "mlruns/0" / file).read_bytes()
    fs.write_bytes(f"{top}/{file}", data[:-5])
    assert file in Verbs(fs).find(top, rows="directories", sort="val/loss.min").note
    fs.append(f"{top}/{file}", data[-5:])
    assert ranked(fs, "val/loss.min", top)[0] == [worse, 1.5e-7]


class Scripted(lightning.LightningModule):
    """Logs the given loss in each epoch."""

    def __init__(self, losses: list[float]) -> None:
        super().__init__()
        self.layer, self.losses = torch.nn.Linear(1, 1), losses

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        self.log("loss", self.losses[self.current_epoch], on_step=False, on_epoch=True)
        return self.layer(batch).sum()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), 0.1)


@pytest.mark.allow_logs("lightning")
@pytest.mark.parametrize("logger", [CSVLogger, TensorBoardLogger])
def test_a_resumed_run_of_lightning(fs: Client, top: str, logger: type) -> None:
    def fit(run: str, losses: list[float], resume: str | None = None) -> str:
        trainer = lightning.Trainer(
            accelerator="cpu", logger=logger(f"nokv://{top}/{run}"), max_epochs=len(losses)
        )
        trainer.fit(
            Scripted(losses), torch.utils.data.DataLoader(torch.ones(1, 1)), ckpt_path=resume
        )
        return trainer.checkpoint_callback.best_model_path

    fit("worse", [3.0])
    fit("best", [9.0, 1.0, 2.0], resume=fit("best", [9.0]))
    found = ranked(fs, "loss.min, loss.max, loss.last", top)
    assert found == [["best", 1, 9, 2], ["worse", 3, 3, 3]]


@pytest.mark.allow_logs("transformers", "accelerate")
def test_runs_of_trainer(fs: Client, top: str, tmp_path: Path) -> None:
    torch.manual_seed(0)
    data = [{"input_ids": row, "labels": row} for row in torch.randint(0, 9, (8, 4))]
    config = transformers.GPT2Config(vocab_size=50, n_positions=4, n_embd=8, n_layer=1, n_head=1)
    wanted = []
    for run, steps, rate in ("best", 12, 1e-2), ("worse", 8, 1e-6):
        arguments = transformers.TrainingArguments(
            str(tmp_path / "runs" / run), max_steps=steps, learning_rate=rate, use_cpu=True,
            save_steps=4, save_total_limit=2, eval_strategy="steps", eval_steps=4,
            report_to=["tensorboard"],
        )  # fmt: skip
        model = transformers.GPT2LMHeadModel(config)
        trainer = transformers.Trainer(model, arguments, train_dataset=data, eval_dataset=data)
        trainer.train()
        losses = [row["eval_loss"] for row in trainer.state.log_history if "eval_loss" in row]
        wanted.append([run, min(losses), pytest.approx(min(losses)), steps, 8])
    fs.publish_tree(tmp_path / "runs", top)
    names = "log_history.eval_loss.min, eval/loss.min, log_history.step.last, n_embd"
    assert ranked(fs, names, top) == wanted
    assert ranked(fs, "log_history.eval_loss.last", f"{top}/best")[0][0] == "checkpoint-12"
