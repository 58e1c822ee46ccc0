"""The throughput of another client while one token sends as fast as it can."""

from __future__ import annotations

import asyncio
import itertools
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, suppress
from multiprocessing import get_context
from multiprocessing.synchronize import Event
from typing import Final

import nokv
from bench.harness.builds import NOKV
from bench.harness.comparison import Line, in_turns, show
from bench.harness.run import Bench
from nokv.client import AsyncClient
from nokv.errors import NokvError
from nokv.types.commands import BulkCreate
from nokv.types.values import At
from nokv.wire.rpc import Status

ALONE: Final = "alone"
CONNECTIONS: Final = 16
FILES: Final = 1000

Call = Callable[[AsyncClient], Awaitable[object]]


def _create_many(fs: AsyncClient, directory: bytes = b"new") -> Awaitable[object]:
    start = os.urandom(6).hex().encode()
    names = tuple(b"%b-%d" % (start, number) for number in range(FILES))
    return fs.core.propose(BulkCreate(At(path=(b"greedy", directory)), names, 0o644), (), 30)


FLOODS: Final[dict[str, tuple[Call, int]]] = {
    "status": (lambda fs: fs.core.router.call_leader(Status(), 30), 32),
    "single stats": (lambda fs: fs.stat("/greedy"), 1),
    "stats": (lambda fs: fs.stat("/greedy"), 64),
    "listings": (lambda fs: fs.listdir("/greedy/full"), 8),
    "utimes": (lambda fs: fs.utime("/greedy"), 128),
    "bulk creates": (_create_many, 4),
}
"""The token's requests, and how many at a time on each connection."""

OTHERS: Final[dict[str, Call]] = {
    "stat": lambda fs: fs.stat("/other"),
    "utime": lambda fs: fs.utime("/other"),
}


def _flood(addresses: str, secret: str, kind: str, begun: Event) -> None:
    """Send requests until the process is killed."""
    call, depth = FLOODS[kind]

    async def repeat(fs: AsyncClient) -> None:
        while True:
            with suppress(NokvError):
                await call(fs)
                if not begun.is_set():
                    begun.set()

    async def main() -> None:
        async with AsyncExitStack() as stack:
            connecting = (nokv.connect(addresses, token=secret) for _ in range(CONNECTIONS))
            clients = [await stack.enter_async_context(one) for one in connecting]
            await asyncio.gather(*map(repeat, clients * depth))

    asyncio.run(main())


async def _rate(fs: AsyncClient, call: Call, seconds: float) -> float:
    start_s, count = time.perf_counter(), 0
    while time.perf_counter() < start_s + seconds:
        await call(fs)
        count += 1
    return count / (time.perf_counter() - start_s)


async def run(bench: Bench) -> list[Line]:
    """Measure one call at a time, alone and beside each flood, on one node."""
    pairs = itertools.product(FLOODS, OTHERS)
    lines = {(a, b): Line(f"{b}-{a}".replace(" ", "-"), f"{b} beside {a}", "1/s") for a, b in pairs}
    context = get_context("spawn")
    with ExitStack() as stack:
        cluster = bench.cluster(stack, 1)
        async with nokv.connect(cluster.addresses, token=cluster.folder.token) as fs:
            await fs.workspaces.create("/greedy")
            for path in ("/other", "/greedy/full", "/greedy/new", "/greedy"):
                await fs.mkdir(path, exist_ok=True)
                await fs.chmod(path, 0o777)
            await _create_many(fs, b"full")
            for kind, (turn, side) in itertools.product(
                FLOODS, in_turns((NOKV, ALONE), bench.repeats)
            ):
                with ExitStack() as ending:
                    if side == NOKV:
                        made = await fs.tokens.create(
                            os.urandom(4).hex(), write="/greedy", user=1000
                        )
                        given = cluster.addresses, made.secret, kind, (begun := context.Event())
                        process = context.Process(target=_flood, args=given)
                        process.start()
                        ending.callback(process.join)
                        ending.callback(process.kill)
                        if not await asyncio.to_thread(begun.wait, 60):
                            raise TimeoutError(kind)
                    for name, call in OTHERS.items():
                        await fs.utime("/other")
                        lines[kind, name].add(turn, side, await _rate(fs, call, bench.seconds))
    show("shares", "A client beside a token that floods the shard", bench.facts, [*lines.values()])
    return [*lines.values()]
