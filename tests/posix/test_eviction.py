"""An operator finds the holder of a lock on a real mount, and evicts that mount."""

import json
import subprocess
import sys

import pytest
from tests.cluster.builds import released_before, unpack_released
from tests.posix.conftest import NOKV, RELEASE, Namespace

from nokv.local.cluster import LocalCluster
from nokv.types.formats import CLIENTS_FORMAT

pytestmark = [pytest.mark.fuse, pytest.mark.cluster, pytest.mark.mount, pytest.mark.timeout(200)]

HOLDER = """
import fcntl, os, sys

fd = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
fcntl.lockf(fd, fcntl.LOCK_EX)
os.write(fd, b"stored")
os.fsync(fd)
os.pwrite(fd, b"LATE", 0)
print(os.getpid(), flush=True)
sys.stdin.read()
try:
    os.fsync(fd)
except OSError:
    print("refused")
"""

NEXT = """
import fcntl, sys

with open(sys.argv[1], "r+") as file:
    fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    print(file.read())
"""


@pytest.fixture
def cluster():
    with LocalCluster.start(1) as found:
        yield found


@pytest.fixture
def space(cluster, tmp_path):
    with Namespace(cluster.addresses, tmp_path) as found:
        found.shell("mkdir /mnt/holder /mnt/other")
        yield found


def mount(space, name, prefix=""):
    space.shell(f"{prefix} {' '.join(NOKV)} mount --daemon --log {space.log} /mnt/{name}")


def hold(space):
    command = sys.executable, "-c", HOLDER, "/mnt/holder/f"
    return space.start(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)


def evict(space, cluster, client):
    return space.run(
        *NOKV, "evict", client, "--config", str(cluster.folder.node_path(1) / "node.toml")
    )


@pytest.mark.allow_logs("evicted")
def test_an_evicted_mount_loses_its_locks_and_writes(cluster, space):
    mount(space, "holder"), mount(space, "other")
    with hold(space) as holder:
        pid = int(holder.stdout.readline())
        lock = json.loads(space.nokv("locks", "/", "--json"))
        assert (lock["path"], lock["pid"], lock["client"]["mount"]) == ("/f", pid, "/mnt/holder")
        done = evict(space, cluster, lock["client"]["id"])
        assert done.returncode == 0, done.stderr
        assert "/f" in done.stdout
        assert space.run(sys.executable, "-c", NEXT, "/mnt/other/f").stdout == "stored\n"
        assert holder.communicate()[0] == "refused\n"
    assert space.run("mkdir", "/mnt/holder/d").returncode
    space.run(*NOKV, "umount", "/mnt/holder")
    mount(space, "holder")
    assert space.shell("mkdir /mnt/holder/d; cat /mnt/holder/f") == "stored"


@pytest.mark.skipif(RELEASE < (6, 9), reason="a reload needs Linux 6.9")
def test_a_reload_keeps_the_id(space):
    mount(space, "holder")
    ids = []
    for _ in range(2):
        with hold(space) as holder:
            holder.stdout.readline()
            ids.append(json.loads(space.nokv("locks", "/", "--json"))["client"]["id"])
            holder.communicate()
        space.nokv("mount", "--reload", "/mnt/holder")
    assert ids[0] == ids[1] != ""


def test_a_released_mount_is_listed_but_not_evicted(cluster, space, tmp_path):
    build = unpack_released(tmp_path / "released", released_before(CLIENTS_FORMAT)[-1])
    mount(space, "holder", f"PYTHONPATH={build['PYTHONPATH']}")
    with hold(space) as holder:
        holder.stdout.readline()
        lock = json.loads(space.nokv("locks", "/", "--json"))
        assert (lock["path"], lock["client"]["id"]) == ("/f", "")
        done = evict(space, cluster, lock["client"]["host"] or "-")
        assert done.returncode == 1
        assert "certs revoke" in done.stderr
        assert holder.communicate()[0] == ""
