"""The commands around write-back: what they refuse, and that no loss is silent."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final
from urllib.request import urlopen

import pytest
from tests.cluster.builds import released_before, unpack_released
from tests.posix.conftest import NOKV, RELEASE, Namespace
from tests.posix.test_fstab import fstab
from tests.posix.test_metadata_cache import counter, until
from tests.unit.client.loopback import serving

import nokv
from nokv.client.cluster.core import ClientConfig
from nokv.client.sync import Client
from nokv.host.mounts import KEEPER_XATTR, PROCESS_XATTR
from nokv.local.cluster import LocalCluster
from nokv.local.ports import free_ports
from nokv.types.formats import RELEASED_FORMATS, WRITE_BACK_FORMAT
from nokv_fuse.writeback.workspace import SESSION_S

__all__ = ["fstab"]

pytestmark = pytest.mark.fuse

RUN: Final = f"{' '.join(NOKV)} run"

KILL: Final = f"""{sys.executable} -I -c '
import os, select, signal, sys
from nokv.host.mounts import pidfd_open
server = int(os.getxattr(sys.argv[1], "{PROCESS_XATTR}"))
keeper = int(os.getxattr(sys.argv[1], "{KEEPER_XATTR}"))
ends = pidfd_open(server), pidfd_open(keeper)
os.mkdir(sys.argv[2])
os.kill(keeper, signal.SIGSTOP)
os.kill(server, signal.SIGKILL)
os.kill(keeper, signal.SIGKILL)
for ended in ends:
    select.select([ended], [], [])' $M"""
"""Makes a directory, and kills the mount at once, while it has the delegation.

The server dies first: one that outlives its keeper may still commit.
"""

PATIENT: Final = """
from nokv_fuse.writeback import commit_journal

commit_journal.SEAL_S = commit_journal.IDLE_S = 3600.0
"""
"""With this, a mount keeps its changes and its delegation until a barrier."""


@pytest.fixture(scope="module")
def cluster(binding: str) -> Iterator[LocalCluster]:
    """A real node, which ends the sessions of dead mounts."""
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
def patient(tmp_path: Path) -> str:
    """The assignment that lets a command's mount be `PATIENT`."""
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text(PATIENT)
    return f"PYTHONPATH={tmp_path}/site"


def mount(
    space: Namespace, path: str, *more: str, env: str = "A="
) -> subprocess.CompletedProcess[str]:
    options = "--daemon", "--log", str(space.log), "--write-back", "--subdir", path, *more
    return space.run("env", env, *NOKV, "mount", str(space.directory), *options)


def umount(space: Namespace, *before: str) -> subprocess.CompletedProcess[str]:
    done = space.run(*NOKV, *before, "umount", str(space.directory))
    space.shell("! findmnt $M")
    return done


def journal(space: Namespace) -> Any:
    return json.loads(space.nokv("stats", "--json", str(space.directory)))["write_back"]


def limited(fs: Client, path: str) -> None:
    """Make a workspace below a quota that `exhaust` can use up."""
    fs.mkdir(path)
    fs.workspaces.create(f"{path}/w")
    fs.set_quota(path, entries=100_000)


def exhaust(fs: Client, path: str) -> None:
    fs.set_quota(path, entries=1)


@pytest.mark.mount
def test_a_workspace_is_written_back(namespace: Namespace, fs: Client, patient: str) -> None:
    fs.workspaces.create("/written")
    fs.mkdir("/written/d")
    for path in ("/", "/written/d"):
        done = mount(namespace, path)
        assert (done.returncode, "nokv workspace create" in done.stderr) == (2, True)
    assert mount(namespace, "/written", env=patient).returncode == 0
    namespace.shell("printf 12345 > $M/f")
    shown = journal(namespace)
    assert (shown["unsent_bytes"], shown["batches"], shown["is_held"]) == (5, 0, True)
    assert not fs.exists("/written/f")
    assert namespace.shell(f"cd $M; env -u NOKV_CLUSTER {' '.join(NOKV)} cat f") == "12345"
    namespace.shell("printf last > $M/g")
    done = umount(namespace)
    assert (done.returncode, done.stderr, fs.read_bytes("/written/g")) == (0, "", b"last")


