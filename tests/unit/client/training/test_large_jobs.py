"""Only the ranks of large jobs get long sessions, and no restarted job waits for those."""

import asyncio
import random

import pytest
from tests.unit.client.loopback import client

from nokv.client import ClientConfig, sync
from nokv.client.datasets import manifest, stored_manifests
from nokv.client.training.large_jobs import job_config, prepare_save, preparing_delay_s
from nokv.types.clients import ListLocks, LocksReply
from nokv.types.commands import ReserveNames
from nokv.types.limits import SESSION_TTL_NS_DEFAULT
from nokv.types.values import At

KEY = "0" * 32


@pytest.mark.parametrize(
    ("ranks", "token", "ttl_s"),
    [
        (1, "", 30),
        (960, "", 30),
        (8000, "", 250),
        (10**6, "", 600),
        (8000, "nokvt_" + "a" * 40, 30),
    ],
)
def test_a_session_grows_with_its_job_unless_it_has_a_token(monkeypatch, ranks, token, ttl_s):
    monkeypatch.setenv("WORLD_SIZE", str(ranks))
    monkeypatch.setenv("NOKV_CLUSTER", "127.0.0.1:1")
    monkeypatch.setattr(sync, "find_token", lambda: token)
    config = sync.own_client()._owner._connecting.keywords["config"] or ClientConfig()
    assert config.session_ttl_s == ttl_s


def test_only_a_large_job_prepares_its_saves_within_a_minute():
    rng = random.Random(1)
    assert preparing_delay_s(8, rng) is None
    delays_s = [preparing_delay_s(8000, rng) for _ in range(100)]
    assert 20 < min(delays_s) < 30
    assert 50 < max(delays_s) < 60


def test_a_prepared_client_stores_a_file_with_one_command():
    async def main():
        async with client() as (running, fs):
            await prepare_save(fs.core, "/missing/run")
            before = running.machine.version
            await fs.write_bytes("/file", bytes(5000))
            assert running.machine.version == before + 1

    asyncio.run(main())


def test_the_builder_of_a_manifest_locks_it_in_a_short_session():
    async def main():
        async with client(config=job_config(8000)) as (running, fs):
            running.internal(ReserveNames())
            holders = []

            async def build():
                (lock,) = (await fs.core.read(ListLocks(At()), LocksReply)).rows
                holders.append(lock.session)
                assert running.session(lock.session).ttl_ns == SESSION_TTL_NS_DEFAULT
                return await manifest.build(fs.core, fs.at("data"), "/data", "*", KEY)

            await fs.workspaces.create("/data")
            await fs.write_bytes("/data/sample", b"bytes")
            await fs.snapshots.create("/data", "data")
            snapshot = await fs.snapshots.get("data")
            for _ in range(2):
                await stored_manifests.load_or_build(fs.core, snapshot, KEY, build, b"")
            assert len(holders) == 1
            assert running.session(holders[0]).died

    asyncio.run(main())
