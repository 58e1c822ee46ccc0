"""The hooks for webdataset and TensorBoard."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator

import pytest
import webdataset
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch.utils.data import DataLoader
from torch.utils.tensorboard import SummaryWriter

import nokv
import nokv.fsspec.tensorboard
import nokv.fsspec.webdataset
from nokv.client.sync import Client

pytestmark = pytest.mark.cluster


@pytest.fixture
def fs(top: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.setattr(nokv.fsspec.tensorboard, "DELAY_S", 200)
    with nokv.connect_sync() as client:
        client.mkdir(top)
        yield client


def losses(top: str) -> list[float]:
    return [event.value for event in EventAccumulator(f"nokv://{top}").Reload().Scalars("loss")]


def import_this_file(_: int) -> None:
    """A worker imports a user's main program, but this file only to find this function."""


@pytest.mark.parametrize("workers", [0, 2])
def test_webdataset_writes_and_reads_shards(top: str, workers: int) -> None:
    with webdataset.ShardWriter(f"nokv://{top}/%d.tar", maxcount=5) as shards:
        for number in range(20):
            shards.write({"__key__": str(number), "cls": number})
    data = webdataset.WebDataset(f"nokv://{top}/{{0..3}}.tar", shardshuffle=False).decode()
    samples = DataLoader(
        data, batch_size=None, num_workers=workers, worker_init_fn=import_this_file
    )
    assert sorted(sample["cls"] for sample in samples) == list(range(20))
    with pytest.raises(FileNotFoundError):
        list(webdataset.WebDataset(f"nokv://{top}/4.tar", shardshuffle=False))


def test_scalars_are_joined_until_a_flush_or_close(fs: Client, top: str) -> None:
    with SummaryWriter(f"nokv://{top}") as writer:
        before = fs.write_bytes(f"{top}/clock", b"").generation
        for step in range(200):
            writer.add_scalar("loss", step, step)
        writer.flush()
        assert fs.write_bytes(f"{top}/clock", b"").generation - before < 50
        assert losses(top) == list(range(200))
        writer.add_scalar("loss", 200, 200)
    assert losses(top) == list(range(201))


def test_a_writer_that_lost_scalars_keeps_failing(fs: Client, top: str) -> None:
    writer = SummaryWriter(f"nokv://{top}")
    (name,) = fs.listdir(top)
    fs.rename(f"{top}/{name}", f"{top}/away")
    fs.mkdir(f"{top}/{name}")
    writer.add_scalar("loss", 1, 1)
    with pytest.raises(IsADirectoryError):
        writer.flush()
    fs.rename(f"{top}/{name}", f"{top}/away", exchange=True)
    with pytest.raises(IsADirectoryError):
        writer.close()


UNCLOSED = """
import sys
sys.modules["torch"] = None
import nokv.fsspec.tensorboard, nokv.fsspec.webdataset
from tensorboard.compat.proto.event_pb2 import Event
from tensorboard.summary.writer.event_file_writer import EventFileWriter
writer = EventFileWriter(sys.argv[1])
for step in range(500):
    writer.add_event(Event(step=step, summary={"value": [{"tag": "loss", "simple_value": step}]}))
writer._async_writer._byte_queue.join()  # TensorBoard itself drops the rest of its queue
"""


def test_a_program_without_torch_ends_without_closing_its_writer(top: str) -> None:
    subprocess.run([sys.executable, "-c", UNCLOSED, f"nokv://{top}"], check=True)
    assert losses(top) == list(range(500))
