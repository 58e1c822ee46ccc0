"""Two operators replace the admin secret and are interrupted, while nodes die and are cut off.

The peers have no TLS, so they depend on the secret too.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import random
import subprocess
import sys
import traceback
from contextlib import suppress
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from tests.simulation.whole import repeatable
from tests.simulation.whole.cluster import SETTINGS, Cluster
from tests.simulation.whole.loop import Loop
from tests.simulation.whole.run import Log

from nokv.client.admin import Admin
from nokv.client.cluster.node_routing import Router
from nokv.errors import ChangeRefused, NokvError
from nokv.server.keyring import Keyring, read_keyring
from nokv.types.reads import GetVolume
from nokv.types.values import Caller
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import Consistency, Query
from nokv.wire.secret import hello_with

FAULTS = 8
STALE = Query(Caller(), GetVolume(), Consistency.BOUNDED, 3_600_000)
BUGS = {
    "admin_is_not_confirmed": mock.patch("nokv.server.net.admin_auth.AdminAuth.may_send"),
    "secret_changes_without_a_node": mock.patch.object(Admin, "_await_stored"),
    "peers_accept_one_secret": mock.patch.object(
        Keyring, "is_peer_password", lambda self, shown: shown[:16] == self.peer_password[:16]
    ),
}


async def serving(cluster, secret):
    """Return how many processes answer a read of an operator."""

    async def serves(address, shard):
        with suppress(NokvError):
            hello = hello_with(secret.encode(), "", "")
            connection = await RpcConnection.connect(address, hello, shard=shard)
            try:
                return bool(await connection.call(STALE, timeout_s=5))
            finally:
                await connection.close()
        return False

    addresses = cluster.addresses.split(",")
    return sum(await asyncio.gather(*(serves(one, n) for one in addresses for n in (0, 1))))


async def rotate(cluster, node, meanwhile=lambda: None):
    """Do what the command does on a node, and check that the old secret has ended."""
    keyring = read_keyring(cluster._configs[node].data_dir)
    async with Admin(cluster.addresses, keyring.newest, timeout_s=5.0) as admin:
        new = await admin.begin_secret_change()
        meanwhile()
        await admin.finish_secret_change()
    assert not await serving(cluster, keyring.current), "the old secret still works"
    return new


async def harm(cluster, loop, rng):
    """Begin each fault just as an operator sends a command."""
    sending, send = asyncio.Event(), Admin._run
    mock.patch.object(Admin, "_run", lambda *call: sending.set() or send(*call)).start()
    for _ in range(FAULTS):
        for _ in range(rng.randint(1, 4)):
            sending.clear()
            await asyncio.wait_for(sending.wait(), 120)
        nodes = rng.sample(cluster.nodes, rng.choice((1, 1, 1, 2, 3)))
        for node in nodes:
            if rng.random() < 0.5:
                cluster.kill(node)
            else:
                loop.network.cut.update((other, node) for other in cluster.nodes if other != node)
        await asyncio.sleep(rng.uniform(0, 8))
        loop.network.cut.clear()
        cluster.start(*nodes)


async def leave_a_node_out(cluster, loop):
    """A follower misses the end of one change, and the beginning of the next one."""
    leader = cluster.leader_or(1)
    node = leader % 3 + 1
    ways = [(other, node) for other in cluster.nodes if other != node]
    await rotate(cluster, leader, lambda: loop.network.cut.update(ways))
    cluster.kill(node)
    loop.network.cut.clear()
    with pytest.raises(ChangeRefused):
        await rotate(cluster, leader)
    cluster.start(node)
    await check_all_follow(cluster)


async def check_all_follow(cluster):
    await asyncio.sleep(15)
    assert await serving(cluster, await rotate(cluster, 1)) == 6
    assert all(part.admins.keyring.is_complete for part in cluster.parts.values())


async def play(cluster, loop, rng):
    async def operate():
        while not harming.done():
            with suppress(NokvError, TimeoutError):
                async with asyncio.timeout(10 ** rng.uniform(-2, 3)):
                    await rotate(cluster, rng.choice(cluster.nodes))
            await asyncio.sleep(rng.random())

    cluster.start(*cluster.nodes)
    await cluster.place("/placed")
    await leave_a_node_out(cluster, loop)
    harming = asyncio.create_task(harm(cluster, loop, rng))
    await asyncio.gather(harming, operate(), operate())
    await check_all_follow(cluster)


def main(seed, folder, bug=""):
    gc.disable()  # Otherwise the finalizers of killed nodes would run at some time.
    rng, loop = random.Random(seed), Loop(random.Random(seed))
    repeatable.seal(loop, random.Random(f"{seed} secrets"))
    logging.basicConfig(level=logging.ERROR, handlers=[log := Log(loop, trace=False)])
    mock.patch("nokv.client.admin.Router", partial(Router, rng=rng)).start()
    if bug:
        BUGS[bug].start()
    cluster = Cluster(Path(folder), loop, rng, SETTINGS | {"auth.required": "true"})
    cluster.is_old = False
    loop.run_until_complete(loop.create_task(play(cluster, loop, rng)))
    assert not log.errors, log.errors


def failure(seed, folder, bug=""):
    command = [sys.executable, "-m", "tests.simulation.whole.test_admin_secret"]
    command += [str(seed), folder / str(seed), bug]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.stderr if done.returncode else ""


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_no_change_locks_out_a_node_or_the_operator(seed, tmp_path):
    assert not failure(seed, tmp_path)


@pytest.mark.planted("cluster", "bug")
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(bug, tmp_path):
    assert failure(0, tmp_path, bug)


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except BaseException:  # noqa: BLE001 - nothing may be finalized
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
