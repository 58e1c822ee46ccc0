"""Training runs: events, metrics of MLflow, and files that continue each other.

`tests/libraries/test_find.py` checks the formats against the libraries that write them.
"""

from __future__ import annotations

import json
import math
import random
import struct

import crc32c
import pytest
from tests.unit.agent.index.test_fields import fields, read

from nokv.agent import Verbs
from nokv.agent.index.fields.formats import SERIES_BYTES_MAX, span
from nokv.client.sync import Client
from nokv.errors import InvalidArgument, UnknownField


def record(data: bytes) -> bytes:
    def checked(part: bytes) -> bytes:
        crc = crc32c.crc32c(part)
        return part + struct.pack("<I", ((crc >> 15 | crc << 17) + 0xA282EAD8) % 2**32)

    return checked(struct.pack("<Q", len(data))) + checked(data)


def events(*losses: float) -> bytes:
    start = b"\x2a\x0d\x0a\x0b\x0a\x04loss\x15"
    return b"".join(record(start + struct.pack("<f", loss)) for loss in losses)


def metric(*losses: float) -> bytes:
    return b"".join(b"1717156800000 %r %d\n" % (loss, step) for step, loss in enumerate(losses))


def table(*losses: float) -> bytes:
    return b"loss\n" + b"".join(b"%r\n" % loss for loss in losses)


def history(*losses: float) -> bytes:
    return json.dumps([{"loss": loss} for loss in losses]).encode() + b" " * 70_000


def ranked(fs: Client, sort: str, path: str = "/runs") -> list[list[object]]:
    """Return the name and the values of each directory. The answer must have no note."""
    answer = Verbs(fs).find(path, rows="directories", sort=sort)
    assert not answer.note
    return [[name.rpartition("/")[2], *values] for name, *values in answer.rows]


@pytest.mark.parametrize(("kind", "write"), [("tensorboard", events), ("mlflow:loss", metric)])
def test_a_log_is_resumed_after_its_last_complete_value(kind, write) -> None:
    data = write(0.9, *[0.5] * 4000, 0.3, math.nan)
    first = read(kind, data[:-3])
    assert (first.fields["loss.last"], bool(first.error)) == (0.3, True)
    assert span(kind, len(data), b"", first.state)[1] < 40
    whole = read(kind, data, first.state)
    assert whole == read(kind, data)
    assert [whole.fields[f"loss.{one}"] for one in ("min", "max", "last")] == [0.3, 0.9, None]
    assert not whole.error


def test_damage_keeps_the_events_before_it() -> None:
    rng = random.Random(0)
    for damage in (bytes(40), events(1)[:9], record(b"\x2a\x7f"), record(b"\xff" * 99)):
        assert read("tensorboard", events(0.3) + damage + events(0.3)).error
    for _ in range(500):
        event = bytes(rng.choices(b"\0\1\2\4\x08\x0a\x10\x12\x15\x28\x2a\x42\x4a", k=6))
        assert read("tensorboard", events(0.3) + record(event)).fields["loss.min"] == 0.3
    largest = fields("tensorboard", events(3.4028235e38, -math.inf))
    assert (largest["loss.min"], largest["loss.max"]) == (-math.inf, 3.4028235e38)


def test_other_files_in_a_folder_of_metrics_are_no_error() -> None:
    assert fields("mlflow:plot.png", b"\x89PNG" * 999) == fields("mlflow:a", b"") == {}
    assert span("mlflow:plot.png", 2 * SERIES_BYTES_MAX, b"\x89PNG") is None


def test_a_metric_is_named_by_its_present_path(fs: Client) -> None:
    fs.publish("/runs", {"a/metrics/val/loss": metric(2), "b/new/val/loss": metric(1)})
    assert ranked(fs, "val/loss.min") == [["a", 2], ["b", None]]
    fs.rename("/runs/b/new", "/runs/a/metrics", exchange=True)
    assert ranked(fs, "val/loss.min") == [["a", 1], ["b", None]]
    fs.rename("/runs/b/new", "/runs/b/metrics")
    fs.rename("/runs/a/metrics/val", "/runs/a/metrics/metrics")
    fs.write_bytes("/runs/b/metrics/val/top.5", metric(3))
    found = ranked(fs, "val/loss.min, metrics/loss.min, val/top.5.min")
    assert found == [["b", 2, None, 3], ["a", None, 1, None]]
    fs.rename("/runs/b/metrics", "/runs/b/old")
    with pytest.raises(UnknownField):
        ranked(fs, "val/loss.min")


