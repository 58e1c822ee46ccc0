"""Continuous backup with real nodes and the command line."""

import asyncio
import json
import os
import shutil
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from pathlib import Path

import pytest
from tests import waiting
from tests.cluster.conftest import Done, client

from nokv import connect, connect_sync
from nokv.cli.main import main
from nokv.client.cluster.continuous_backup import set_switch
from nokv.concurrency.tasks import in_parallel
from nokv.errors import ForeignVolume
from nokv.local.cluster import LocalCluster
from nokv.local.folder import ClusterFolder
from nokv.server.datadir import read_identity

pytestmark = [pytest.mark.cluster, pytest.mark.long]

BODY = os.urandom(100_000)

wait_until = partial(waiting.until, within_s=120)


class Laptop:
    """A cluster of `nokv up`, which collects at once."""

    def __init__(self, path, capfd):
        self.path, self.store, self._capfd = path, path.with_name("bucket"), capfd

    def main(self, *arguments, fails=False):
        self._capfd.readouterr()
        done = Done(main([*map(str, arguments)]), *self._capfd.readouterr())
        assert fails is None or bool(done.code) == fails, done
        return done

    def up(self, *arguments, fails=False):
        place = "--dir", self.path, "--store", f"local:{self.store}"
        return self.main("up", "--free-ports", *place, *arguments, fails=fails)

    def restore(self, *arguments, source="bucket:latest", fails=False):
        return self.up("--restore", source, "--nodes", 1, *arguments, fails=fails)

    def __call__(self, *arguments, fails=False):
        return self.main(*arguments, "--config", self.path / "node-1/node.toml", fails=fails)

    @property
    def folder(self):
        return ClusterFolder(self.path)

    @property
    def id(self):
        return read_identity(self.path / "node-1/data").cluster.cluster

    def connect(self):
        return connect_sync(self.folder.addresses, token=self.folder.token)

    def write(self, *paths):
        with self.connect() as fs:
            for path in paths:
                fs.write_bytes(path, BODY)

    def read(self, path):
        with self.connect() as fs:
            return fs.read_bytes(path) if fs.exists(path) else None

    def client(self, *arguments, fails=False):
        return self.main(*arguments, "--cluster", self.folder.addresses, fails=fails)

    def kill(self):
        for member in self.folder.members:
            self.folder.signal(member.node, 9)
            self.folder.wait_gone(member.node)
        self.main("down", "--dir", self.path)

    def objects(self, pattern):
        return sorted(path for path in self.store.glob(pattern) if path.is_file())

    @contextmanager
    def blocked(self, shard):
        """Let all requests for a shard's stream fail."""
        (folder,) = self.store.glob(f"streams/{self.id}-*/{shard:04x}")
        aside = folder.rename(self.store.with_name(f"aside-{shard}"))
        folder.touch()
        yield
        folder.unlink()
        aside.rename(folder)


@pytest.fixture
def laptops(tmp_path, capfd, monkeypatch):
    settings = {"worker.grace_ms": 1, "worker.sweep_interval_ms": 500, "log.segment_bytes": 8 << 20}
    settings["sessions.start_history"] = False  # these tests count what backups retain
    monkeypatch.setattr("nokv.cli.admin.up_down._settings", lambda _: settings)
    monkeypatch.delenv("NOKV_CLUSTER", raising=False)
    made = [Laptop(tmp_path / name, capfd) for name in "abc"]
    yield made
    for one in made:
        if (one.path / "cluster.json").exists():
            one.kill()


def retained(laptop):
    with laptop.connect() as fs:
        return {one.kind: one.size_bytes for one in fs.space().retainers}


@pytest.mark.long(keep=1)
def test_stopped_nodes_have_shipped_all_and_another_machine_continues(laptops):
    old, new, newest = laptops
    old.up("--shards", 2)
    old("mkdir", "--shard", 1, "/far")
    old.write("/a", "/far/b")
    old.folder.stop()
    new.restore("--nodes", 2)
    assert new.read("/a") == new.read("/far/b") == BODY
    with new.connect() as fs:
        assert [one.nodes for one in fs.shards.list()] == [(1, 2), (1, 2)]
    new("volume", "adopt", "--gone", old.id)
    wait_until(lambda: not new.objects(f"streams/{old.id}-*/*/*"))
    new.write("/far/c")
    wait_until(lambda: not any(one["lag_s"] for one in new("backup", "status", "--json").json()))
    new.kill()
    newest.restore()
    assert newest.read("/a") == newest.read("/far/c") == BODY
    newest("fsck", "--deep")


