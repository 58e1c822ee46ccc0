"""A mount outlives its process: `nokv mount --reload`, and the successor after a crash."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from tests.posix.conftest import NOKV, RELEASE, Namespace
from tests.unit.client.loopback import serving

from nokv.client import connect
from nokv.local.cluster import LocalCluster
from nokv.local.ports import free_ports
from nokv_fuse.process import keeper

pytestmark = [
    pytest.mark.fuse,
    pytest.mark.skipif(RELEASE < (6, 9), reason="the kernel cannot resend requests"),
    pytest.mark.allow_logs("has crashed with signal 9", "was not reloaded", "were lost"),
]

PROGRAMS = str(Path(__file__).with_name("surviving.py"))
KINDS = ["plain", "cache-metadata", "write-back"]


@pytest.fixture
def space(namespace: Namespace, check_log: Callable[..., None]) -> Namespace:
    check_log(namespace.log)
    return namespace


def mount(space: Namespace, kind: str, *options: str) -> str:
    """Mount a workspace of its own, and return its path."""
    top = f"/{space.log.parent.name}"
    space.nokv("workspace", "create", top)
    space.mount("--subdir", top, *options, *([] if kind == "plain" else [f"--{kind}"]))
    return top


def run(space: Namespace, top: str, *arguments: str) -> None:
    done = space.run("env", f"TOP={top}", sys.executable, PROGRAMS, *arguments, timeout_s=120)
    assert done.returncode == 0, done.stderr + space.log.read_text()


def kinds(*names: str) -> list[object]:
    """Return parameters of which only the first runs in `make test`."""
    return [names[0], *(pytest.param(name, marks=pytest.mark.mount) for name in names[1:])]


@pytest.mark.more
@pytest.mark.parametrize("kind", kinds(*KINDS))
def test_everything_goes_on_after_a_reload(space: Namespace, kind: str) -> None:
    run(space, mount(space, kind), "everything_goes_on")
    space.unmount()


@pytest.mark.more
@pytest.mark.parametrize("kind", kinds(*KINDS[:2]))
def test_readers_go_on_after_a_crash(space: Namespace, kind: str) -> None:
    run(space, mount(space, kind), "readers_go_on")
    space.unmount()


@pytest.mark.more
def test_no_sync_hides_what_write_back_has_lost(space: Namespace) -> None:
    run(space, mount(space, "write-back"), "no_sync_hides_a_loss")
    done = space.run(*NOKV, "umount", str(space.directory))
    assert (done.returncode, "incomplete" in done.stderr) == (1, True)
    assert "incomplete" in space.nokv("workspace", "list")


@pytest.mark.mount
def test_a_mounted_snapshot_goes_on(space: Namespace) -> None:
    code = """import nokv
fs = nokv.connect_sync()
fs.publish("/past", {"d/f": b"past" * 100_000} | {f"d/{n:0200}": b"" for n in range(400)})
fs.snapshots.create("/past", name="past")"""
    assert space.run(sys.executable, "-c", code).stderr == ""
    space.mount("--snapshot", "past")
    run(space, "", "a_snapshot_goes_on")
    space.unmount()


@pytest.mark.mount
@pytest.mark.cluster
def test_files_on_another_shard(tmp_path: Path, check_log: Callable[..., None]) -> None:
    async def place(cluster: LocalCluster) -> None:
        async with connect(cluster.addresses, token=cluster.folder.token) as fs:
            await fs.shards.mkdir("/placed", await fs.shards.add())

    with LocalCluster.start(1) as cluster, Namespace(cluster.addresses, tmp_path) as space:
        asyncio.run(place(cluster))
        check_log(space.log)
        space.mount("--subdir", "/placed")
        run(space, "/placed", "everything_goes_on")
        run(space, "/placed", "readers_go_on")
        space.unmount()


@pytest.mark.mount
@pytest.mark.parametrize("how", ["reload", "crash"])
@pytest.mark.parametrize(("seed", "kind"), list(enumerate(KINDS)))
def test_under_load(space: Namespace, seed: int, kind: str, how: str) -> None:
    run(space, mount(space, kind), "under_load", str(seed), how, "6")


@pytest.mark.mount
@pytest.mark.allow_logs("giving up the mount")
def test_a_crash_loop_ends_the_mount(space: Namespace) -> None:
    run(space, mount(space, "plain"), "a_crash_loop_ends")
    space.mount()
    space.unmount()


@pytest.mark.mount
@pytest.mark.allow_logs("has crashed with signal 9", "was not reloaded")
def test_the_cluster_is_away(tmp_path: Path, check_log: Callable[..., None]) -> None:
    """A reload is refused. After a crash, the successor waits for the cluster."""
    (bucket := tmp_path / "bucket").mkdir()
    with (
        serving(bucket) as (cluster, call),
        Namespace(cluster.addresses, tmp_path) as space,
    ):
        check_log(space.log)
        space.mount()
        stopped, continued = threading.Event(), threading.Semaphore(0)

        def stand_still() -> None:
            stopped.set()
            continued.acquire(timeout=60)

        command = (sys.executable, PROGRAMS, "the_cluster_is_away")
        with space.start(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
            assert program.stdin is not None
            for line in program.stdout or ():
                if line == "stop\n":
                    call(stand_still)
                    stopped.wait()
                    stopped.clear()
                else:
                    continued.release()
                print(file=program.stdin, flush=True)
        assert program.returncode == 0
        space.unmount()


def stats(space: Namespace) -> Any:
    return json.loads(space.nokv("stats", str(space.directory), "--json"))


def mount_with(space: Namespace, folder: Path, *options: str) -> Path:
    """Mount with a file that each new program of the mount runs first, and return that."""
    command = (*NOKV, "mount", str(space.directory), "--daemon", "--log", str(space.log))
    assert space.run("env", f"PYTHONPATH={folder}", *command, *options).returncode == 0
    return folder / "sitecustomize.py"


BROKEN = {
    "uvloop": "import sys; sys.modules['uvloop'] = None",
    "tables have version": "from nokv_fuse.handover import ledger; ledger.VERSION += 1",
    "not callable": "from nokv_fuse.handover import restoring; restoring.Handle = None",
    "in time": """import time, nokv_fuse.process.keeper_channel as l
