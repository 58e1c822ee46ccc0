"""The requests of one rank's save and of one idle mount. A fleet multiplies each by thousands.

They are counted in another process, because a simulation replaces clocks and functions for good.
"""

import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import pytest
from tests.simulation.whole import fleet
from tests.simulation.whole.busy_loop import Costs
from tests.simulation.whole.fleet_clients import LOOK_S

from nokv.server.net import crowd

LOOKS = 3
IDLE_S = LOOKS * LOOK_S


async def count(job):
    """Return the requests of each phase: those to the leader, and those to followers."""
    found, rank, mount = {}, job.ranks[1], job.mounts[0]

    async def phase(label, client, work):
        await job.phase(label, work)
        found[label] = dict(client.process.to_leader), dict(client.process.to_followers)

    await job.on_all(job.clients, "start")
    await job.on_all(job.ranks, "prepare", 0)
    await asyncio.sleep(1)
    await phase("idle", mount, asyncio.sleep(IDLE_S))
    crowd.PATIENCE_MS = {2: 2000}
    await asyncio.sleep(LOOK_S)
    await phase("idle in a crowd", mount, asyncio.sleep(IDLE_S))
    await phase("first save", rank, job.checkpoint(0))
    await phase("second save", rank, job.checkpoint(1))
    found["commit"] = job.ranks[0].process.to_leader + job.ranks[0].process.to_followers
    return found


@pytest.fixture(scope="module")
def counts():
    command = [sys.executable, "-m", "tests.simulation.whole.test_requests"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def without_renewals(requests):
    return [{kind: n for kind, n in one.items() if kind != "Renew"} for one in requests]


@pytest.mark.more
def test_a_prepared_rank_saves_with_one_command(counts):
    assert without_renewals(counts["first save"]) == [{"Publish": 1}, {}]
    assert without_renewals(counts["second save"]) == [{"Atomic": 1}, {"BodyMap": 1}]


def test_a_commit_sends_no_read_for_each_rank(counts):
    assert [counts["commit"][kind] for kind in ("ListDamaged", "ListXattr", "ScanDir")] == [1, 1, 1]


def once_in(period_s):
    """Return how often something periodic occurs in an idle phase."""
    return pytest.approx(IDLE_S / period_s, abs=1)


def test_an_idle_mount_polls_once_for_each_look_if_the_nodes_are_crowded(counts):
    to_leader, to_followers = counts["idle in a crowd"]
    assert to_leader == {"PollRecalls": once_in(LOOK_S), "Renew": once_in(10)}
    assert to_followers == {"GetGenerations": once_in(2)}


def test_an_idle_mount_of_a_small_cluster_ends_its_leases_and_renews_often(counts):
    sent = sum(map(Counter, counts["idle"]), Counter())
    assert 2 * LOOKS <= sent.pop("PollRecalls") <= 4 * LOOKS
    assert sent.pop("Ping", 0) <= LOOKS
    assert dict(sent) == {"GetGenerations": once_in(2), "Renew": once_in(5)}


if __name__ == "__main__":
    time.thread_time = float  # The counts must not depend on the speed of this machine.
    with tempfile.TemporaryDirectory() as folder:
        print(json.dumps(fleet.simulate(Path(folder), 1, Costs(0.003, 0.0), count)), flush=True)
    os._exit(0)
