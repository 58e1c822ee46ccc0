"""The requests of a job for its dataset and its checkpoints, on three nodes with TLS and MinIO.

Ranks and loaders call the parts of the SDK that `nokv.torch` calls, without torch. Those of the
dataset are processes, and a machine is a TMPDIR. Those of a checkpoint connect in turns.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import random
import tempfile
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from operator import methodcaller
from pathlib import Path
from typing import Final, NamedTuple
from unittest.mock import patch

import nokv
from bench.harness.comparison import Line, show
from bench.harness.processes import anonymous_mib, cpu_s, node_pids
from bench.harness.run import Bench, store_on
from nokv.client import AsyncClient
from nokv.client.inner import SHARED_BYTES_MIN, DatasetFiles, earlier_ranks, write_pieces
from nokv.local.cluster import LocalCluster
from nokv.testing.request_counts import PROXIED, counting

FILES: Final = 1_000_000
SAVING_RANKS: Final = 100, 1000
"""Both are for `--seconds 1`."""
FILE_BYTES: Final = 5000
PER_DIRECTORY: Final = 2000
MACHINES: Final = 2
RANKS: Final = 2
"""On each machine."""
LOADERS: Final = 2
"""Of each rank."""
BATCHES: Final = 20
BATCH: Final = 64

_SPAWN: Final = multiprocessing.get_context("spawn")

Figures = dict[tuple[str, str], float]
"""By label and unit."""


class _Loaded(NamedTuple):
    first: Counter[str]
    later: Counter[str]
    own_mib: float


def _contents(name: str) -> bytes:
    return name.encode().ljust(FILE_BYTES)


def _load(files: DatasetFiles, seed: int) -> _Loaded:
    rng, counts = random.Random(seed), []
    for batches in (1, BATCHES):
        with counting() as sent:
            for _ in range(batches):
                found = files.read(rng.sample(range(files.facts.length), BATCH))
                assert all(data == _contents(name) for name, data in found)
        counts.append(sent)
    return _Loaded(counts[0], counts[1], anonymous_mib(os.getpid()))


def _rank(token: str, machine: Path) -> tuple[Counter[str], list[_Loaded]]:
    tempfile.tempdir = os.environ["TMPDIR"] = str(machine)
    with nokv.connect_sync(token=token, config=nokv.ClientConfig(cache_bytes=0)) as fs:
        with counting() as sent:
            files = DatasetFiles(fs, fs.snapshots.get("data"), "/data", "*")
        with ProcessPoolExecutor(LOADERS, _SPAWN, max_tasks_per_child=1) as pool:
            return sent, list(pool.map(partial(_load, files), range(LOADERS)))


def _kinds(label: str, counts: list[Counter[str]], each: int = 1) -> Figures:
    total = sum(counts, Counter[str]())
    return {(label, kind): total[kind] / (len(counts) * each) for kind in sorted(total)}


def _dataset(token: str, machines: list[Path], count: int) -> Figures:
    with ProcessPoolExecutor(MACHINES * RANKS, _SPAWN) as pool:
        ranks = list(pool.map(partial(_rank, token), machines * RANKS))
    starts, loaders = [sent for sent, _ in ranks], [one for _, some in ranks for one in some]
    builders = [one for one in starts if one["ReadDir"]]
    fetchers = [one for one in starts if one["TestLock"] and not one["ReadDir"]]
    stored = max(sum(one.stat().st_size for one in top.glob("nokv-*/*")) for top in machines)
    later = sum(one.later.total() - one.later[PROXIED] for one in loaders)
    return {
        (f"a job on {count:,} files", "walks"): len(builders),
        (f"a machine with {RANKS * LOADERS} loaders", "bytes a file"): stored / count,
        ("a loader's own memory", "MiB"): max(one.own_mib for one in loaders),
        (f"a batch of {BATCH} samples", "requests"): later / (len(loaders) * BATCHES),
        ("all samples", PROXIED): sum((one.first + one.later)[PROXIED] for one in loaders),
        **_kinds("start of the rank that walks", builders),
        **_kinds("start of a machine's first rank", fetchers),
        **_kinds("start of another rank", [one for one in starts if not one["TestLock"]]),
        **_kinds("a loader's first batch", [one.first for one in loaders]),
    }


def _signatures(cluster: LocalCluster, token: str, machine: Path) -> Figures:
    with (
        patch.object(tempfile, "tempdir", str(machine)),
        nokv.connect_sync(token=token, config=nokv.ClientConfig(cache_bytes=0)) as fs,
    ):
        files = DatasetFiles(fs, fs.snapshots.get("data"), "/data", "*")
        files.read([0])
        pids = [pid for node in node_pids(cluster) for pid in node]
        signers = [n for n in pids if "signer" in Path(f"/proc/{n}/cmdline").read_text()]
        before_s, batches = cpu_s(signers), 4 * BATCHES
        for _ in range(batches):
            files.read(range(0, 2 * BATCH, 2))  # neighbours would share a signature
        rate = batches * BATCH / (cpu_s(signers) - before_s)
    return {("a signer, by its processor time", "signatures/s"): rate}


def _checkpoint(token: str, ranks: int) -> Figures:
    run = f"/runs/{os.urandom(8).hex()}"

    def save(draft: str, step: int, rank: int) -> None:
        earlier = [f"{run}/step-0/{one}" for one in earlier_ranks(rank, ranks, step * ranks)]
        write = methodcaller("write", os.urandom(SHARED_BYTES_MIN))
        pieces = [(f"frozen-{rank}", write), (f"{step}-{rank}", write)]
        with nokv.connect_sync(token=token) as own:
            write_pieces(own, f"{draft}/{rank}", pieces, earlier)

    with nokv.connect_sync(token=token) as fs, ThreadPoolExecutor(4) as pool:
        for step in range(2):
            draft = fs.checkpoints.begin(run, step)
            spy = patch.object(AsyncClient, "open", autospec=True, side_effect=AsyncClient.open)
            with counting() as sent, spy as opens:
                list(pool.map(partial(save, draft.path, step), range(ranks)))
            with counting() as committing:
                fs.checkpoints.commit(draft)
    label = f"one of {ranks:,} ranks connects and saves"
    return {
        (label, "earlier files"): opens.call_count / ranks,
        **_kinds(label, [sent], ranks),
        **_kinds(f"the commit of {ranks:,} files", [committing]),
    }


def _measure(bench: Bench, stack: ExitStack) -> dict[str, Figures]:
    stack.enter_context(patch.dict(os.environ))
    store, directory = store_on(bench.minio(stack)), bench.scratch(stack) / "cluster"
    cluster = stack.enter_context(
        LocalCluster.start(3, history=True, directory=directory, store=store, tls=True)
    )
    os.environ.update(cluster.folder.environment)
    directories = bench.scaled(FILES // PER_DIRECTORY)
    with nokv.connect_sync(token=cluster.folder.token) as fs:
        for top in ("/data", "/runs"):
            fs.workspaces.create(top)
        fs.chmod("/runs", 0o777)
        for label in (f"n{number:08}" for number in range(directories)):
            names = (f"{label}_{one:05}.jpeg" for one in range(PER_DIRECTORY))
            fs.publish(f"/data/{label}", {one: _contents(f"{label}/{one}") for one in names})
        fs.snapshots.create("/data", "data", hold=True)
        secret = fs.tokens.create(
            "job", read="/data", write="/runs", user=1000, clients=4000
        ).secret
    found = {}
    for column, token in {"keys": "", "token": secret}.items():
        machines = [bench.scratch(stack) for _ in range(MACHINES)]
        found[column] = _dataset(token, machines, directories * PER_DIRECTORY)
        if token:
            found[column] |= _signatures(cluster, token, machines[0])
        for ranks in SAVING_RANKS:
            found[column] |= _checkpoint(token, bench.scaled(ranks))
    return found


async def run(bench: Bench) -> list[Line]:
    """Count with the bucket's keys and with a token."""
    lines: dict[tuple[str, str], Line] = {}
    with ExitStack() as stack:
        for column, figures in (await asyncio.to_thread(_measure, bench, stack)).items():
            for key, value in figures.items():
                lines.setdefault(key, Line(": ".join(key), *key)).add(0, column, value)
    labels = [label for label, _ in lines]
    ordered = sorted(lines.values(), key=lambda one: labels.index(one.label))
    show("fleet-data", "A job's dataset and checkpoints", bench.facts, ordered)
    return ordered