l.KeeperChannel.take_over = lambda _: time.sleep(99)""",
}
"""What a reload reports, and a fault of the new program. The last two follow the pause."""


@pytest.mark.more
@pytest.mark.parametrize(
    "reason", kinds("not callable", "uvloop", "tables have version", "in time")
)
def test_the_old_program_goes_on_if_the_new_one_fails(
    space: Namespace, tmp_path: Path, reason: str
) -> None:
    mount_with(space, tmp_path).write_text(BROKEN[reason])
    nokv = " ".join(NOKV)
    output = space.shell(f"""cd $M; exec 3> locked; flock 3; echo before >&3
        flock locked cat locked 3>&- & until grep -q request_wait /proc/$!/wchan; do :; done
        {nokv} mount --reload $M 2>&1 || echo $?
        flock -n locked true || echo after >&3; exec 3>&-; wait $!""")
    assert reason in output
    assert output.endswith("\n1\nbefore\nafter\n")
    space.unmount()


@pytest.mark.mount
def test_search_paths_that_lead_into_the_mount(space: Namespace) -> None:
    space.shell(f"""ln -s $M /mnt/link
        PYTHONPATH=$M/lib LD_LIBRARY_PATH=/opt:/mnt/link/lib \\
            {" ".join(NOKV)} mount $M --daemon --log {space.log}""")
    space.shell(f"kill -9 {stats(space)['process']}; ls $M", timeout_s=30)
    space.unmount()


@pytest.mark.mount
@pytest.mark.allow_logs("has crashed with signal 9", "did not start")
@pytest.mark.parametrize("limit_s", [0.5, 1000])
def test_a_successor_that_waits_for_its_own_mount(
    space: Namespace, tmp_path: Path, limit_s: float
) -> None:
    """The mount ends after the keeper's limit, or when the keeper is killed."""
    source = Path(keeper.__file__).read_text()
    (tmp_path / "k.py").write_text(source.replace("START_S = ", f"START_S = {limit_s}  # "))
    first = tmp_path / "sitecustomize.py"
    first.write_text(f"import nokv_fuse.process.keeper as k; k.__file__ = '{tmp_path}/k.py'")
    mount_with(space, tmp_path)
    first.write_text("import os; open('/mnt/hangs', 'w'); os.path.exists('/mnt/nokv/lib')")
    found = stats(space)
    space.shell(f"kill -9 {found['process']}")
    if limit_s > 1:
        space.shell(f"until [ -e /mnt/hangs ]; do sleep 0.01; done; kill -9 {found['keeper']}")
    space.shell("! ls $M", timeout_s=30)


