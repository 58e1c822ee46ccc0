"""Mounts of the last release and of this build work while their cluster is upgraded."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests.cluster.builds import released_before, unpack_released
from tests.cluster.test_upgrade import DEADLINE_S, equal_digests, released_cluster
from tests.posix.conftest import NOKV, RELEASE, Namespace
from tests.unit.client.loopback import served

import nokv
from nokv.types.formats import STATE_FORMAT

pytestmark = [pytest.mark.fuse, pytest.mark.cluster, pytest.mark.mount]

WRITER = """
n=0; exec 3>> /mnt/old-back/log 4>> /mnt/new-back/log
until [ -e /mnt/stop ]; do
    n=$((n + 1)); echo $n >&3; echo $n >&4; sync /mnt/old-back/log /mnt/new-back/log
    echo old $n > /mnt/old/shared/f; [ "$(cat /mnt/new/shared/f)" = "old $n" ]
    echo new $n > /mnt/new/shared/f; [ "$(cat /mnt/old/shared/f)" = "new $n" ]
    cat /mnt/old/quiet/f /mnt/new/quiet/f > /dev/null
    if rm /mnt/asked 2> /dev/null; then echo $n; fi
    sleep 0.1
done
echo $n"""


@pytest.mark.timeout(900)
def test_mounts_with_write_back_and_delegations_go_on(tmp_path: Path) -> None:
    build = unpack_released(tmp_path / "released", released_before(STATE_FORMAT)[-1])
    with (
        released_cluster(build, released_before(STATE_FORMAT)[-1], tmp_path / "cluster") as cluster,
        Namespace(cluster.addresses, tmp_path) as space,
        nokv.connect_sync(cluster.addresses) as fs,
    ):
        fs.mkdir("/shared")
        fs.publish("/quiet", {"f": b"before"})
        for name, path in (("old", build["PYTHONPATH"]), ("new", "")):
            fs.workspaces.create(f"/{name}")
            mount = f"PYTHONPATH={path} {' '.join(NOKV)} mount --daemon --log {space.log}"
            space.shell(f"""mkdir /mnt/{name} /mnt/{name}-back
                {mount} /mnt/{name} --cache-metadata
                {mount} /mnt/{name}-back --write-back --subdir /{name}""")
        with space.start("sh", "-ec", WRITER, stdout=subprocess.PIPE) as writer:

            def wait_for_work() -> None:
                for _ in range(3):
                    space.shell("touch /mnt/asked")
                    assert writer.stdout.readline(), space.log.read_text()

            try:
                for node in cluster.nodes:
                    wait_for_work()
                    assert cluster.stop(node) == 0
                    cluster.restart(node, DEADLINE_S)
                cluster.wait_upgraded(DEADLINE_S)
                wait_for_work()
                fs.write_bytes("/quiet/f", b"after")
                assert space.shell("cat /mnt/old/quiet/f /mnt/new/quiet/f") == "after" * 2
                if RELEASE >= (6, 9):
                    shutil.rmtree(tmp_path / "released")  # so the successors are of this build
                    for directory in ("/mnt/old", "/mnt/old-back"):
                        space.nokv("mount", "--reload", directory)
                    wait_for_work()
            finally:
                space.shell("touch /mnt/stop")
                last = writer.communicate()[0]
        for name in ("old", "new"):
            space.nokv("umount", f"/mnt/{name}")
            space.nokv("umount", f"/mnt/{name}-back")
            assert [*map(int, fs.read_bytes(f"/{name}/log").split())] == [*range(1, int(last) + 1)]
            assert not fs.workspaces.is_incomplete(f"/{name}")
        asyncio.run(equal_digests(cluster))


MODES = {
    "plain": "--subdir /w",
    "uncached": "--subdir /w --uncached",
    "cached": "--subdir /w --cache-metadata --cache-dir /mnt/disk --cache-size 256MiB",
    "write-back": "--subdir /w --write-back",
    "snapshot": "--snapshot s",
    "squashed-snapshot": "--snapshot s --squash root",
}

HOLDER = """
import fcntl, os, sys
os.chdir(sys.argv[1])
writes = "snapshot" not in sys.argv[1]
readers, listing = [open("large", "rb", 0)], os.scandir("many")
names = [next(listing).name]
if writes:
    readers.append(open(".nokv/snapshots/s/large", "rb", 0))
    log, unnamed = open("log", "wb", 0), open("gone", "w+b", 0)
    fcntl.flock(log, fcntl.LOCK_EX)
    os.unlink("gone")
    log.write(b"before ")
    unnamed.write(b"kept")
print(flush=True)
input()
assert all(one.read() == b"x" * 300_000 for one in readers)
assert sorted(map(int, names + [one.name for one in listing])) == [*range(700)]
if writes:
    assert os.system("flock -n log true")
    os.posix_fadvise(unnamed.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    assert os.pread(unnamed.fileno(), 9, 0) == b"kept"
    log.write(b"after")
    os.rename("log", os.path.basename(sys.argv[1]))
    log.close()
    unnamed.close()
"""


@pytest.mark.skipif(RELEASE < (6, 9), reason="a reload needs Linux 6.9")
def test_this_build_takes_over_a_released_mount_in_every_mode(tmp_path: Path) -> None:
    build = unpack_released(tmp_path / "released", released_before(STATE_FORMAT)[-1])
    (tmp_path / "bucket").mkdir()
    with (
        served(tmp_path / "bucket") as address,
        Namespace(address, tmp_path) as space,
        nokv.connect_sync(address) as fs,
    ):
        fs.workspaces.create("/w")
        fs.write_bytes("/w/large", b"x" * 300_000)
        fs.publish("/w/many", {str(number): b"" for number in range(700)})
        fs.snapshots.create("/w", "s")
        mount = f"PYTHONPATH={build['PYTHONPATH']} {' '.join(NOKV)} mount --daemon"
        for mode, options in MODES.items():
            space.shell(f"mkdir /mnt/{mode}; {mount} /mnt/{mode} --log {space.log} {options}")
        keepers = space.shell("cat /proc/[0-9]*/cmdline").count(str(tmp_path / "released"))
        assert keepers == len(MODES)
        kept = space.run(*NOKV, "mount", "--reload", "/mnt/cached")
        assert (kept.returncode, kept.stdout) == (1, ""), "its installation is still the old one"
        shutil.rmtree(tmp_path / "released")  # so the successors are of this build
        for mode in MODES:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            with space.start(sys.executable, "-c", HOLDER, f"/mnt/{mode}", **pipes) as holder:
                assert holder.stdout.readline(), mode
                space.nokv("mount", "--reload", f"/mnt/{mode}")
                holder.communicate("\n")
            assert holder.returncode == 0, mode
            stats = json.loads(space.nokv("stats", "--json", f"/mnt/{mode}"))
            assert (stats["reloads"], stats["restarts"]) == (1 + (mode == "cached"), 0)
            assert (stats["write_back"] is not None) == (mode == "write-back")
            assert stats["delegations"] is not None or mode != "cached"
            space.nokv("umount", f"/mnt/{mode}")
            assert "snapshot" in mode or fs.read_bytes(f"/w/{mode}") == b"before after"
        assert not space.log.read_text()
