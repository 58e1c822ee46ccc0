"""Many SDK clients in a few processes, which all do the same at the same time."""

from __future__ import annotations

import asyncio
import gc
import multiprocessing
import os
import random
import resource
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from multiprocessing.connection import Connection
from typing import Final, cast
from unittest.mock import Mock, patch

import uvloop

import nokv
from nokv.client import AsyncClient
from nokv.client.cluster.node_routing import Router
from nokv.client.files.locks import AsyncLock
from nokv.errors import NokvError
from nokv.local.cluster import LocalCluster
from nokv.types.commands import BulkCreate
from nokv.types.values import At

DONE: Final = "done"
SAMPLE: Final = bytes(range(250)) * 20
NAMES: Final = 200
"""So many names make a request cost the leader much more than its client."""


def prepare(cluster: LocalCluster, count: int) -> str:
    """Create the files of so many clients, and return the secret of their token."""
    with nokv.connect_sync(token=cluster.folder.token) as fs:
        fs.workspaces.create("/job")
        fs.publish("/job/data", dict.fromkeys(map(str, range(count)), SAMPLE))
        fs.publish("/job/list", dict.fromkeys(map(str, range(NAMES)), b""))
        fs.chmod("/job", 0o777)
        return fs.tokens.create("job", write="/job", user=1000, clients=2 * count).secret


class Client:
    """One rank of a job."""

    def __init__(self, number: int) -> None:
        self._path, self._lock_path = f"/job/data/{number}", f"/job/lock-{number}"
        self._lock: AsyncLock | None = None

    async def start(self, token: str) -> None:
        """Connect, and read a file."""
        self.fs: AsyncClient = await nokv.connect(token=token)
        assert await self.fs.read_bytes(self._path) == SAMPLE

    async def open(self) -> None:
        """Open that file."""
        self._file = await self.fs.open(self._path, "rb")
        self._session = await self.fs.session_id()

    async def lock(self) -> None:
        """Take a lock."""
        await self.fs.write_bytes(self._lock_path, b"")
        self._lock = self.fs.lock(self._lock_path)
        await self._lock.acquire()

    async def check(self) -> None:
        """Raise an error unless the leader accepts the session that has file and lock."""
        await self.fs.utime("/job")
        assert await self.fs.session_id() == self._session
        if self._lock is not None:
            self._lock.check()

    async def read(self) -> None:
        """Read the open file."""
        assert await self._file.read() == SAMPLE

    async def listing(self, leader: int) -> None:
        """List a directory at the leader."""
        await self.fs.reading_from(leader).listdir("/job/list")

    async def creation(self, _leader: int) -> None:
        """Create several files in one command."""
        start = b"%d-%d" % (time.monotonic_ns(), os.getpid())  # in order, so the cost is constant
        names = tuple(b"%b-%d" % (start, number) for number in range(NAMES // 4))
        await self.fs.core.propose(BulkCreate(At(path=(b"job",)), names, 0o644), (), 30)


async def _outcome(call: Awaitable[None]) -> str:
    try:
        await call
    except (NokvError, AssertionError, AttributeError) as error:
        return repr(error)
    return DONE


async def each(clients: list[Client], method: str, *given: object) -> Counter[str]:
    """Call a method of all clients at once, and count the outcomes."""
    calls = (_outcome(getattr(one, method)(*given)) for one in clients)
    return Counter(await asyncio.gather(*calls))


async def signer_connects(_clients: list[Client]) -> Counter[str]:
    """Count the connections to signers that were begun so far. Signers have no metrics."""
    return Counter({DONE: cast("Mock", Router.connect_signer).call_count})


async def repeat(
    clients: list[Client], method: str, leader: int, depth: int, seconds: float
) -> Counter[str]:
    """Keep `depth` calls of random clients open."""
    found, end_s = Counter[str](), time.monotonic() + seconds

    async def call() -> None:
        while time.monotonic() < end_s:
            outcome = await _outcome(getattr(random.choice(clients), method)(leader))
            found[outcome] += time.monotonic() < end_s

    await asyncio.gather(*(call() for _ in range(depth)))
    return found


async def offer(
    clients: list[Client], method: str, leader: int, rate: float, seconds: float
) -> Counter[str]:
    """Begin calls at a rate, whether or not they end. Count the outcomes of the second half."""
    found, begun_s = Counter[str](), time.monotonic()
    tasks: list[asyncio.Task[None]] = []

    async def call() -> None:
        outcome = await _outcome(getattr(random.choice(clients), method)(leader))
        found[outcome] += seconds / 2 < time.monotonic() - begun_s < seconds

    while (spent_s := time.monotonic() - begun_s) < seconds:
        tasks += [asyncio.create_task(call()) for _ in range(int(rate * spent_s) - len(tasks))]
        await asyncio.sleep(0.01)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    return found


def _serve(pipe: Connection, numbers: range) -> None:
    async def main() -> None:
        clients = [Client(number) for number in numbers]
        pipe.send(None)
        while True:
            work, given = await asyncio.to_thread(pipe.recv)
            pipe.send(await work(clients, *given))

    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    os.environ["NOKV_TLS_CERT"] = os.environ["NOKV_TLS_KEY"] = ""
    gc.set_threshold(100_000, 100, 100)  # a collection would stop all clients of the process
    with patch.object(Router, "connect_signer", autospec=True, side_effect=Router.connect_signer):
        uvloop.run(main())


@contextmanager
def running(count: int, processes: int) -> Iterator[Callable[..., Counter[str]]]:
    """Yield a function that runs `each`, `repeat` or `offer` in all processes."""
    context, pipes = multiprocessing.get_context("spawn"), list[Connection]()

    def order(work: object, *given: object) -> Counter[str]:
        for pipe in pipes:
            pipe.send((work, given))
        return sum((pipe.recv() for pipe in pipes), Counter[str]())

    with ExitStack() as stack:
        for first in range(processes):
            near, far = context.Pipe()
            process = context.Process(target=_serve, args=(far, range(first, count, processes)))
            process.start()
            far.close()
            stack.callback(process.join)
            stack.callback(process.kill)
            pipes.append(near)
        for pipe in pipes:
            pipe.recv()
        yield order
