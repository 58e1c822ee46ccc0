"""The groups of single features. Each starts what it needs, and its own module measures."""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import ExitStack

import nokv
from bench import agent, diff
from bench.agent import grep, index
from bench.cluster import gc, shards, watch
from bench.data import fsspec_reads, trees
from bench.harness.processes import node_pids, shard_pids
from bench.harness.report import RESULTS, Row, save
from bench.harness.run import Bench, raw_bucket, store_on
from bench.harness.workloads import each
from bench.replication import replication
from bench.versions import (
    checkouts,
    coding_agents,
    merges,
    private_copies,
    views_in_apply,
    views_on_nodes,
    worktrees,
)
from nokv.objects.stores.local import LocalStore


async def published_trees(bench: Bench) -> None:
    """Publish and read trees on MinIO, compared with plain PUTs and GETs."""
    with ExitStack() as stack:
        server, path = bench.minio(stack), bench.scratch(stack)
        cluster = bench.cluster(stack, 1, store=store_on(server))
        pids = {"node": shard_pids(cluster)[0], "store": server.pid}
        async with nokv.connect(cluster.addresses) as fs:
            rows = await trees.rows(fs, raw_bucket(server), path, bench.repeats, pids)
            bench.show("trees", trees.TITLE, rows)


async def through_fsspec(bench: Bench) -> None:
    """Read many files through fsspec and through the SDK."""
    with ExitStack() as stack:
        cluster = bench.cluster(stack, 1)
        rows = await fsspec_reads.rows(cluster.addresses, bench.repeats)
    bench.show("fsspec", "Many files through fsspec", rows)


async def agent_grep(bench: Bench) -> None:
    """Search files as agents do."""
    with ExitStack() as stack:
        store = LocalStore(bench.scratch(stack))
        names = [f"grep/{number:05}/0" for number in range(grep.FILES)]
        await each(names, lambda name: store.put(name, grep.text()))
        cluster = bench.cluster(stack, 1)
        rows = await grep.rows(cluster.addresses, lambda n: store.get(names[n]), bench.repeats)
        await store.close()
    bench.show("agent-grep", "Searches in files", rows)


async def asked(bench: Bench) -> None:
    """Answer questions about runs as agents do."""
    if bench.model:
        await _asked_by_model(bench, *bench.model)
        return
    with ExitStack() as stack:
        cluster = bench.cluster(stack, 1)
        folder = bench.scratch(stack)
        answers = await agent.ask_all(cluster.addresses, folder)
    agent.show(answers, bench.facts)
    save("agent", bench.facts, agent.rows(answers))


async def _asked_by_model(bench: Bench, name: str, url: str) -> None:
    from bench.agent import model  # the library of the API takes a second to import

    RESULTS.mkdir(exist_ok=True)
    given, path = model.Model(name, url), RESULTS / time.strftime("agent-%Y%m%d-%H%M%S.jsonl")
    failure = ""
    with ExitStack() as stack:
        async with agent.prepared(bench.cluster(stack, 1).addresses, bench.scratch(stack)) as tasks:
            print(f"The transcripts go to {path}")
            try:
                model.show(
                    given, await model.ask_all(given, *tasks, bench.repeats, path), bench.repeats
                )
            except model.ServerFailed as error:
                failure = str(error)
    if failure:
        sys.exit(failure)


async def questions(bench: Bench) -> None:
    """Ask about fields of 50,000 files."""
    with ExitStack() as stack:
        cluster = bench.cluster(stack, 1)
        folder = bench.scratch(stack)
        rows = await index.rows(cluster.addresses, folder, bench.repeats)
    bench.show("index", "Questions about fields", rows)


async def ordering(bench: Bench) -> None:
    """Replication alone beside etcd; `python -m bench.replication` runs it by itself."""
    await replication(bench.directory, bench.seconds, bench.repeats)