@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("lightning_logs/version_{}/metrics.csv", table),
        ("checkpoint-{}/trainer_state.json", history),
        ("events.out.tfevents.{}.host.7.0", events),
        ("runs/May31_12-00-{0:02}_host/events.out.tfevents.{0}.host", events),
    ],
)
def test_files_that_continue_each_other_count_as_one(fs: Client, name: str, write) -> None:
    runs = {
        "a": {8: (3, 2)},
        "b": {8: (9, 5), 9: (1, 6), 10: (4,)},
        "c": {8: (3,), 9: (7,), 10: (8, math.nan)},
    }
    files = {f"{r}/{name.format(n)}": write(*runs[r][n]) for r in runs for n in runs[r]}
    fs.publish("/runs", files)
    found = ranked(fs, "loss.min, loss.max, loss.last")
    assert found == [["b", 1, 9, 4], ["a", 2, 3, 2], ["c", 3, 8, None]]
    assert ranked(fs, f"{name.format(8)}:loss.min") == [["a", 2], ["c", 3], ["b", 5]]
    verbs = Verbs(fs)
    assert verbs.aggregate("/runs", "count", where="loss.min > 2", rows="directories").rows == [[1]]
    listed = [row for row in verbs.catalog("/runs", rows="directories").rows if "loss" in row[0]]
    assert listed == [["loss.min/max/last", 3, "1..9"]]
    damaged = f"/runs/a/{name.format(11)}"
    fs.mkdir(damaged.rpartition("/")[0], parents=True, exist_ok=True)
    fs.write_bytes(damaged, bytes(50))
    assert damaged in verbs.find("/runs", rows="directories", sort="loss.min").note


def test_the_choices_among_sequences_hold_for_all_runs(fs: Client) -> None:
    losses = [("a/train", 1), ("a/val", 5), ("b/train", 2), ("b/val", 3), ("b/val", 4)]
    fs.publish("/runs", {f"{top}/events.out.tfevents.{n}.h": events(n) for top, n in losses})
    with pytest.raises(InvalidArgument) as error:
        ranked(fs, "loss.min")
    assert ranked(fs, error.value.hint.split()[-1]) == [["b", 3], ["a", 5]]


def test_seeds_do_not_continue_each_other(fs: Client) -> None:
    fs.publish("/runs", {f"a/seed-{n}/m.csv": table(n) for n in (1, 2)})
    with pytest.raises(InvalidArgument):
        ranked(fs, "loss.min")


def test_a_run_may_log_in_several_formats(fs: Client) -> None:
    logs = {"logs/m.csv": table, "logs/events.out.tfevents.1.h": events, "metrics/loss": metric}
    fs.publish("/runs", {f"a/{name}": write(1 / 3) for name, write in logs.items()})
    assert ranked(fs, "loss.min") == [["a", 1 / 3]]


def test_the_fields_of_steps_rank_steps_and_runs(fs: Client) -> None:
    fs.publish("/runs", {"a/notes": b"", "b/notes": b"", "c/m.csv": table(2.5)})
    for run, step, loss in ("a", 9, 1), ("a", 10, 4), ("b", 5, 3), ("b", 20, 2):
        fs.publish(f"/runs/{run}/step-{step}", {"weights": b""})
        fs.set_fields(f"/runs/{run}/step-{step}", loss=loss)
    assert ranked(fs, "loss", "/runs/a") == [["step-9", 1], ["step-10", 4]]
    assert ranked(fs, "loss.min, loss.last") == [["a", 1, 4], ["b", 2, 2], ["c", 2.5, 2.5]]
    last = Verbs(fs).find("/runs", rows="directories", sort="loss", limit=1)
    assert last.rows == [["/runs/b", 2]]
    assert {"/runs/a/step-9", "loss.min"} <= set(last.note.split())
    fs.rename("/runs/a/step-9", "/runs/a/discarded")
    assert ranked(fs, "loss.min")[0] == ["b", 2]
