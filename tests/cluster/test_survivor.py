"""`nokv backup restore --survivor` with the directories of real nodes."""

import shutil
from random import Random

import pytest
from tests import waiting
from tests.cluster.test_continuous import BODY, laptops
from tests.unit.backup.test_survivor import contents

from nokv.admin.survivor import open_survivor
from nokv.errors import DataDirectoryError
from nokv.local.folder import NodePorts, Store, node_toml, write_cluster
from nokv.local.ports import free_ports, release_ports
from nokv.server.datadir import lock, log_path, state_path

__all__ = ["laptops"]

pytestmark = [pytest.mark.cluster, pytest.mark.more]


@pytest.fixture
def rescue(laptops):
    """Return a function that restores the second laptop, without starting it."""
    _, new, _ = laptops
    ports = free_ports(3, Random())
    member, config = NodePorts(1, *ports), new.path / "node-1/node.toml"
    config.parent.mkdir(parents=True)
    config.write_text(node_toml(member, {"log.segment_bytes": 8 << 20}))

    def run(survivor, *more, fails=False):
        before = fails or contents(survivor)
        options = "--survivor", survivor, "--silence", "0s", "--json", *more
        done = new("backup", "restore", "bucket:latest", *options, fails=fails)
        assert fails or contents(survivor) == before
        if not fails:
            write_cluster(new.path, [member], Store("local", str(new.store)))
        return done

    yield run
    release_ports(ports)


def test_a_follower_has_the_files_that_the_backup_lacks(laptops, rescue):
    old, new, _ = laptops
    old.up("--shards", 2)
    old("mkdir", "--shard", 1, "/far")
    old.write("/a", "/far/a")
    old("backup", "status", "--wait")
    with old.connect() as fs:
        follower, other = sorted({1, 2, 3} - {fs.shards.list()[0].leader})
    survivor = old.path / f"node-{follower}/data"
    rescue(survivor, fails=True)  # it still runs
    assert not (new.path / "node-1/data").exists()
    old.folder.signal(other, 9)  # so that each acknowledgement needs the survivor
    with old.blocked(0), old.blocked(1):
        old.write("/b", "/far/b")
        old.kill()
    shutil.rmtree(state_path(survivor, 1))
    with open_survivor(survivor), pytest.raises(DataDirectoryError):
        lock(survivor / "shard-1")

    (made,) = rescue(survivor).json()
    assert [one["survivor_entries"] > 0 for one in made["reached"]] == [True, True]
    new.up()
    assert {*map(new.read, ("/a", "/far/a", "/b", "/far/b"))} == {BODY}
    new("volume", "adopt", "--gone", old.id)
    new.write("/c", "/far/c")
    new("fsck", "--deep")


def test_without_a_stream_a_compacted_log_continues_the_state(laptops, rescue):
    def is_compacted():
        with old.connect() as fs:
            for _ in range(16):
                fs.setxattr("/a", "user.filler", BODY[:60_000])
        return not (log_path(survivor) / f"{1:016x}.log").exists()

    old, new, _ = laptops
    survivor = old.path / "node-1/data"
    old.up("--nodes", 1, "--shards", 2)
    old("backup", "continuous", "off")
    old("mkdir", "--shard", 1, "/far")
    old.main("down", "--dir", old.path)
    config = old.path / "node-1/node.toml"
    config.write_text(config.read_text().replace("[log]", "[log]\nkeep_bytes = 0"))
    old.up()
    old.write("/a", "/far/a")
    waiting.until(is_compacted, within_s=60)
    old.write("/b")
    old.kill()

    rescue(survivor, fails=True)
    aside = (survivor / "shard-1").rename(old.path / "aside")
    rescue(survivor, "--unheld", fails=True)
    assert not old.objects("backups/**/restored-*")
    aside.rename(survivor / "shard-1")
    rescue(survivor, "--unheld")
    new.up()
    assert {*map(new.read, ("/a", "/far/a", "/b"))} == {BODY}
    new("volume", "adopt", "--gone", old.id)
    new("fsck", "--deep")


def test_a_shard_that_the_survivor_lacks_comes_from_the_stream(laptops, rescue):
    old, _, other = laptops
    old.up("--nodes", 1, "--shards", 2)
    old("mkdir", "--shard", 1, "/far")
    old.write("/a", "/far/a")
    old.main("down", "--dir", old.path)
    other.restore()
    other.kill()
    assert other.id in rescue(other.path / "node-1/data", fails=True).err
    shutil.rmtree(old.path / "node-1/data/shard-1")
    done = rescue(old.path / "node-1/data")
    assert "shard 1" in done.err
    assert done.json()[0]["files"] == 2