def test_a_drill_retains_its_files_until_it_is_gone_and_its_changes_need_a_choice(laptops):
    original, drill, other = laptops
    original.up("--nodes", 1)
    original.write("/a")
    (block,) = original.objects("blocks/**/*")
    original("backup", "status", "--wait")
    original("backup", "verify", "bucket:latest")
    drill.restore()
    original.write("/a", "/b", "/b")
    original("gc", "run")
    wait_until(lambda: len(original.objects("blocks/**/*")) == 3)
    wait_until(lambda: retained(original) == {"drill": len(BODY)})
    wait_until(lambda: drill.id in "".join(original("status")[1:]))
    assert drill.id in original("gc", "pending").out
    assert drill.read("/a") == BODY
    drill.write("/drill")
    drill("backup", "status", "--wait")
    assert "--abandon" in drill("volume", "adopt", "--gone", original.id, fails=True).err
    assert drill.id in other.restore(fails=True).err
    other.restore(source=f"bucket:latest/{original.id}")
    (mark,) = original.objects(f"backups/**/restored-{other.id}.json")
    mark.write_text('{"format":1}')
    original.write("/b")
    wait_until(lambda: original("gc", "run", fails=None).code)  # once the grace period has passed
    assert other.id in "".join(original("gc", "run", fails=True)[1:])
    assert (other.read("/b"), other.read("/drill")) == (BODY, None)
    drill.kill()
    other.kill()
    original("backup", "release", "--gone", "0" * 32, fails=True)
    original("backup", "release", "--gone", drill.id, "--gone", other.id)
    original("gc", "run")
    assert not block.exists()


def test_a_removed_directory_returns_into_the_running_cluster(laptops, tmp_path):
    original, rescue, _ = laptops
    original.up("--nodes", 1)
    original("backup", "continuous", "on", "--keep", "24h")
    original("mkdir", "/team")
    original.write("/team/a")
    original("backup", "status", "--wait")
    before = datetime.now().astimezone().replace(tzinfo=None)
    original.client("rm", "-r", "/team")
    original("gc", "run")
    (status,) = original("backup", "status", "--wait", "--json").json()
    assert 0 < status["earliest_ns"] < before.timestamp() * 1e9
    assert retained(original) == {"history": len(BODY)}
    rescue.restore("--until", "1h", fails=True)
    rescue.restore("--until", before)
    original("backup", "continuous", "on", "--keep", "0s")
    original("gc", "run")
    rescue.client("get", "-r", "/team", tmp_path / "team")
    original.client("publish", tmp_path / "team", "/team")
    assert original.read("/team/a") == BODY


def test_a_copy_whose_log_is_ahead_of_its_objects_has_a_complete_moment(laptops):
    old, newest, complete = laptops
    old.up("--nodes", 1, "--shards", 2)
    old("mkdir", "--shard", 1, "/far")
    old.write("/a", "/far/a")
    mirrored = old.objects("blocks/**/*")
    old.write("/far/late", "/b")
    old("backup", "create", "--name", "late")
    old.main("down", "--dir", old.path)
    for one in {*old.objects("blocks/*/0001*/**/*")} - {*mirrored}:
        one.unlink()
    shutil.rmtree(old.store / "streams/switches")
    newest.store = complete.store = old.store.rename(old.store.with_name("copy"))
    for source in ("late", "bucket:latest"):
        verify = "backup", "verify", source, "--store", f"local:{newest.store}"
        assert "/far/late" in newest.main(*verify, fails=True).out
    assert "/far/late" in newest.restore(fails=True).err
    assert newest.read("/b") == BODY
    complete.restore("--until", "complete")
    assert [*map(complete.read, ("/a", "/far/a", "/far/late", "/b"))] == [BODY, BODY, None, None]
    complete.write("/c", "/far/c")
    assert not old.store.exists()


def test_while_shipping_fails_nothing_is_collected_and_a_move_keeps_its_source(laptops):
    old, new, _ = laptops
    old.up("--nodes", 1, "--shards", 2)
    old("mkdir", "--shard", 1, "/far")
    old.write("/a", "/far/b")
    old("backup", "status", "--wait")
    with old.blocked(1):
        old.write("/far/b")
        old("gc", "run", fails=True)
        old.client("mv", "/a", "/far/a", "--timeout", 3, fails=True)
        old("backup", "status", "--wait", "--timeout", 1, fails=True)
        old.folder.stop()
    lines = map(json.loads, old.folder.log_tail(1, 100).splitlines())
    assert any(one["level"] == "warning" and "continuous" in one["message"] for one in lines)
    new.restore()
    assert new.read("/a") == new.read("/far/b") == BODY


def test_the_state_before_damage_names_its_broken_files_and_keeps_new_directories(laptops):
    old, new, _ = laptops
    old.up("--nodes", 1, "--shards", 2)
    old.write("/kept", "/replaced")
    old("gc", "run")
    before = old.objects("streams/*/0000/log-*")
    old.write("/replaced")
    old("mkdir", "--shard", 1, "/far")
    old.write("/far/b")
    old("gc", "run")
    old.kill()
    segment = old.objects("streams/*/0000/log-*")[len(before)]
    segment.write_bytes(segment.read_bytes()[:-1])
    verify = "backup", "verify", "bucket:latest", "--store", f"local:{old.store}"
    assert segment.name in new.main(*verify, fails=True).err
    assert segment.name in new.restore(fails=True).err
    assert not old.objects("backups/**/*")
    report = new.restore("--accept-damage", fails=True).err
    assert "/replaced" in report
    (found,) = (word for word in report.split() if word.startswith("/lost+found"))
    assert new.read("/kept") == new.read(f"{found}/b") == BODY
    new("mkdir", "--shard", 1, "/next")
    new.write("/next/c")