@pytest.mark.mount
def test_a_kernel_that_cannot_resend(space: Namespace, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("""from nokv_fuse.kernel import device
offered_by = device.offered_by
device.offered_by = lambda kernel: (offered_by(kernel)[0] & ~(1 << 39), [])""")
    mount_with(space, tmp_path)
    assert "6.9" in space.run(*NOKV, "mount", "--reload", str(space.directory)).stderr
    done = space.run("sh", "-c", f"kill -9 {stats(space)['process']}; ls $M/a; ls $M/b")
    assert "not connected" in done.stderr


@pytest.mark.mount
def test_the_end_of_a_keeper_does_not_harm_the_next_mount(space: Namespace) -> None:
    """A program still uses the first mount, which was detached."""
    space.mount()
    first = stats(space)
    script = f"""exec 3< $M; umount -l $M
        {" ".join(NOKV)} mount $M --daemon --log {space.log}
        kill -9 {first["keeper"]}
        while ls /proc/self/fd/3/; do sleep 0.01; done
        touch $M/next"""
    space.shell(script, timeout_s=60)
    space.unmount()


@pytest.mark.mount
def test_reloads_that_are_refused(space: Namespace) -> None:
    reload = (*NOKV, "mount", "--reload", str(space.directory))
    assert space.run(*reload).returncode == 2
    space.mount()
    assert space.run(*reload, "--read-only").returncode == 2
    code = (
        "import os; from nokv.host import mounts; os.seteuid(1); print(mounts.reload('/mnt/nokv'))"
    )
    assert "only root" in space.run(sys.executable, "-c", code).stdout
    assert stats(space)["reloads"] == 0
    space.unmount()
    pytest.importorskip("pyfuse3", exc_type=ImportError)
    space.mount("--binding", "pyfuse3")
    assert "pyfuse3" in space.run(*reload).stderr
    space.unmount()


@pytest.mark.mount
def test_a_mount_in_the_foreground_remains_one_process(space: Namespace) -> None:
    """It keeps its metrics, and a signal to both of its processes counts once."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    command = (*NOKV, "mount", str(space.directory), "--metrics", address)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with space.start(*command, **pipes) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        assert "is ready" in process.stdout.readline()
        space.shell(f"kill -9 {stats(space)['process']}")
        space.nokv("mount", "--reload", str(space.directory))
        with urllib.request.urlopen(f"http://{address}/metrics") as page:
            lines = page.read().decode().splitlines()
        assert {"nokv_mount_restarts_total 1", "nokv_mount_reloads_total 1"} <= set(lines)
        found = stats(space)
        with space.start("sh", "-c", "cd $M; echo in; read -r _; echo stored > f", **pipes) as user:
            assert user.stdout is not None
            assert user.stdout.readline() == "in\n"
            space.shell(f"kill {found['keeper']} {found['process']}")
            assert any("is in use" in line for line in process.stderr)
            assert "unmounted" in space.run(*command[:-3], "--reload", str(space.directory)).stderr
            assert user.communicate("\n") == ("", "")
        assert process.wait(30) == 0


@pytest.mark.mount
def test_ctrl_z_stops_both_processes(space: Namespace) -> None:
    code = f"""import os, signal, subprocess
mount = subprocess.Popen([*{NOKV!r}, "mount", os.environ["M"]], stdout=-1, process_group=0)
mount.stdout.readline()
while b"keeper" not in open(f"/proc/{{mount.pid}}/cmdline", "rb").read():
    pass
os.killpg(mount.pid, signal.SIGTSTP)
assert os.WSTOPSIG(os.waitpid(mount.pid, os.WUNTRACED)[1]) == signal.SIGTSTP
os.killpg(mount.pid, signal.SIGCONT)
os.listdir(os.environ["M"])
os.killpg(mount.pid, signal.SIGINT)
assert mount.wait() == 0"""
    done = space.run(sys.executable, "-c", code, timeout_s=60)
    assert done.returncode == 0, done.stderr


HANGING = """import asyncio, os
from nokv_fuse.live.read_write import ReadWrite
read = ReadWrite.read
async def hang(self, handle, *rest, **how):
    if not os.path.exists("/mnt/hang"):
        return await read(self, handle, *rest, **how)
    os.unlink("/mnt/hang")
    self.table.shared.kernel.invalidate(self.table.get(handle)[0].node)
    await asyncio.sleep(1000)
ReadWrite.read = hang"""
"""A sitecustomize.py: the next read after `touch /mnt/hang` blocks a notification."""


@pytest.mark.mount
def test_a_killed_process_whose_notification_waits(space: Namespace, tmp_path: Path) -> None:
    """Its thread ends only after the successor has answered a READ, or the mount is aborted."""
    (tmp_path / "sitecustomize.py").write_text(HANGING)
    mount_with(space, tmp_path)
    space.shell("seq 100000 > $M/hanging")
    for whom, result in (("process", "read"), ("keeper", "failed")):
        found = stats(space)
        script = f"""dd if=$M/hanging iflag=nocache count=0 status=none; touch /mnt/hang
            seq 100000 | cmp -s - $M/hanging &
            until cat /proc/{found["process"]}/task/*/status | grep -q '^State:.D'; do :; done
            kill -9 {found[whom]}; wait $! && echo read || echo failed"""
        assert space.shell(script, timeout_s=60) == f"{result}\n"


@pytest.mark.mount
@pytest.mark.skipif(shutil.which("fusermount3") is None, reason="fusermount3 is not installed")
def test_a_mount_by_fusermount3(space: Namespace, tmp_path: Path) -> None:
    """As root, because /dev/fuse may be closed to others here."""
    (tmp_path / "sitecustomize.py").write_text("import os; os.geteuid = lambda: 1000")
    mount_with(space, tmp_path)
    run(space, "", "readers_go_on")
    space.nokv("mount", "--reload", str(space.directory))
    space.signal(signal.SIGTERM)
    space.shell("while findmnt $M; do sleep 0.01; done", timeout_s=30)
