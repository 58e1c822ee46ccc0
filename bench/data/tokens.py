"""Bodies with a token and presigned URLs, beside the same work with the bucket's keys."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple
from unittest.mock import patch

import nokv
from bench.harness.builds import NOKV
from bench.harness.comparison import Line, in_turns, show
from bench.harness.run import Bench, store_on
from bench.harness.workloads import each
from nokv.admin.certs import make_cache
from nokv.client import AsyncClient
from nokv.local.cluster import LocalCluster
from nokv.testing.minio import MinIO
from nokv.types.values import Caller

KEYS: Final = "keys"
MIB: Final = 1 << 20
LARGE_MIB: Final = 256
SMALL_BYTES: Final = 32 << 10
FILES: Final = 400
TREE_FILES: Final = 2000


class Work(NamedTuple):
    """The work of one turn, in a new directory."""

    top: str
    large: bytes
    small: bytes
    files: int
    tree: Path


async def _write_large(fs: AsyncClient, work: Work) -> int:
    await fs.write_bytes(f"{work.top}/large", work.large)
    return len(work.large) // MIB


async def _read_large(fs: AsyncClient, work: Work) -> int:
    async with fs.open(f"{work.top}/large") as file:
        return sum([len(data) async for data in file.chunks()]) // MIB


async def _write_serial(fs: AsyncClient, work: Work) -> int:
    for number in range(work.files // 4):
        await fs.write_bytes(f"{work.top}/serial-{number}", work.small)
    return work.files // 4


async def _read_serial(fs: AsyncClient, work: Work) -> int:
    for number in range(work.files // 4):
        await fs.read_bytes(f"{work.top}/serial-{number}")
    return work.files // 4


async def _write_small(fs: AsyncClient, work: Work) -> int:
    await each(range(work.files), lambda one: fs.write_bytes(f"{work.top}/{one}", work.small))
    return work.files


async def _read_small(fs: AsyncClient, work: Work) -> int:
    await each(range(work.files), lambda one: fs.read_bytes(f"{work.top}/{one}"))
    return work.files


async def _publish_tree(fs: AsyncClient, work: Work) -> int:
    await fs.publish_tree(work.tree, f"{work.top}/tree")
    return len(_names(work))


async def _read_many(fs: AsyncClient, work: Work) -> int:
    paths = [f"{work.top}/tree/{name}" for name in _names(work)]
    return sum([1 async for _ in fs.read_many(paths)])


def _names(work: Work) -> list[str]:
    return sorted(os.listdir(work.tree))  # noqa: PTH208


STEPS: Final[dict[str, tuple[str, str, Callable[[AsyncClient, Work], Awaitable[int]]]]] = {
    "write-large": ("write a large file", "MiB/s", _write_large),
    "read-large": ("read it", "MiB/s", _read_large),
    "write-serial": ("write files of 32 KiB, one at a time", "1/s", _write_serial),
    "read-serial": ("read them, one at a time", "1/s", _read_serial),
    "write-small": ("write files of 32 KiB, 16 at a time", "1/s", _write_small),
    "read-small": ("read them, 16 at a time", "1/s", _read_small),
    "publish-tree": ("publish_tree of files of 32 KiB", "1/s", _publish_tree),
    "read-many": ("read_many of them", "1/s", _read_many),
}


class _TlsMinIO(MinIO):
    """MinIO with a certificate from an authority of its own."""

    def __init__(self, directory: Path, certificates: Path) -> None:
        super().__init__(directory)
        made = make_cache(certificates, ["127.0.0.1"])
        shutil.copy(made.cert, certificates / "public.crt")
        shutil.copy(made.key, certificates / "private.key")
        self._certificates, self.authority = certificates, made.ca

    def _command(self) -> list[str]:
        return [*super()._command(), f"--certs-dir={self._certificates}"]

    def start(self) -> None:
        super().start()
        self.endpoint = self.endpoint.replace("http:", "https:")


def _cluster(bench: Bench, stack: ExitStack) -> LocalCluster:
    """Start three nodes and MinIO, all with TLS."""
    server = stack.enter_context(_TlsMinIO(bench.scratch(stack), bench.scratch(stack)))
    variables = server.environment | {"AWS_CA_BUNDLE": str(server.authority)}
    stack.enter_context(patch.dict(os.environ, variables))
    store, directory = store_on(server), bench.scratch(stack) / "cluster"
    cluster = stack.enter_context(
        LocalCluster.start(3, history=True, directory=directory, store=store, tls=True)
    )
    os.environ.update(cluster.folder.environment)
    return cluster


async def run(bench: Bench) -> list[Line]:
    """Run each step with a token and with keys in turns."""
    lines = [Line(key, label, unit) for key, (label, unit, _) in STEPS.items()]
    with ExitStack() as stack:
        cluster = _cluster(bench, stack)
        tree, small = bench.scratch(stack), os.urandom(SMALL_BYTES)
        for number in range(bench.scaled(TREE_FILES)):
            (tree / f"{number:06}").write_bytes(small)
        large = os.urandom(MIB) * bench.scaled(LARGE_MIB)
        async with nokv.connect(cluster.addresses, token=cluster.folder.token) as operator:
            await operator.workspaces.create("/agent")
            await operator.chown("/agent", 1000, 1000)
            made = await operator.tokens.create("bench", write="/agent", user=1000)
        config, user = nokv.ClientConfig(cache_bytes=0), Caller(1000, 1000)
        async with (
            nokv.connect(cluster.addresses, config=config, token=made.secret, cache_dir="") as ours,
            nokv.connect(cluster.addresses, config=config, caller=user, cache_dir="") as theirs,
        ):
            sides = {NOKV: ours, KEYS: theirs}
            for line in lines:
                for turn, side in in_turns(sides, bench.repeats):
                    top = f"/agent/{side}-{turn}"
                    await sides[side].mkdir(top, exist_ok=True)
                    work = Work(top, large, small, max(4, bench.scaled(FILES)), tree)
                    start_s = time.perf_counter()
                    done = await STEPS[line.key][2](sides[side], work)
                    line.add(turn, side, done / (time.perf_counter() - start_s))
    show("tokens", "A token beside the bucket's keys", bench.facts, lines)
    return lines