def test_a_shard_without_a_stream_is_restored_only_if_that_is_accepted(laptops):
    old, new, _ = laptops
    old.up("--nodes", 1, "--shards", 2)
    old("mkdir", "--shard", 1, "/far")
    old.main("down", "--dir", old.path)
    shutil.rmtree(*old.store.glob("streams/*/0001"))
    new.restore(fails=True)
    new.restore("--accept-damage")
    wait_until(lambda: not main(["mkdir", "/far/a", "--cluster", new.folder.addresses]))
    new("volume", "adopt", "--gone", old.id)
    new("fsck", "--deep")


def test_a_log_and_an_image_that_exceed_an_object(laptops):
    async def fill():
        async with connect(old.folder.addresses) as fs:
            data = BODY[: fs.volume.inline_max]
            paths = [f"/{number}" for number in range((12 << 20) // len(data))]
            await in_parallel(paths, lambda path: fs.write_bytes(path, data), 64)

    old, _, _ = laptops
    old.up("--nodes", 1)
    old("backup", "status", "--wait")
    with old.blocked(0):
        asyncio.run(fill())
    for _ in range(2):
        old("backup", "status", "--wait")
        (found,) = old("backup", "verify", "bucket:latest", "--json").json()
        assert found["reached"][0]["version"] > 1000
        old("backup", "continuous", "on", "--new")


def test_off_withdraws_the_stream_and_survives_a_restart(laptops):
    old, new, _ = laptops
    old.up("--nodes", 1)
    old.write("/a", "/a")
    old("backup", "continuous", "off")
    old("gc", "run")
    new.restore(fails=True)
    wait_until(lambda: not old.objects("streams/*/0000/*"))
    old.main("down", "--dir", old.path)
    old.up()
    assert "nokv backup continuous on" in old.client("doctor").out
    old("backup", "continuous", "on")
    old.main("down", "--dir", old.path)
    new.restore()
    assert new.read("/a") == BODY


def backup_level(laptop):
    found = laptop.client("doctor", "--json").json()
    return next(one["level"] for one in found if one["subject"] == "continuous backup")


@pytest.mark.long
def test_doctor_approves_only_a_backup_that_works_on_each_shard(laptops):
    old, _, _ = laptops
    old.up("--nodes", 1, "--shards", 2)
    old("mkdir", "--shard", 1, "/far")
    wait_until(lambda: backup_level(old) == "ok")
    with old.blocked(1):
        old.write("/far/a")
        wait_until(lambda: backup_level(old) == "warning")


@pytest.mark.more
def test_doctor_does_not_approve_a_backup_that_never_ran(laptops):
    old, _, _ = laptops
    old.up("--nodes", 1)
    old("backup", "continuous", "off")
    old.main("down", "--dir", old.path)
    config = old.path / "node-1/node.toml"
    config.write_text(config.read_text().replace("[worker]", "[worker]\nenabled = false"))
    old.up()

    async def switch_on():
        async with connect(old.folder.addresses, token=old.folder.token) as fs:
            await set_switch(fs.core, is_on=True)

    asyncio.run(switch_on())
    assert backup_level(old) == "warning"


def test_a_disk_that_was_set_back_refuses_writes_until_the_operator_decides(laptops, tmp_path):
    old, _, _ = laptops
    old.up("--nodes", 1)
    old.main("down", "--dir", old.path)
    shutil.copytree(old.path / "node-1/data", tmp_path / "copy")
    old.up()
    old.write("/a")
    old.main("down", "--dir", old.path)
    shutil.rmtree(old.path / "node-1/data")
    (tmp_path / "copy").rename(old.path / "node-1/data")
    stored = old.objects("**/*")
    with LocalCluster(old.folder) as cluster:
        cluster.start_node(1)
        wait_until(lambda: "bucket:latest" in str(cluster.status(1)))
        with pytest.raises(ForeignVolume):
            old.write("/b")
        assert old.objects("**/*") == stored
        old("backup", "continuous", "on", "--new")
        cluster.wait_ready()
        old.write("/b")
        old("backup", "status", "--wait")


@pytest.mark.parametrize("end", ["stop", "lose the followers"])
def test_a_leader_with_tls_ships_its_last_changes_without_a_majority(end):
    async def write():
        async with client(cluster) as fs:
            await fs.shards.mkdir("/far", await fs.shards.add())
            leader = (await fs.shards.list())[1].leader
            await fs.write_bytes("/far/a", b"the last words")
        return leader

    def is_shipped():
        found = Path(cluster.folder.store.bucket).glob("streams/*/0001/log-*")
        return any(b"the last words" in one.read_bytes() for one in found)

    with LocalCluster.start(2, tls=True) as cluster:
        leader = asyncio.run(write())
        if end == "stop":
            cluster.folder.stop()
            assert is_shipped()
        else:
            cluster.kill(3 - leader)
            wait_until(is_shipped)