STOPPING = """
import os, signal, subprocess, sys
pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE)
run = subprocess.Popen(sys.argv[1:], process_group=0, **pipes)
for _ in range(2):
    run.stdout.readline()
    os.killpg(run.pid, signal.SIGTSTP)
    assert os.WSTOPSIG(os.waitpid(run.pid, os.WUNTRACED)[1]) == signal.SIGTSTP
    print(flush=True)
    sys.stdin.readline()
    os.killpg(run.pid, signal.SIGCONT)
    os.write(run.stdin.fileno(), b"\\n")
sys.exit(run.wait())
"""


@pytest.mark.mount
def test_ctrl_z_commits_first(namespace: Namespace, fs: Client, patient: str) -> None:
    fs.mkdir("/stopped")
    script = "for name in a b; do printf $name > $name; echo; read line; done"
    options = "--write-back", "--name", "z", "--from", "/stopped", "--on", str(namespace.directory)
    command = "env", patient, *NOKV, "run", *options, "--", "sh", "-c", script
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with namespace.start(sys.executable, "-c", STOPPING, *command, **pipes) as shell:
        for name in "ab":
            shell.stdout.readline()
            assert fs.read_bytes(f"{fs.runs.get('z').copy}/{name}") == name.encode()
            print(file=shell.stdin, flush=True)
        assert shell.wait(60) == 0


def test_two_sessions_of_a_mount_fit_into_the_deadline_of_clients() -> None:
    assert ClientConfig().deadline_s - 5 > 2 * SESSION_S


@pytest.mark.mount
def test_the_variable_is_for_runs_only(namespace: Namespace, fs: Client) -> None:
    fs.publish("/variable", {"f": b"old"})
    command = f"{' '.join(NOKV)} mount $M --daemon --log {namespace.log}"
    namespace.shell(f"NOKV_WRITE_BACK=1 {command}")
    assert journal(namespace) is None
    script = f"printf new > f; {' '.join(NOKV)} stats --json ."
    for how in (f"NOKV_WRITE_BACK=1 {RUN}", f"{RUN} --write-back"):
        shown = namespace.shell(f"cd $M/variable; {how} --accept-if-ok -- sh -ec '{script}'")
        assert json.loads(shown)["write_back"] is not None
        assert fs.read_bytes("/variable/f") == b"new"
    assert (
        namespace.run("sh", "-c", f"cd $M/variable; NOKV_WRITE_BACK=2 {RUN} true").returncode == 2
    )
    namespace.unmount()


@pytest.mark.mount
def test_an_old_cluster(tmp_path: Path) -> None:
    with (
        serving(tmp_path, released_before(WRITE_BACK_FORMAT)[-1]) as (old, _),
        Namespace(old.addresses, tmp_path) as space,
        nokv.connect_sync(old.addresses) as fs,
    ):
        fs.mkdir("/.nokv", 0o1777)
        fs.workspaces.create("/w")
        run = (*NOKV, "run", "--from", "/w", "--on", str(space.directory), "--accept-if-ok")
        for done in (mount(space, "/w"), space.run(*run, "--write-back", "touch", "f")):
            assert (done.returncode, "too old" in done.stderr) == (2, True)
        assert fs.runs.list() == ()
        done = space.run("env", "NOKV_WRITE_BACK=1", *run, "touch", "f")
        assert (done.returncode, "too old" in done.stderr, fs.listdir("/w")) == (0, True, ["f"])


