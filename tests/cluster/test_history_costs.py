"""A real volume with two shards records its history, shows the cost, and ends it."""

import asyncio
import json
import os
import subprocess
import sys

import pytest
from tests.waiting import until

import nokv
from nokv.client.paths import at
from nokv.client.versions import moments
from nokv.local.cluster import LocalCluster, probe

pytestmark = [pytest.mark.cluster, pytest.mark.more]

SIZE = 300_000
PATHS = "/w", "/far"


def run(cluster, *words):
    environ = os.environ | {"NOKV_CLUSTER": cluster.addresses, "NOKV_TOKEN": cluster.folder.token}
    command = [sys.executable, "-m", "nokv", *words]
    return subprocess.run(
        command, env=environ, stdout=subprocess.PIPE, text=True, check=True
    ).stdout


async def is_recorded(core, path):
    return any(one.attr for one in (await moments.list_moments(core, core.options, at(path))).rows)


async def lose_files(cluster):
    async with await nokv.connect(cluster.addresses, token=cluster.folder.token) as fs:
        core = fs.core
        await moments.set_history(core, is_on=True, minute_s=0.2, hour_s=0.2)
        await fs.workspaces.create("/w")
        await fs.shards.mkdir("/far", await fs.shards.add())
        for path in PATHS:
            await fs.write_bytes(f"{path}/f", os.urandom(SIZE))
            while not await is_recorded(core, f"{path}/f"):  # noqa: ASYNC110 - it has no event
                await asyncio.sleep(0.05)
        await moments.set_history(core, is_on=True, minute_s=8, hour_s=8)
        for path in PATHS:
            await fs.unlink(f"{path}/f")
        await fs.snapshots.create("/w", "later")


def test_history_retains_bytes_until_it_is_forgotten():
    with LocalCluster.start(1, history=True, settings={"worker.grace_ms": 1}) as cluster:
        assert json.loads(run(cluster, "volume", "show"))["history"]
        asyncio.run(lose_files(cluster))
        run(cluster, "gc", "run")
        run(cluster, "fsck", "--deep")
        shards = [json.loads(one) for one in run(cluster, "gc", "status", "--json").splitlines()]
        sizes = {row["path"]: row["size_bytes"] for one in shards for row in one["histories"]}
        assert sizes == {"/": 0, "/w": SIZE, "/far": SIZE}
        page = cluster.members[0].http_address
        until(lambda: b"\nnokv_history_bytes %d\n" % SIZE in probe(page, "/metrics")[1])
        retainers = shards[0]["space"]["retainers"]
        assert {one["name"]: one["size_bytes"] for one in retainers} == dict.fromkeys(PATHS, SIZE)
        told = "".join(run(cluster, *one["command"].split()[1:]) for one in retainers)
        assert "nokv workspace history" not in told
        assert "nokv snapshot delete later" in told
        with nokv.connect_sync(cluster.addresses) as fs:
            until(lambda: not fs.space().stored_bytes)
        run(cluster, "volume", "history", "off")
        assert not json.loads(run(cluster, "volume", "show"))["history"]
