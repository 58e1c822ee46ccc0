"""A mount of a snapshot: what programs cost the mount and the cluster, and who may read it."""

from __future__ import annotations

import json
import random
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

import pytest
from tests.posix.conftest import Namespace
from tests.unit.client.loopback import Cluster, serving

import nokv
from nokv.host.mounts import STATS_XATTR

pytestmark = pytest.mark.fuse

OTHER: Final = "setpriv --reuid 1234 --regid 1234 --clear-groups"

WORK: Final = """cd $M; find . -type f | sort | xargs cat | sha256sum; grep -rc x . | sort | cksum
    ls -lR | cksum; cat link | cksum; test ! -e absent; test ! -e d/absent"""

LOCK_PAGES: Final = """import ctypes, mmap, pathlib, sys
paths = [one for one in pathlib.Path(sys.argv[1]).rglob("*") if one.is_file()]
files = [one.open() for one in paths if one.stat().st_size]
maps = [mmap.mmap(one.fileno(), 0, prot=mmap.PROT_READ) for one in files]
print(ctypes.CDLL(None).mlockall(1), flush=True)
sys.stdin.read()
"""
"""The kernel may evict any unlocked page. An invalidation by the mount drops locked ones too."""

ALLOW: Final = """import os, struct, sys
entries = (1, 6, 0), (2, 4, 1234), (4, 0, 0), (16, 4, 0), (32, 0, 0)
acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *one) for one in entries)
os.setxattr(sys.argv[1], "system.posix_acl_access", acl)
"""

