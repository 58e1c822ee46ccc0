"""Programs on a mount while processes die, stores fail and space ends."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import pytest
from tests.posix.conftest import NOKV, Namespace
from tests.unit.client.loopback import ROOT, Cluster, served, serving

from nokv.host.mounts import PROCESS_XATTR
from nokv.local.cluster import LocalCluster
from nokv.types.reads import ListSessions, SessionsReply

pytestmark = pytest.mark.fuse

LOST: Final = pytest.mark.allow_logs("changes of .* were lost", "(FLUSH|FSYNC|WRITE|READ): ")

SYNCING: Final = """
import os, sys
fd, number = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT), 0
while True:
    for number in range(number + 1, number + 101):
        os.write(fd, b"%07d\\n" % number)
    os.fsync(fd)
    print(number, flush=True)
"""

LOCKING: Final = """
import fcntl, os, sys
locked, free = (os.open(path, os.O_RDWR | os.O_CREAT) for path in sys.argv[1:])
fcntl.flock(locked, fcntl.LOCK_EX)
os.write(locked, b"lost")
os.write(free, b"kept")
print("written", flush=True)
sys.stdin.readline()
os.fsync(free)
try:
    os.write(locked, b"more")
except OSError as error:
    print(error.strerror)
"""


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    """Three nodes that the test may kill."""
    with LocalCluster.start() as found:
        yield found


# --- the mount ------------------------------------------------------------------------------------


def test_synced_bytes_survive_a_killed_mount(mount: Namespace) -> None:
    path = f"{mount.directory}/f"
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with mount.start(sys.executable, "-c", SYNCING, path, **pipes) as writer:
        assert writer.stdout is not None
        while int(writer.stdout.readline()) < 1000:
            pass
        mount.signal(signal.SIGKILL)
        rest, error = writer.communicate(timeout=60)
    assert "not connected" in error or "connection abort" in error
    synced = int(rest.split()[-1]) if rest else 1000
    mount.mount()
    mount.shell(f"seq -f %07.0f {synced} > /mnt/expected; cmp -n {8 * synced} $M/f /mnt/expected")


@pytest.mark.mount
@LOST
@pytest.mark.allow_logs("session .* has ended", "the locks of .* have ended")
def test_a_mount_that_was_paused_for_longer_than_its_session(
    tmp_path: Path, binding: str, check_log: Callable[..., None]
) -> None:
    """Another machine gets its lock. What was written without a lock is stored nevertheless."""
    bucket = tmp_path / "bucket"
    bucket.mkdir()
    with (
        serving(bucket) as (cluster, run),
        Namespace(cluster.addresses, tmp_path, binding) as namespace,
    ):
        check_log(namespace.log)
        namespace.mount()
        own, other = str(namespace.directory), "/mnt/other"
        script = "import os, sys; print(os.getxattr(*sys.argv[1:]).decode())"
        pid = namespace.run(sys.executable, "-c", script, own, PROCESS_XATTR).stdout
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        command = (sys.executable, "-c", LOCKING, f"{own}/locked", f"{own}/free")
        with namespace.start(*command, **pipes) as program:
            assert program.stdout is not None
            assert program.stdout.readline() == "written\n"
            namespace.shell(f"kill -STOP {pid}")
            run(lambda: expire_all(cluster))
            namespace.shell(f"""mkdir {other}
                {" ".join(NOKV)} mount {other} $OPTIONS --daemon --log {namespace.log}.2
                flock -w 30 {other}/locked true""")
            namespace.shell(f"kill -CONT {pid}")
            assert program.communicate("\n", timeout=60)[0] == "Input/output error\n"
        assert namespace.shell(f"cat {other}/free {other}/locked") == "kept"
        namespace.shell(f"{' '.join(NOKV)} umount {other}")
        namespace.unmount()


def expire_all(cluster: Cluster) -> None:
    """End all sessions, as the leader does when their clients are silent."""
    _, found = cluster.machine.read(ROOT, ListSessions(0, 100))
    assert isinstance(found, SessionsReply)
    for session in found.sessions:
        cluster.expire(session.session)


# --- the cluster ----------------------------------------------------------------------------------


@pytest.mark.cluster
@pytest.mark.mount
def test_a_killed_leader_costs_no_file(cluster: LocalCluster, tmp_path: Path, binding: str) -> None:
    with Namespace(cluster.addresses, tmp_path, binding) as namespace:
        namespace.mount()
        script = """for i in $(seq 300); do echo $i > $M/$i.new; mv $M/$i.new $M/$i
            test $i != 100 || echo a third; done"""
        with namespace.start("sh", "-ec", script, stdout=subprocess.PIPE) as writer:
            assert writer.stdout is not None
            assert writer.stdout.readline() == "a third\n"
            cluster.kill(cluster.leader())
            assert writer.wait(120) == 0
        assert namespace.shell("ls $M | wc -l; cat $M/* | sort -n | tail -1") == "300\n300\n"
        namespace.unmount()


@pytest.mark.cluster
@pytest.mark.mount
def test_a_relative_path_obeys_the_timeout(tmp_path: Path, binding: str) -> None:
    with LocalCluster.start(1) as alone, Namespace(alone.addresses, tmp_path, binding) as namespace:
        namespace.mount()
        script = f"cd $M; echo; read line; exec {sys.executable} -P -m nokv ls . --timeout 0.5"
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with namespace.start("sh", "-c", script, **pipes) as command:
            command.stdout.readline()
            alone.pause(1)
            _, error = command.communicate("\n", timeout=60)
        alone.resume(1)
        assert (command.returncode, str(namespace.directory) in error) == (1, True)
        namespace.unmount()


@pytest.mark.cluster
@pytest.mark.mount
def test_without_a_majority_programs_wait_and_then_fail(
    cluster: LocalCluster, tmp_path: Path, binding: str
) -> None:
    with Namespace(cluster.addresses, tmp_path, binding) as namespace:
        namespace.mount("--wait", "3")
        namespace.shell("echo before > $M/f")
        first, second, _ = cluster.nodes
        cluster.kill(first)
        cluster.kill(second)
        done = namespace.run("mkdir", f"{namespace.directory}/new")
        assert "Input/output error" in done.stderr
        cluster.restart(first)
        namespace.shell("cat $M/f; mkdir -p $M/new; echo after > $M/new/f")
        namespace.unmount()


# --- the object store -----------------------------------------------------------------------------


@pytest.mark.more
@pytest.mark.parametrize("away_s", [5, pytest.param(60, marks=pytest.mark.mount)])
def test_a_store_that_is_away(
    tmp_path: Path, binding: str, check_log: Callable[..., None], away_s: int
) -> None:
    """Programs wait for it, and lose nothing."""
    bucket, away = tmp_path / "bucket", tmp_path / "away"
    bucket.mkdir()
    with served(bucket) as address, Namespace(address, tmp_path, binding) as namespace:
        check_log(namespace.log)
        namespace.mount()
        namespace.shell("seq 100000 > $M/before")
        bucket.rename(away)
        writing = "seq 200000 > $M/after; sync $M/after; seq 100000 | cmp - $M/before"
        with namespace.start("sh", "-ec", writing) as program:
            with pytest.raises(subprocess.TimeoutExpired):
                program.wait(away_s)
            away.rename(bucket)
            assert program.wait(60) == 0
        namespace.unmount()
        namespace.mount()
        namespace.shell("seq 200000 | cmp - $M/after; seq 100000 | cmp - $M/before")
        namespace.unmount()


@pytest.mark.mount
def test_a_killed_program_does_not_wait_for_the_store(
    tmp_path: Path, binding: str, check_log: Callable[..., None]
) -> None:
    """The kernel closes its files. What it wrote is stored later."""
    bucket, away = tmp_path / "bucket", tmp_path / "away"
    bucket.mkdir()
    with served(bucket) as address, Namespace(address, tmp_path, binding) as namespace:
        check_log(namespace.log)
        namespace.mount()
        bucket.rename(away)
        script = """import os, sys
