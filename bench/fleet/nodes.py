"""Three nodes with default settings, TLS and MinIO, under the clients of a large job."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Final
from unittest.mock import patch

from bench.fleet import clients
from bench.fleet.clients import DONE, each, offer, repeat
from bench.harness.builds import NOKV, ROOT
from bench.harness.comparison import Line, in_turns, show
from bench.harness.processes import cpu_s, memory_mib, metric, shard_pids
from bench.harness.run import Bench, store_on
from nokv.local.cluster import LocalCluster
from nokv.types.limits import SESSION_TTL_NS_DEFAULT

CLIENTS: Final = 2000
PROCESSES: Final = 8
BEST_S: Final = 4.0
OVERLOAD_S: Final = SESSION_TTL_NS_DEFAULT / 1e9 + 6
IDLE_S: Final = 20.0

Order = Callable[..., Counter[str]]
Figures = Iterator[tuple[str, str, float]]
"""Label, unit and value."""


def _all(order: Order, label: str, *call: object) -> Figures:
    begun_s, outcomes = time.monotonic(), order(each, *call)
    del outcomes[DONE]
    for error, count in outcomes.most_common(3):
        print(f"{label}: {count} times {error}")
    yield label, "s", time.monotonic() - begun_s
    yield label, "failures", outcomes.total()


def _overload(cluster: LocalCluster, order: Order, kind: str) -> Figures:
    leader, terms = cluster.leader(), metric(cluster.folder, "nokv_raft_term")
    order(each, kind, leader)  # a client's first request may have to connect
    best = max(order(repeat, kind, leader, depth, BEST_S)[DONE] for depth in (2, 8, 32)) / BEST_S
    while True:
        rate = order(offer, kind, leader, 2 * best / PROCESSES, OVERLOAD_S)[DONE] / (OVERLOAD_S / 2)
        if rate < 1.1 * best:
            break
        best = rate  # so the load was less than twice the best
    label = f"twice the best rate of {kind}s"
    yield f"the best rate of {kind}s", "1/s", best
    yield label, "share of the best", rate / best
    yield label, "elections", (metric(cluster.folder, "nokv_raft_term") - terms) / 3
    yield from _all(order, f"after the {kind}s, each uses its session", "check")


def _job(bench: Bench, stack: ExitStack) -> Figures:
    stack.enter_context(patch.dict(os.environ))
    store, directory = store_on(bench.minio(stack)), bench.scratch(stack) / "cluster"
    cluster = stack.enter_context(
        LocalCluster.start(3, history=True, directory=directory, store=store, tls=True)
    )
    os.environ.update(cluster.folder.environment)
    count, pids = bench.scaled(CLIENTS), shard_pids(cluster)
    token = clients.prepare(cluster, count)
    order = stack.enter_context(clients.running(count, PROCESSES))
    before_mib = memory_mib(pids, "Anonymous")

    label = f"{count:,} clients start, and read a file"
    yield from _all(order, label, "start", token)
    handshakes = metric(cluster.folder, "nokv_rpc_handshakes_total")
    yield label, "handshakes each", (handshakes + order(clients.signer_connects)[DONE]) / count
    yield (
        label,
        "KiB each in the nodes",
        1024 * (memory_mib(pids, "Anonymous") - before_mib) / count,
    )
    yield from _all(order, "each opens it", "open")
    time.sleep(OVERLOAD_S)  # they connect to the other nodes
    before_s = cpu_s(pids)
    time.sleep(IDLE_S / 2)
    yield "they are idle", "cores of all nodes", (cpu_s(pids) - before_s) / (IDLE_S / 2)
    yield from _overload(cluster, order, "listing")
    yield from _overload(cluster, order, "creation")
    yield from _all(order, "each takes a lock", "lock")
    cluster.kill(cluster.leader())
    yield from _all(order, "the leader is killed, and each uses its session", "check")
    time.sleep(OVERLOAD_S)
    yield from _all(order, "each uses it again after its time to live", "check")
    yield from _all(order, "each reads its open file", "read")


async def run(bench: Bench) -> list[Line]:
    """Start the clients, overload the leader, and kill it."""
    lines: dict[tuple[str, str], Line] = {}

    def measure(turn: int) -> None:
        with ExitStack() as stack:
            for label, unit, value in _job(bench, stack):
                print(f"{label}: {value:.3g} {unit}", file=sys.stderr)
                line = lines.setdefault((label, unit), Line(f"{label}: {unit}", label, unit))
                line.add(turn, NOKV, value)

    for turn in range(bench.repeats):
        await asyncio.to_thread(measure, turn)
    show("fleet-nodes", "Three nodes under a job's clients", bench.facts, [*lines.values()])
    return [*lines.values()]


async def idle(bench: Bench) -> list[Line]:
    """Compare what an idle client costs the nodes of each build."""
    line = Line("idle", "the nodes' processor time for one of 200 idle clients", "µs/s")
    for turn, build in in_turns(bench.builds, bench.repeats, warm_up=0):
        with ExitStack() as stack:
            given = str(bench.scratch(stack) / "cluster"), str(IDLE_S * bench.seconds)
            command = [sys.executable, "-m", "bench.fleet.idle", *given]
            out = await asyncio.to_thread(
                subprocess.check_output, command, cwd=ROOT, env=build.environment
            )
            line.add(turn, build.name, float(out))
    show("fleet-idle", "Idle clients with an open file", bench.facts, [line])
    return [line]