CALLS: Final = """import errno, fcntl, mmap, os, sys
def error(call, *arguments):
    try:
        call(*arguments)
    except OSError as found:
        return errno.errorcode[found.errno]
os.chdir(sys.argv[1])
print(*(error(os.open, "large", flags) for flags in (os.O_WRONLY, os.O_RDWR, os.O_TRUNC)))
fd = os.open("large", os.O_RDONLY)
print(*(error(fcntl.flock, fd, kind) for kind in (fcntl.LOCK_SH, fcntl.LOCK_UN, fcntl.LOCK_EX)))
print(*(error(fcntl.lockf, fd, kind) for kind in (fcntl.LOCK_SH, fcntl.LOCK_UN)))
print(mmap.mmap(fd, 0, prot=mmap.PROT_READ)[:] == os.pread(fd, 1 << 30, 0), error(os.fsync, fd))
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, binding: str) -> Iterator[Cluster]:
    with serving(tmp_path_factory.mktemp(f"bucket-{binding}")) as (found, _):
        yield found


@pytest.fixture(scope="module")
def address(cluster: Cluster) -> str:
    """A cluster with the snapshot `s` of /data."""
    draw = random.Random(1).randbytes
    with nokv.connect_sync(cluster.addresses) as fs:
        fs.mkdir("/data/d", parents=True)
        for number, size in enumerate((0, 10, 4000, 5000, 100_000, 300_000) * 2):
            fs.write_bytes(f"/data/d/{number}", draw(size))
        fs.write_bytes("/data/large", draw(9_000_000))
        fs.symlink("d/4", "/data/link")
        fs.snapshots.create("/data", "s")
    return cluster.addresses


@pytest.fixture
def space(namespace: Namespace, check_log: Callable[..., None]) -> Namespace:
    check_log(namespace.log)
    return namespace


def requests(space: Namespace) -> Counter[str]:
    """Return how many requests of each kind the mount has answered."""
    code = f"import os; print(os.getxattr('{space.directory}', '{STATS_XATTR}').decode())"
    found = json.loads(space.run(sys.executable, "-SE", "-c", code).stdout)["operations"]
    return Counter({name: sum(one["counts"]) for name, one in found.items()})


@pytest.mark.more
def test_a_second_pass_costs_nothing(space: Namespace, cluster: Cluster, binding: str) -> None:
    space.mount("--subdir", "/data")
    expected = space.shell(WORK)
    space.unmount()
    space.mount("--snapshot", "s")
    assert space.shell(WORK) == expected
    command = sys.executable, "-SE", "-c", LOCK_PAGES, str(space.directory)
    with space.start(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as locker:
        assert locker.stdout.readline() == "0\n"
        assert space.shell(WORK) == expected
        before, reads = requests(space), cluster.reads
        script = "cat $M/link $M/large $M/d/* | wc -c; find $M | wc -l; test ! -e $M/absent"
        assert space.shell(script)
        if binding == "direct":
            assert set(requests(space) - before) <= {"statfs"}
            assert not {"open", "opendir", "flush", "release"} & set(before)
    # The kernel drops the names, inodes and pages of a mount when it is remounted.
    space.shell("mount -i -o remount,ro $M")
    script = "cd $M; find . -type f | sort | xargs cat | sha256sum; test ! -e d/absent"
    assert space.shell(script) == expected.splitlines(keepends=True)[0]
    assert requests(space)["read"] > before["read"]
    assert cluster.reads == reads
    space.unmount()


def test_calls_without_a_handle(space: Namespace, binding: str) -> None:
    space.mount("--snapshot", "s")
    done = space.run(sys.executable, "-SE", "-c", CALLS, str(space.directory))
    assert done.stdout.splitlines() == [
        "EROFS EROFS EROFS",
        "None None ENOLCK" if binding == "direct" else "None None None",
        "None None",
        "True None",
    ], done.stderr
    changes = "! true > $M/d/1 || echo cut; ! echo new >> $M/d/1 || echo written"
    assert space.shell(f"mount -i -o remount,rw $M; {changes}; wc -c < $M/d/1") == "10\n"
    space.unmount()


def readable(space: Namespace, user: str, names: str) -> list[str]:
    """Return the files that a user can read, after root has brought them into memory."""
    script = f"for name in {names}; do cat $M/$name 2> /dev/null || true; done"
    space.shell(script)
    return space.shell(f"{user} sh -c '{script}'").split()


@pytest.mark.mount
def test_modes_and_access_lists_hold(space: Namespace) -> None:
    space.mount()
    names = "open closed listed shut/below"
    space.shell(f"""mkdir -p $M/rights/shut; cd $M/rights; for f in {names}; do echo $f > $f; done
        chmod 600 closed; chmod 700 shut""")
    assert not space.run(sys.executable, "-c", ALLOW, f"{space.directory}/rights/listed").stderr
    space.nokv("snapshot", "create", "/rights", "--name", "rights")
    space.unmount()
    space.mount("--snapshot", "rights")
    assert readable(space, OTHER, names) == ["open", "listed"]
    assert readable(space, OTHER.replace("1234", "1235"), names) == ["open"]
    assert space.shell(f"ls $M/shut; ! {OTHER} ls $M/shut") == "below\n"
    space.unmount()
    space.mount("--snapshot", "rights", "--squash", "root")
    assert readable(space, "", names) == ["open"]
    space.unmount()


@pytest.mark.mount
def test_a_snapshot_below_a_closed_directory(space: Namespace, address: str) -> None:
    with nokv.connect_sync(address) as fs:
        fs.mkdir("/home/project", parents=True)
        fs.write_bytes("/home/project/f", b"private")
        fs.snapshots.create("/home/project", "private")
        fs.chmod("/home", 0o700)
    space.mount("--snapshot", "private")
    assert (readable(space, "", "f"), readable(space, OTHER, "f")) == (["private"], [])
    space.unmount()


@pytest.mark.more
@pytest.mark.allow_logs("deleted or expired")
def test_a_snapshot_that_ends(space: Namespace, address: str) -> None:
    with nokv.connect_sync(address) as fs:
        fs.snapshots.create("/data", "ending")
    space.mount("--snapshot", "ending")
    out = space.shell(f"""cd $M/d; cat * > /dev/null; exec 3< 4
        (cd /; {sys.executable} -m nokv snapshot delete ending > /dev/null)
        ! cat new 2>&1; ! cat 4 2>&1; ! cat $M/d/4 2>&1; wc -c <&3; cat <&3 | wc -c""")
    assert out.count("Stale file handle") == 3
    assert "100000" in out
    assert json.loads(space.nokv("stats", str(space.directory), "--json"))["errors"]["ESTALE"]
    space.unmount()