file = open(sys.argv[1], "wb", buffering=0)
file.write(bytes(100_000))
os.kill(os.getpid(), int(sys.argv[2]))"""
        for number in (signal.SIGKILL, signal.SIGTERM):
            path = f"{namespace.directory}/{number:d}"
            done = namespace.run(sys.executable, "-c", script, path, f"{number:d}", timeout_s=30)
            assert done.returncode == -number
        away.rename(bucket)
        namespace.unmount()
        namespace.mount()
        assert namespace.shell(
            "cd $M; cat 9 15 | tr -d '\\0' | wc -c; stat -c %s 9 15"
        ).split() == [
            *("0", "100000", "100000"),
        ]
        namespace.unmount()


@LOST
@pytest.mark.allow_logs("/f is damaged")
def test_a_damaged_object_is_an_error(
    tmp_path: Path, binding: str, check_log: Callable[..., None]
) -> None:
    """Programs never get its bytes."""
    bucket = tmp_path / "bucket"
    bucket.mkdir()
    with served(bucket) as address, Namespace(address, tmp_path, binding) as namespace:
        check_log(namespace.log)
        namespace.mount()
        namespace.shell("head -c 100000 /dev/zero > $M/f; echo fine > $M/g; sync $M")
        (stored,) = [path for path in (bucket / "blocks").rglob("*") if path.is_file()]
        stored.write_bytes(b"x" + stored.read_bytes()[1:])
        namespace.unmount()
        namespace.mount("--cache-dir", "")
        done = namespace.run("cat", f"{namespace.directory}/f")
        assert ("Input/output error" in done.stderr, done.stdout) == (True, "")
        assert namespace.shell("cat $M/g; stat -c %s $M/f") == "fine\n100000\n"
        stats = json.loads(namespace.nokv("stats", str(namespace.directory), "--json"))
        assert stats["damaged_reads"]
        namespace.unmount()


@pytest.mark.mount
@LOST
def test_a_full_store(tmp_path: Path, binding: str, check_log: Callable[..., None]) -> None:
    bucket = tmp_path / "bucket"
    bucket.mkdir()
    with served(bucket) as address, Namespace(address, tmp_path, binding) as namespace:
        check_log(namespace.log)
        namespace.shell(f"""cp -a {bucket} /mnt/saved; mount -t tmpfs -o size=3m small {bucket}
            cp -a /mnt/saved/. {bucket}""")
        namespace.mount()
        namespace.shell("head -c 1000000 /dev/urandom > $M/kept; cp $M/kept /mnt/kept")
        target = f"of={namespace.directory}/f"
        done = namespace.run("dd", "if=/dev/zero", target, "bs=8M", "count=1")
        assert "No space left on device" in done.stderr
        namespace.shell(f"""cmp $M/kept /mnt/kept; mount -o remount,size=30m {bucket}
            head -c 8000000 /dev/urandom > /mnt/new; cp /mnt/new $M/f; cmp $M/f /mnt/new""")
        namespace.unmount()


@pytest.mark.mount
@LOST
def test_a_quota(mount: Namespace) -> None:
    mount.shell(
        f"mkdir $M/small; sync $M; {' '.join(NOKV)} quota set --bytes 1M --entries 5 $TOP/small"
    )
    done = mount.run("dd", "if=/dev/zero", f"of={mount.directory}/small/f", "bs=2M", "count=1")
    assert "Disk quota exceeded" in done.stderr
    done = mount.run("sh", "-c", "for i in 1 2 3 4 5 6; do mkdir $M/small/$i || exit; done")
    assert "Disk quota exceeded" in done.stderr
    done = mount.run("fallocate", "-l", "2M", f"{mount.directory}/small/f")
    assert "Disk quota exceeded" in done.stderr
    # Shells ignore the errors of close(2), but not those of write(2).
    mount.shell(f"mkdir $M/text; sync $M; {' '.join(NOKV)} quota set --bytes 100 $TOP/text")
    write = "for i in 1 2 3 4 5 6 7; do echo 17 bytes of text >> $M/text/f || exit; done"
    done = mount.run("sh", "-c", write)
    assert done.returncode
    assert mount.shell("wc -l < $M/text/f") == "5\n"
