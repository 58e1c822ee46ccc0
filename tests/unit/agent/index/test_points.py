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
