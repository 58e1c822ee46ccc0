"""The S3 gateway beside versitygw on a mount of JuiceFS, with one MinIO behind both."""

from __future__ import annotations

import os
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from obstore.store import S3Store

import nokv
from bench.harness.builds import NOKV
from bench.harness.comparison import Line, in_turns, show
from bench.harness.run import Bench, store_on
from bench.harness.workloads import each
from bench.peers import juicefs
from nokv.concurrency.tasks import in_parallel
from nokv.testing.gateway import LocalGateway
from nokv.testing.s3server import REGION

LIMIT: Final = "limit"
MIB: Final = 1 << 20
MEMORY_MIB_MAX: Final = 500
LARGE_MIB: Final = 256
HUGE_MIB: Final = 5120
PART_MIB: Final = 8
OBJECTS: Final = 1000
LISTED: Final = 5000
CLIENTS: Final = 64
SMALL: Final = os.urandom(16 << 10)
PART: Final = os.urandom(PART_MIB * MIB)


class Work(NamedTuple):
    """The work of one turn, below a new prefix."""

    store: S3Store
    top: str
    mib: int
    objects: int = 0


async def _put_large(work: Work) -> int:
    async def parts() -> AsyncIterator[bytes]:
        for _ in range(count):
            yield PART

    count = -(-work.mib // PART_MIB)
    await work.store.put_async(
        f"{work.top}/large", parts(), chunk_size=len(PART), max_concurrency=8
    )
    return count * PART_MIB


async def _get_large(work: Work) -> int:
    found = await work.store.get_async(f"{work.top}/large")
    return sum([len(data) async for data in found.stream(MIB)]) // MIB


async def _put_small(work: Work) -> int:
    await each(range(work.objects), lambda one: work.store.put_async(f"{work.top}/{one}", SMALL))
    return work.objects


async def _get_small(work: Work) -> int:
    async def get(one: int) -> None:
        assert await (await work.store.get_async(f"{work.top}/{one}")).bytes_async() == SMALL

    await each(range(work.objects), get)
    return work.objects


async def _list(work: Work) -> int:
    return sum([len(page) async for page in work.store.list("listed", chunk_size=1000)])


STEPS: Final[dict[str, tuple[str, str, Callable[[Work], Awaitable[int]]]]] = {
    "put-large": ("PUT a large object in parts of 8 MiB", "MiB/s", _put_large),
    "get-large": ("GET it", "MiB/s", _get_large),
    "put-small": ("PUT objects of 16 KiB, 16 at a time", "1/s", _put_small),
    "get-small": ("GET them, 16 at a time", "1/s", _get_small),
    "list": ("list the keys of one directory", "1/s", _list),
}


def _store(variables: Mapping[str, str]) -> S3Store:
    return S3Store(
        "bucket",
        endpoint=variables["AWS_ENDPOINT_URL"],
        access_key_id=variables["AWS_ACCESS_KEY_ID"],
        secret_access_key=variables["AWS_SECRET_ACCESS_KEY"],
        region=REGION,
        client_options={"allow_http": True, "timeout": "30m"},
    )


async def _memory(gateway: LocalGateway, key: str, label: str, works: list[Work]) -> Line:
    """Return the peak memory of a new gateway, after all clients have put and got an object."""
    gateway.kill()
    gateway.start()
    for step in (_put_large, _get_large):
        await in_parallel(works, step, len(works))
    status = Path(f"/proc/{gateway.process.pid}/status").read_text()  # noqa: ASYNC240
    peak_mib = int(re.findall(r"VmHWM:\s+(\d+)", status)[0]) / 1024
    return Line(key, f"peak memory, {label}", "MiB", {NOKV: [peak_mib], LIMIT: [MEMORY_MIB_MAX]})


async def run(bench: Bench) -> list[Line]:
    """Run each step on both gateways in turns. NoKV has three nodes, and JuiceFS has Redis."""
    lines = [Line(key, label, unit) for key, (label, unit, _) in STEPS.items()]
    with ExitStack() as stack:
        server, folder = bench.minio(stack), bench.scratch(stack)
        cluster = bench.cluster(stack, 3, store=store_on(server))
        async with nokv.connect(cluster.addresses, token=cluster.folder.token) as fs:
            await fs.workspaces.create("/bucket", 0o777)
            made = [
                await fs.tokens.create(f"t{n}", write="/bucket", user=1) for n in range(CLIENTS)
            ]
        gateway = stack.enter_context(LocalGateway(cluster.addresses, folder))
        stores = [_store(gateway.environment(token.secret)) for token in made]
        sides = {NOKV: stores[0]}
        if program := juicefs.find(bench.facts):
            peer = juicefs.behind_versitygw(program, folder / "peer", server)
            sides[juicefs.VERSITYGW] = _store(stack.enter_context(peer))
        for store in sides.values():
            await _put_small(Work(store, "listed", 0, bench.scaled(LISTED)))
        for line in lines:
            for turn, side in in_turns(sides, bench.repeats):
                work = Work(sides[side], f"t{turn}", bench.scaled(LARGE_MIB), bench.scaled(OBJECTS))
                start_s = time.perf_counter()
                done = await STEPS[line.key][2](work)
                line.add(turn, side, done / (time.perf_counter() - start_s))
        huge = Work(stores[0], "huge", bench.scaled(HUGE_MIB))
        many = [Work(one, f"c{n}", bench.scaled(3 * PART_MIB)) for n, one in enumerate(stores)]
        lines.append(await _memory(gateway, "huge", f"an object of {huge.mib} MiB", [huge]))
        lines.append(await _memory(gateway, "many", f"{CLIENTS} clients and tokens", many))
    show("gateway", "The S3 gateway", bench.facts, lines)
    return lines