async def diffs(bench: Bench) -> None:
    """Diffs whose cost follows the change; `python -m bench.diff` runs it by itself."""
    bench.show("diff", diff.TITLE, await asyncio.to_thread(diff.rows, bench.directory))


async def views(bench: Bench) -> None:
    """Snapshots, clones and rollbacks of trees of several sizes, and creates under a snapshot."""
    rows: list[Row] = []
    with ExitStack() as stack:
        cluster = bench.cluster(stack, 3)
        async with nokv.connect(cluster.addresses) as fs:
            rows += await views_on_nodes.creates_under_a_snapshot(fs, bench.seconds, bench.repeats)
            rows += await views_on_nodes.reads_through_clones(fs, bench.seconds, bench.repeats)
            for files in (1_000, 100_000, 1_000_000):
                rows += await views_on_nodes.latencies(fs, files, bench.repeats)
    for files in (1_000, 100_000, 1_000_000):
        rows += await asyncio.to_thread(views_in_apply.rows, bench.directory, files)
    bench.show("views", "Views", rows)


async def runs(bench: Bench) -> None:
    """Private copies of trees of two sizes."""
    with ExitStack() as stack:
        cluster = bench.cluster(stack, 3)
        async with nokv.connect(cluster.addresses) as fs:
            found = await private_copies.rows(fs, cluster.addresses, bench.repeats)
    bench.show("runs", private_copies.TITLE, found)


async def checkout_starts(bench: Bench) -> None:
    """Starts of `nokv run` in a local checkout, beside `cp -a` and `git worktree add`."""
    with ExitStack() as stack:
        addresses, folder = bench.cluster(stack, 3).addresses, bench.scratch(stack)
        found = checkouts.rows(addresses, folder, bench.repeats)
    bench.show("checkouts", checkouts.TITLE, found)


async def beside_worktrees(bench: Bench) -> None:
    """An agent's commands in a private copy, beside a git worktree."""
    with ExitStack() as stack:
        addresses, folder = bench.cluster(stack, 3).addresses, bench.scratch(stack)
        found = worktrees.rows(addresses, folder, bench.repeats)
    bench.show("worktrees", worktrees.TITLE, found)


async def merged(bench: Bench) -> None:
    """Merges into trees of two sizes, beside `git merge`."""
    with ExitStack() as stack:
        cluster = bench.cluster(stack, 3)
        async with nokv.connect(cluster.addresses) as fs:
            found = await merges.rows(fs, bench.directory, bench.repeats)
    bench.show("merges", merges.TITLE, found)


async def coding(bench: Bench) -> None:
    """Merges of one commit in each mode of `--git`, and runs with and without a sandbox."""
    with ExitStack() as stack:
        arguments = bench.cluster(stack, 3).addresses, bench.directory, bench.repeats
        found = await asyncio.to_thread(coding_agents.rows, *arguments)
    bench.show("coding-agents", coding_agents.TITLE, found)


async def watches(bench: Bench) -> None:
    """The rate and latency of events, and the cost of a thousand watches."""
    with ExitStack() as stack:
        cluster = bench.cluster(stack, 3, settings=watch.settings())
        idle_row = await watch.idle_watches(cluster)
        rows = await watch.rates(cluster, bench.seconds, bench.repeats)
    bench.show("watch", "Watches", [*rows, idle_row])


async def collector(bench: Bench) -> None:
    """Records freed per second, alone and beside creates."""
    with ExitStack() as stack:
        cluster = bench.cluster(stack, 3, settings=gc.settings())
        found = await gc.rows(cluster, bench.seconds, bench.repeats)
    bench.show("gc", gc.TITLE, found)


async def sharded(bench: Bench) -> None:
    """Two groups on one node: what the second costs, and what it brings."""
    with ExitStack() as stack:
        one, two = bench.cluster(stack, 1), bench.cluster(stack, 1)
        found = await shards.rows(
            one, two, lambda node: node_pids(node)[0], bench.seconds, bench.repeats
        )
    bench.show("shards", shards.TITLE, found)