@pytest.mark.mount
@pytest.mark.parametrize("is_last", [False, True])
def test_a_refused_batch_fails_mount_and_umount(
    namespace: Namespace, fs: Client, patient: str, is_last: bool
) -> None:
    top, address = f"/refused-{is_last}", f"127.0.0.1:{free_ports(1)[0]}"
    limited(fs, top)
    options = "--write-back", "--subdir", f"{top}/w", "--metrics", address
    command = "env", patient, *NOKV, "mount", str(namespace.directory), *options
    with namespace.start(*command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as serving_it:
        assert serving_it.stdout is not None
        assert "is ready" in serving_it.stdout.readline()
        namespace.shell("touch $M/a $M/b")
        exhaust(fs, top)
        if not is_last:
            namespace.shell("! sync $M")
            assert "quota" in journal(namespace)["failure"]
            assert "FAILED" in namespace.nokv("stats", str(namespace.directory))
            with urlopen(f"http://{address}/metrics") as page:
                assert b"\nnokv_mount_write_back_failed 1" in page.read()
        done = umount(namespace)
        assert (done.returncode, "incomplete" in done.stderr) == (1, True)
        assert serving_it.wait() == 1
    fs.set_quota(top, entries=100)
    done = mount(namespace, f"{top}/w")
    assert (done.returncode, "--force" in done.stderr) == (2, True)
    assert mount(namespace, f"{top}/w", "--force").returncode == 0
    assert not fs.workspaces.is_incomplete(f"{top}/w")
    assert umount(namespace).returncode == 0


@pytest.mark.mount
def test_a_killed_mount(namespace: Namespace, fs: Client, patient: str) -> None:
    fs.workspaces.create("/killed")
    mount(namespace, "/killed")
    namespace.signal(signal.SIGKILL)
    assert umount(namespace).returncode == 0, "it had no delegation"

    mount(namespace, "/killed", env=patient)
    namespace.shell(f"{KILL} $M/lost")
    done = mount(namespace, "/killed")
    assert (done.returncode, "waiting" in done.stderr, "--force" in done.stderr) == (2, True, True)

    fs.rename("/killed", "/killed-2")
    assert mount(namespace, "/killed-2", "--force", env=patient).returncode == 0
    fs.rename("/killed-2", "/killed-3")
    namespace.shell(f"{KILL} $M/lost-too")
    done = umount(namespace)
    assert (done.returncode, "incomplete" in done.stderr) == (1, True)


@pytest.mark.mount
def test_umount_without_the_cluster(tmp_path: Path) -> None:
    with LocalCluster.start(1) as own, Namespace(own.addresses, tmp_path) as space:
        space.nokv("workspace", "create", "/w")
        mount(space, "/w")
        space.signal(signal.SIGKILL)
        own.kill(1)
        done = umount(space, "--timeout", "0.5")
        assert (done.returncode, "may be missing" in done.stderr) == (1, True)


@pytest.mark.mount
def test_a_line_of_fstab(fstab: Namespace, fs: Client, patient: str) -> None:
    limited(fs, "/fstab")
    fstab.shell(f"""
        sed 's|subdir=/runs|subdir=/fstab/w,write-back,force|' /mnt/fstab > /mnt/line
        {patient} mount -a -T /mnt/line; mount -a -T /mnt/line; touch $M/a $M/b""")
    exhaust(fs, "/fstab")
    fstab.shell("! umount $M; ! findmnt $M")
    assert fs.workspaces.is_incomplete("/fstab/w")
    fstab.shell("mount -a -T /mnt/line; umount $M")


@pytest.mark.mount
@pytest.mark.parametrize("made", ["new", "released", "reloaded"])
def test_umount_reports_the_loss_of_a_dead_mount_from_fstab(
    fstab: Namespace, fs: Client, address: str, tmp_path: Path, made: str
) -> None:
    if made == "reloaded" and RELEASE < (6, 9):
        pytest.skip("a reload needs Linux 6.9")
    fs.workspaces.create(f"/{made}")
    path = "" if made == "new" else unpack_released(tmp_path / "old", 25)["PYTHONPATH"]
    fstab.shell(f"""
        sed 's|subdir=/runs|subdir=/{made},write-back|' /mnt/fstab > /mnt/line
        PYTHONPATH={path} mount -a -T /mnt/line; mount -a -T /mnt/line""")
    assert (fstab.shell("findmnt -no SOURCE $M") == f"{address}\n") == (made == "new")
    if made == "reloaded":
        shutil.rmtree(tmp_path / "old")
        fstab.nokv("mount", "--reload", str(fstab.directory))
    fs.rename(f"/{made}", f"/{made}-moved")  # so that only the recorded root finds it
    fstab.shell(f"{KILL} $M/unsent")
    assert fstab.run("umount", str(fstab.directory)).returncode == 1
    assert fs.workspaces.is_incomplete(f"/{made}-moved")
    fstab.shell("! findmnt $M || exit 1; mount $M; umount $M")  # its device has no old record


@pytest.mark.mount
def test_umount_uses_the_variables_of_its_line(fstab: Namespace, tmp_path: Path) -> None:
    with LocalCluster.start(1, tls=True) as own:
        variables = "".join(f"{name}={value}\n" for name, value in own.folder.environment.items())
        (tmp_path / "environment").write_text(variables)
        fstab.shell(f"""
            env $(cat {tmp_path}/environment) {" ".join(NOKV)} workspace create /runs
            line=$(sed 's|^[^ ]*|{own.addresses}|; s|_netdev|write-back|' /etc/fstab)
            echo "$line" > /mnt/fstab; mount $M; touch $M/f""")
        assert fstab.run("umount", str(fstab.directory)).returncode == 0


@pytest.mark.mount
def test_a_run_that_loses_changes(namespace: Namespace, fs: Client, patient: str) -> None:
    fs.publish("/lossy", {"f": b"old"})
    quota = f"{' '.join(NOKV)} quota set /.nokv/run-0 --entries"
    script = f"rm f; touch a b c; cd /; {quota} 1"
    on = "--on $M --write-back --accept-if-ok"
    done = namespace.run(
        "sh", "-c", f"{patient} {RUN} --from /lossy --name lossy {on} -- sh -ec '{script}'"
    )
    namespace.shell(f"{quota} 1000000")
    assert (done.returncode, "--accept lossy --force" in done.stderr) == (1, True), done.stderr
    assert fs.runs.is_incomplete("lossy")
    done = namespace.run("sh", "-c", f"{RUN} --shell lossy {on} < /dev/null")
    assert (done.returncode, "--accept lossy --force" in done.stderr) == (1, True), done.stderr
    namespace.nokv("run", "--accept", "lossy", "--force")
    assert fs.listdir("/lossy") == ["f"]


@pytest.mark.mount
@pytest.mark.parametrize("released", RELEASED_FORMATS)
def test_released_clients_wait(
    namespace: Namespace, cluster: LocalCluster, fs: Client, tmp_path: Path, released: int
) -> None:
    """They wait for a busy holder and for a dead one, and cannot accept what the dead one left."""
    build = unpack_released(tmp_path / "released", released)
    old = f"env PYTHONPATH={build['PYTHONPATH']} {sys.executable} -m nokv.cli"
    name = f"released-{released}"
    fs.mkdir(f"/{name}")
    copy = fs.runs.start(f"/{name}", name).copy
    assert mount(namespace, copy).returncode == 0
    busy = "until [ -e /mnt/stop ]; do echo > $M/busy; echo; sleep 0.05; done"
    with namespace.start("sh", "-ec", busy, stdout=subprocess.PIPE) as writer:
        try:
            assert writer.stdout is not None
            writer.stdout.readline()
            held = counter(cluster, "commands_held")
            namespace.shell(f"{old} mkdir -p {copy}/a/b/c")
        finally:
            namespace.shell("touch /mnt/stop")
            writer.communicate()
    until(lambda: counter(cluster, "commands_held") > held)
    assert (writer.returncode, fs.is_dir(f"{copy}/a/b/c")) == (0, True)
    assert umount(namespace).returncode == 0

    assert mount(namespace, copy).returncode == 0
    namespace.shell(f"{KILL} $M/lost; {old} mkdir -p {copy}/d/e")
    assert fs.is_dir(f"{copy}/d/e")
    assert fs.runs.is_incomplete(name)
    if released > 1:
        done = namespace.run("sh", "-c", f"{old} run --accept {name}")
        assert (done.returncode, "incomplete" in done.stderr) == (1, True)
    assert fs.listdir(f"/{name}") == []
