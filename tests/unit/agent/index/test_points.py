"""The verb `series`."""

from __future__ import annotations

import asyncio
import json
import struct

import pytest
from tests.unit.client.loopback import client

from nokv.agent import Verbs
from nokv.agent.index.fields.tensorboard import _checksum
from nokv.errors import NotFound


def event(step: int, loss: float) -> bytes:
    data = b"\x10%c\x2a\x0d\x0a\x0b\x0a\x04loss\x15" % step + struct.pack("<f", loss)
    return struct.pack("<QI", len(data), _checksum(len(data))) + data + bytes(4)


def history(*points) -> bytes:
    return json.dumps({"log": [{"step": x, "loss": y} for x, y in points]}).encode()


RUNS = (
    (
        "loss",
        {
            "a/m.csv": b"loss\n1\n",
            "a.tfevents.1": event(1, 1),
            "m.csv": b"step,loss\n10,0.5\n20,0.25\n",
        },
    ),
    ("loss", {"m.csv": b"\xef\xbb\xbfstep;loss\r\n10;0,5\r\n15;\r\n20;0,25\r\n"}),
    ("loss", {"m.csv": "Step,loss\n10,0.5\n20,0.25".encode("utf-16")}),
    ("a.b", {"m.jsonl": b'{"step":10,"a":{"b":0.5}}\n{"step":20,"a":{"b":0.25}}\n{"st'}),
    ("val/loss", {"metrics/val/loss": b"1700000000001 0.25 20\n1700000000002 0.5 10\n"}),
    ("loss", {"e.tfevents.9": event(10, 0.5) + event(20, 9), "e.tfevents.10": event(20, 0.25)}),
    (
        "log.loss",
        {"ckpt-9/s.json": history((10, 0.5)), "ckpt-20/s.json": history((10, 0.5), (20, 0.25))},
    ),
    ("b.csv:loss", {"a.csv": b"loss\n1\n", "b.csv": b"epoch,loss\n10,0.5\n20,0.25\n"}),
)


def test_each_format_gives_the_same_points():
    async def main():
        async with client(count=1) as (_, fs):
            for number, (metric, files) in enumerate(RUNS):
                await fs.publish(f"/{number}", files)
                assert (await Verbs(fs).series(f"/{number}", metric)).rows == [
                    (10, 0.5),
                    (20, 0.25),
                ]
            await fs.mkdir("/own/step-7", parents=True)
            await fs.set_fields("/own/step-7", loss=3)
            assert (await Verbs(fs).series("/own", "loss")).rows == [(7, 3)]
            with pytest.raises(NotFound):
                await Verbs(fs).series("/0", "other")

    asyncio.run(main())


def test_a_long_series_keeps_its_ends_peaks_and_nans():
    async def main():
        async with client(count=1) as (_, fs):
            values = ({777: "99", 1234: "-5", 1900: "nan"}.get(row, "1") for row in range(1, 2001))
            await fs.write_text("/m.csv", "loss\n" + "\n".join(values) + "\n")
            return await Verbs(fs).series("/m.csv", "loss", 20)

    found = asyncio.run(main())
    assert len(found.rows) <= 20
    assert found.total == 2000
    assert {(1, 1), (777, 99), (1234, -5), (1900, None), (2000, 1)} <= set(found.rows)


def test_resumed_and_diverged_runs_end_at_their_last_value_and_have_a_note():
    events = {"e.tfevents.1": event(1, 9) + event(3, 8), "e.tfevents.2": event(2, 4)}
    repeated = {"ckpt-1/s.csv": b"step,loss\n1,9\n", "ckpt-2/s.csv": b"step,loss\n1,9\n2,4\n"}
    cases = (
        ({"m.csv": b"step,loss\n1,9\n2,8\n3,7\n4,6\n2,4\n3,3\n"}, [(1, 9), (2, 4), (3, 3)], True),
        (events, [(1, 9), (2, 4)], True),
        (repeated, [(1, 9), (2, 4)], False),
        ({"m.csv": b"epoch,loss\n1,9\n1,8\n"}, [(1, 9), (1, 8)], False),
        ({"m.csv": b"epoch,step,loss\n1,50,9\n1,,8\n"}, [(50, 9), (50, 8)], False),
        ({"m.csv": b"loss\n9\nnan\n"}, [(1, 9), (2, None)], True),
        ({"m.csv": b"loss\ninf\n9\n"}, [(1, None), (2, 9)], True),
    )

    async def main():
        async with client(count=1) as (_, fs):
            for number, (files, rows, has_note) in enumerate(cases):
                await fs.publish(f"/{number}", files)
                found = await Verbs(fs).series(f"/{number}", "loss")
                assert (found.rows, bool(found.note)) == (rows, has_note)

    asyncio.run(main())


def test_a_step_is_read_or_quoted_and_a_hint_lists_the_metrics():
    cases = (
        ('step,Loss\n200,0.5\n"1,300",0.4\n', [200, 1300], ""),
        ("STEP;Loss\n1.000;0,5\n1.300;0,4\n2 400;0,3\n", [1000, 1300, 2400], ""),
        ("epoch,Loss\n0.500,0.5\n1.300,0.4\n", [0.5, 1.3], ""),
        ("step,Loss\n200,0.5\n1.3k,0.4\n", [200], "1.3k"),
        ("step;Loss\n200;5\n1.300;4\n", [1.3], "1.300"),
    )

    async def main():
        async with client(count=1) as (_, fs):
            for text, steps, quoted in cases:
                await fs.write_text("/m.csv", text)
                found = await Verbs(fs).series("/m.csv", "Loss")
                assert [row[0] for row in found.rows] == steps
                assert quoted in found.note if quoted else not found.note
            with pytest.raises(NotFound) as caught:
                await Verbs(fs).series("/m.csv", "loss")
            assert "Loss" in caught.value.hint

    asyncio.run(main())
