"""Mounts with `--cache-metadata`: what they save, whom they delay, and that they remain exact."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

import pytest
from tests import waiting
from tests.cluster.builds import unpack_released
from tests.posix.conftest import NOKV, Namespace
from tests.posix.test_machines import REPLACED
from tests.posix.test_snapshot_mounts import ALLOW, OTHER
from tests.unit.client.loopback import serving

import nokv
from nokv.client.sync import Client
from nokv.host.mounts import KEEPER_XATTR, PROCESS_XATTR, STATS_XATTR
from nokv.local.cluster import LocalCluster
from nokv.types.formats import RELEASED_FORMATS

pytestmark = pytest.mark.fuse

CACHED: Final = "--cache-metadata"
DEADLINE_S: Final = 60.0
"""Only a hang lasts so long, also on a busy machine."""

WARM: Final = f"""
import json, os, sys, time
mount, *paths = sys.argv[1:]
def hits():
    return json.loads(os.getxattr(mount, "{STATS_XATTR}"))["metadata_hits"]
def read(path):
    with open(path, "rb") as file:
        file.read()
for path in paths:
    before = 0
    while not before or hits() - before < 20:
        time.sleep(0.01)
        before = hits()
        for _ in range(20):
            read(os.path.join(mount, path))
"""
"""Opens files until memory answers."""

MAPPED: Final = """
import mmap, os, sys
with open(sys.argv[1] + "/mapped", "rb") as file:
    pages = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
    for line in sys.stdin:
        while line == "changed\\n" and (pages[:3] == b"old" or os.stat(sys.argv[2]).st_size == 3):
            os.sched_yield()
        print(pages[:3].decode(), os.stat(sys.argv[2]).st_size, flush=True)
"""

LONG_LIFETIMES: Final = """
from nokv_fuse.metadata.cache import Cache

