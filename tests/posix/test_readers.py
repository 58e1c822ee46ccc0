"""A mounted snapshot with reader processes. `loaders.py` has the programs and their checks."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from tests.posix import loaders
from tests.posix.conftest import RELEASE, Namespace
from tests.unit.client.loopback import served

import nokv
from nokv.local.cluster import LocalCluster

pytestmark = [pytest.mark.fuse, pytest.mark.allow_logs("has crashed with signal 9")]
LOSES = pytest.mark.allow_logs("lost a reader")

RESENDS = pytest.mark.skipif(RELEASE < (6, 9), reason="the kernel cannot resend requests")
FAULTS = "kill", "pause", "reload", "crash"
OPTIONS = "--snapshot", "s", "--readers", "2", "--cache-dir", "/mnt/kept"


def fill(fs: nokv.Client, top: str) -> None:
    fs.publish(top, loaders.PACKED | loaders.LARGE)
    for name, data in loaders.SINGLE.items():
        fs.mkdir(f"{top}/{Path(name).parent}")
        fs.write_bytes(f"{top}/{name}", data)
    fs.snapshots.create(top, "s")


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with served(tmp_path_factory.mktemp("bucket")) as found:
        with nokv.connect_sync(found) as fs:
            fill(fs, "/data")
        yield found


@pytest.fixture
def space(namespace: Namespace, check_log: Callable[..., None]) -> Namespace:
    check_log(namespace.log)
    return namespace


def run(space: Namespace, program: str, *options: str) -> None:
    space.mount(*OPTIONS, *options)
    space.load(*program.split())
    space.unmount()
    assert not space.shell("grep -ls 'readers[.]reader' /proc/[0-9]*/cmdline || true")


@pytest.mark.more
@pytest.mark.mount(keep=1)
@pytest.mark.parametrize(
    ("program", "options"),
    [
        ("uncached", "--cache-dir="),
        ("each_kind", "--squash=root"),
        ("damaged_cache", ""),
        pytest.param("killed_program", "", marks=LOSES),
    ],
)
def test_readers_answer_with_the_right_bytes(space: Namespace, program: str, options: str) -> None:
    run(space, program, *options.split())


@RESENDS
@pytest.mark.mount
@pytest.mark.parametrize("fault", FAULTS)
@LOSES
def test_open_requests_survive(space: Namespace, fault: str) -> None:
    run(space, f"while_stopped {fault}")
    assert "WARNING" in space.log.read_text() or fault in {"reload", "crash"}


@RESENDS
@pytest.mark.mount
@pytest.mark.parametrize("options", ["", "--squash=root"])
@LOSES
def test_programs_notice_no_fault(space: Namespace, options: str) -> None:
    """The other tests need hits, so their cache is in memory: a full disk would keep nothing."""
    on_disk = f"--cache-dir={space.log.with_name('kept')}"
    run(space, f"under_load {' '.join(FAULTS)} kill", on_disk, *options.split())


@pytest.mark.mount
@pytest.mark.cluster
@pytest.mark.parametrize("program", ["each_kind", "with_token"])
def test_another_shard(tmp_path: Path, check_log: Callable[..., None], program: str) -> None:
    with LocalCluster.start(1) as cluster, Namespace(cluster.addresses, tmp_path) as space:
        check_log(space.log)
        with nokv.connect_sync(cluster.addresses, token=cluster.folder.token) as fs:
            fs.shards.mkdir("/far", fs.shards.add())
            fs.workspaces.create("/far/w")
            fill(fs, "/far/w/data")
            if program == "with_token":
                space.set_variable(
                    "NOKV_TOKEN", fs.tokens.create("t", read="/far/w", user=7).secret
                )
        run(space, program)


@pytest.mark.mount
def test_files_in_order_are_still_prefetched(space: Namespace, address: str) -> None:
    with nokv.connect_sync(address) as fs:
        fs.publish("/ordered", {f"{n:03}": b"%03d" % n * 15_000 for n in range(300)})
        fs.snapshots.create("/ordered", "ordered")
    space.mount("--snapshot", "ordered", "--readers", "2", "--cache-dir=")
    space.load("ready")
    assert space.shell("cat $M/* | wc -c") == f"{300 * 45_000}\n"
    assert json.loads(space.nokv("stats", str(space.directory), "--json"))["store_attempts"] < 150
    space.unmount()


@pytest.mark.mount
def test_readers_start_under_load_and_end_when_idle(space: Namespace) -> None:
    code = """import sys
from nokv.cli.main import main
from nokv_fuse.readers import scheduling, limits, pool
limits.automatic_count, pool.SATURATED = lambda _: 2, 0
scheduling.BUSY_TICKS, scheduling.IDLE_TICKS = 1, 6
sys.exit(main(sys.argv[1:]))"""
    options = str(space.directory), "--snapshot=s", "--daemon", f"--log={space.log}"
    assert space.run(sys.executable, "-c", code, "mount", *options).returncode == 0
    space.load("come_and_go")
    space.unmount()
