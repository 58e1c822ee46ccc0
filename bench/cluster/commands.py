"""The cost of one command or read on three durable nodes, beside three nodes of etcd."""

from __future__ import annotations

import itertools
import resource
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Final, NamedTuple

import grpc.aio

from bench.harness import caller, comparison
from bench.harness.builds import Build, Cluster
from bench.harness.comparison import Line, in_turns
from bench.harness.run import Bench
from bench.peers.etcd import PUT, RANGE, Etcd, encode_put, encode_range

TITLE: Final = "Commands on three durable nodes"
ETCD: Final = "etcd, Python"
ETCD_GO: Final = "etcd, Go"
"""The same nodes through grpcio, and through etcd's own client."""
ALONE: Final = "1 node"
VALUE: Final = bytes(256)


class Call(NamedTuple):
    """A call of `bench.harness.caller`."""

    name: str
    label: str
    etcd: str = ""
    """The method of etcd that it is compared with."""
    alone: bool = False
    """Whether to measure it on a single node, too."""


# Unlinks come last, because the nodes reclaim their files afterwards.
CALLS: Final = (
    Call("serial-stat", "serial stat", RANGE, alone=True),
    Call("serial-create", "serial create", PUT, alone=True),
    Call("serial-publish", "serial write_bytes of 1 KiB", PUT),
    Call("write", "64 outstanding: write_bytes of an empty new file", PUT),
    Call("create", "64 outstanding: create", PUT, alone=True),
    Call("publish", "64 outstanding: write_bytes of 1 KiB", PUT),
    Call("mkdir", "64 outstanding: mkdir"),
    Call("unlink", "64 outstanding: unlink"),
)


async def run(bench: Bench) -> list[Line]:
    """Measure each call in all builds and in etcd."""
    with ExitStack() as stack:
        path = bench.scratch(stack)
        sides: dict[str, Cluster | Etcd] = {}
        builds = {}
        for number, build in enumerate(bench.builds):
            cluster = stack.enter_context(build.cluster(path / f"nokv-{number}", 3))
            sides[build.name] = builds[build] = cluster
        if missing := Etcd.missing():
            print(f"etcd: NOT MEASURED: {missing}")
        else:
            bench.facts["etcd"] = Etcd.version()
            sides[ETCD] = sides[ETCD_GO] = stack.enter_context(Etcd(path))
        sides[ALONE] = stack.enter_context(bench.builds[0].cluster(path / "alone", 1))
        listing = _ls(builds, 3 * bench.repeats)
        keys = itertools.count()
        found = [await _measure(bench, call, sides, keys) for call in CALLS]
    lines = [*(speed for speed, _ in found), *(cost for _, cost in found), listing]
    comparison.show("commands", TITLE, bench.facts, lines)
    compared = [speed for call, (speed, _) in zip(CALLS, found, strict=True) if call.etcd]
    bench.chart(
        "commands",
        TITLE,
        "For times, shorter is better. etcd gets a key, or puts 256 bytes.",
        compared,
        [ETCD, ETCD_GO],
    )
    return lines


async def _measure(
    bench: Bench, call: Call, sides: dict[str, Cluster | Etcd], keys: Iterator[int]
) -> tuple[Line, Line]:
    """Return the speed of a call, and the processor time of the nodes."""
    serial = call.name.startswith("serial-")
    speed = Line(call.name, call.label, "ms p50" if serial else "1/s")
    cost = Line(f"{call.name}-nodes", f"processor time of the nodes, {call.label}", "us")
    wanted = {ETCD: bool(call.etcd), ETCD_GO: bool(call.etcd), ALONE: call.alone}
    for turn, column in in_turns((one for one in sides if wanted.get(one, True)), bench.repeats):
        side = sides[column]
        if isinstance(side, Etcd):
            outstanding = 1 if serial else caller.OUTSTANDING
            if column == ETCD_GO:
                figures = side.measure(call.etcd, outstanding, bench.seconds)
            else:
                figures = await _etcd_turn(side, call.etcd, outstanding, bench.seconds, keys)
        else:
            figures = side.measure(call.name, bench.seconds)
        speed.add(turn, column, figures["p50_ms" if serial else "rate"])
        cost.add(turn, column, figures["nodes_us"])
    return speed, cost


async def _etcd_turn(
    etcd: Etcd, method: str, outstanding: int, seconds: float, keys: Iterator[int]
) -> dict[str, float]:
    """Put new keys or read one key linearizably, at the leader."""

    def request() -> bytes:
        return encode_put(b"%09d" % next(keys), VALUE) if method == PUT else encode_range(b"ready")

    async with grpc.aio.insecure_channel(f"127.0.0.1:{etcd.leader_port()}") as channel:
        await channel.channel_ready()
        send = channel.unary_unary(method)
        return await caller.measure(lambda _: send(request()), outstanding, seconds, etcd.pids)


def _ls(builds: dict[Build, Cluster], repeats: int) -> Line:
    """Return the processor time of `nokv ls`, which is nearly all its start."""

    def children_ms() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return (usage.ru_utime + usage.ru_stime) * 1e3

    line = Line("ls", "processor time of nokv ls", "ms")
    for turn, build in in_turns(builds, repeats):
        before_ms = children_ms()
        build.nokv("ls", "--cluster", builds[build].addresses, "/")
        line.add(turn, build.name, children_ms() - before_ms)
    return line