init = Cache.__init__
Cache.__init__ = lambda self, valid_s, *more: init(self, 3600.0, *more)
"""
"""With this, the kernel learns of a change only if the mount notifies it."""

until = partial(waiting.until, within_s=DEADLINE_S, pause_s=0.02)


@pytest.fixture(scope="module")
def cluster(binding: str) -> Iterator[LocalCluster]:
    """A real node for each binding."""
    del binding
    with LocalCluster.start(1) as found:
        yield found


@pytest.fixture(scope="module")
def address(cluster: LocalCluster) -> str:
    return cluster.addresses


@pytest.fixture
def fs(address: str) -> Iterator[Client]:
    with nokv.connect_sync(address) as found:
        yield found


@pytest.fixture
def space(namespace: Namespace, check_log: Callable[..., None]) -> Namespace:
    check_log(namespace.log)
    return namespace


def counter(cluster: LocalCluster, name: str) -> int:
    status = cluster.status(1, DEADLINE_S)
    assert status is not None
    return int(status["counters"][name])


def warm(space: Namespace, *paths: str) -> None:
    command = (sys.executable, "-SE", "-c", WARM, str(space.directory), *paths)
    done = space.run(*command, timeout_s=DEADLINE_S)
    assert done.returncode == 0, done.stderr


def test_a_warm_epoch_sends_no_read(tmp_path: Path, binding: str) -> None:
    """And the next one after a change is exact. The mount has `--subdir`."""
    files = {f"{folder}/{n}": b"old" * 1000 * n for folder in ("a", "a/b") for n in range(4)}
    epoch = "cd $M; cat a/[0-3] a/b/* | cksum; ls -lR | cksum; ! cat a/absent 2> /dev/null"
    with (
        serving(tmp_path) as (cluster, _),
        Namespace(cluster.addresses, tmp_path, binding) as space,
        nokv.connect_sync(cluster.addresses) as fs,
    ):
        fs.publish("/data", files)
        space.mount(CACHED, "--subdir", "/data")
        first = space.shell(epoch)

        def is_free() -> bool:
            reads = cluster.reads
            assert space.shell(epoch) == first
            return cluster.reads == reads

        until(is_free)
        fs.write_bytes("/data/a/b/1", b"new ")
        fs.write_bytes("/data/a/absent", b"there")
        assert space.shell("cat $M/a/b/1 $M/a/absent") == "new there"
        assert cluster.recalls.held_total == 2
        space.unmount()
        assert cluster.recalls.holders == 0


@pytest.mark.mount
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_a_silent_holder_only_delays_a_writer(
    space: Namespace, cluster: LocalCluster, fs: Client, number: signal.Signals
) -> None:
    top = f"/silent-{number.name}"
    fs.publish(top, {"d/f": b"old"})
    space.mount(CACHED, "--subdir", top)
    whom = KEEPER_XATTR if number == signal.SIGKILL else PROCESS_XATTR
    code = f"import os; print(int(os.getxattr('{space.directory}', '{whom}')))"
    process = space.run(sys.executable, "-c", code).stdout.strip()
    warm(space, "d/f")
    space.shell(f"! cat $M/d/new; kill -{number.value} {process}")
    held = counter(cluster, "commands_held")
    fs.write_bytes(f"{top}/d/f", b"changed ")
    fs.write_bytes(f"{top}/d/new", b"there")
    until(lambda: counter(cluster, "commands_held") > held)
    until(lambda: counter(cluster, "delegation_holders") == 0)
    if number == signal.SIGSTOP:
        # The requests wait in the kernel, so they compete with the first poll.
        script = f"cat $M/d/f > /mnt/f & cat $M/d/new > /mnt/new & sleep 0.1; kill -CONT {process}"
        assert space.shell(f"{script}; wait; cat /mnt/f /mnt/new") == "changed there"
        space.unmount()


@pytest.mark.mount
def test_changes_of_others_reach_the_kernel(
    space: Namespace, cluster: LocalCluster, fs: Client, tmp_path: Path
) -> None:
    fs.publish("/notified", {"d/mapped": b"old" * 3000, "d/grown": b"old"})
    (tmp_path / "sitecustomize.py").write_text(LONG_LIFETIMES)
    own, options = str(space.directory), ("--daemon", "--log", str(space.log), *space.binding)
    mounted = space.run("env", f"PYTHONPATH={tmp_path}", *NOKV, "mount", own, CACHED, *options)
    assert mounted.returncode == 0, mounted.stderr
    warm(space, "notified/d/mapped", "notified/d/grown")
    command = (sys.executable, "-c", MAPPED, f"{own}/notified/d", f"{own}/notified/d/grown")
    with (
        Namespace(cluster.addresses, tmp_path) as other,
        space.start(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader,
    ):
        assert reader.stdin is not None
        assert reader.stdout is not None
        other.mount()
        print("before", file=reader.stdin, flush=True)
        assert reader.stdout.readline() == "old 3\n"
        other.shell("cd $M/notified/d; printf new 1<> mapped; printf er >> grown")
        try:
            assert reader.communicate("changed\n", DEADLINE_S)[0] == "new 5\n"
        finally:
            reader.kill()
        other.unmount()
    space.unmount()


@pytest.mark.mount
def test_a_watch_leaves_readers_the_file_that_a_publish_replaces(
    space: Namespace, fs: Client
) -> None:
    fs.publish("/replaced", {"weights": b"old"})
    space.mount(CACHED)
    warm(space, "replaced/weights")
    script = REPLACED.replace('os.environ["TOP"]', '"/replaced"')
    done = space.run(sys.executable, "-c", script, f"{space.directory}/replaced")
    assert done.stdout.split() == ["True"] * 61, done.stderr
    space.unmount()


@pytest.mark.mount
def test_rights_and_links_are_as_without_the_cache(space: Namespace, fs: Client) -> None:
    names = "open closed group listed linked far/linked shut/below shut/absent blind/below symbolic"
    fs.mkdir("/rights")
    space.mount("--subdir", "/rights", "--uncached")
    space.shell(f"""cd $M; mkdir shut blind far
        for f in open closed group listed linked shut/below blind/below; do echo $f > $f; done
        ln linked far/linked; ln -s closed symbolic; chgrp 1235 group
        chmod 600 closed; chmod 604 group; chmod 700 shut; chmod 711 blind
        {sys.executable} -c '{ALLOW}' listed""")
    space.shell("mkdir /mnt/plain; mount --move $M /mnt/plain")
    space.mount("--subdir", "/rights", CACHED)
    script = f"for name in {names}; do cat $name || true; done; ls shut blind far || true"

    def answers(top: str) -> list[str]:
        users = ("", OTHER, OTHER.replace("1234", "1235"))
        return [space.shell(f"cd {top}; {user} sh -c '{script}' 2>&1") for user in users]

    seen = []
    for change in ("true", "echo more >> far/linked; chmod 644 closed listed; chmod 600 open"):
        space.shell(f"cd /mnt/plain; {change}")
        seen.append(answers("/mnt/plain"))
        if change != "true":
            assert answers("$M") == seen[-1]
        warm(space, "open", "shut/below", "blind/below")
        assert answers("$M") == answers("$M") == seen[-1]
    assert len({*seen[0], *seen[1]}) == 6
    space.nokv("umount", "/mnt/plain")
    space.unmount()


@pytest.mark.mount
def test_a_private_copy_has_the_cache(space: Namespace, fs: Client, tmp_path: Path) -> None:
    fs.publish("/copied", {"d/f": b"old"})
    space.mount()
    (tmp_path / "warm.py").write_text(WARM)
    script = f"{sys.executable} {tmp_path}/warm.py $PWD d/f; printf new > d/f; cat d/f"
    run = f"{' '.join(NOKV)} run {CACHED} --accept-if-ok -- sh -ec '{script}'"
    assert space.shell(f"cd $M/copied; {run}", DEADLINE_S) == "new"
    assert fs.read_bytes("/copied/d/f") == b"new"
    space.unmount()


@pytest.mark.mount
@pytest.mark.parametrize("released", RELEASED_FORMATS)
def test_released_builds_write_into_delegated_directories(
    space: Namespace, cluster: LocalCluster, fs: Client, tmp_path: Path, released: int
) -> None:
    build = unpack_released(tmp_path / "released", released)
    old = f"env PYTHONPATH={build['PYTHONPATH']} {sys.executable} -m nokv.cli"
    top = f"released-{released}"
    writes = {"client": f"printf new > /mnt/new; {old} put /mnt/new /{top}/client/f"}
    if released > 1:
        space.shell(f"mkdir /mnt/old; {old} mount /mnt/old --daemon --log {space.log}")
        writes["mount"] = f"printf new > /mnt/old/{top}/mount/f"
    fs.publish(f"/{top}", {f"{name}/f": b"old" for name in writes})
    space.mount(CACHED)
    for name, write in writes.items():
        warm(space, f"{top}/{name}/f")
        held = counter(cluster, "commands_held")
        assert space.shell(f"({write}) > /dev/null; cat $M/{top}/{name}/f") == "new"
        until(lambda held=held: counter(cluster, "commands_held") > held)  # type: ignore[misc]
    if "mount" in writes:
        space.shell(f"{old} umount /mnt/old")
    space.unmount()
