"""Processes end, the machine reboots, and the cluster is away."""

from __future__ import annotations

import errno
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from tests.csi.machine import Machine, Volume, children, creation, until

from nokv_csi.staged_volume import INCOMPLETE

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.fuse,
    pytest.mark.allow_logs("mounting it again"),
]

WRITE_BACK = {"writeBack": "true"}


def reads(path: Path) -> bytes:
    """Return the contents of a file; nothing while its mount is dead."""
    try:
        return path.read_bytes()
    except OSError as error:
        assert error.errno in {errno.ENOTCONN, errno.ECONNABORTED, errno.EIO}  # noqa: PT017
        return b""


@contextmanager
def pod(machine, target: str) -> Iterator[Path]:
    """Yield a volume as a container with the propagation HostToContainer sees it."""
    script = (
        f"mount --make-rslave /mnt; mkdir -p /mnt/data; mount --rbind {target} /mnt/data;"
        " echo ready; exec cat"
    )
    command = [*machine.enter, "unshare", "--mount", "--propagation", "unchanged", "sh", "-ec"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([*command, script], **pipes) as process:
        assert process.stdout.readline() == b"ready\n"
        yield Path(f"/proc/{children(process.pid)[0]}/root/mnt/data")


@contextmanager
def away(cluster) -> Iterator[None]:
    cluster.pause(1)
    try:
        yield
    finally:
        cluster.resume(1)
        cluster.wait_ready()


@pytest.mark.more
def test_pods_get_new_mounts_without_the_kubelet(machine):
    volume = Volume(machine, "revived", machine.create("revived"))
    writer, reader = volume.publish("writer"), volume.publish("reader", readonly=True)
    with pod(machine, volume.target("writer")) as inside:
        with (inside / "a").open("wb", buffering=0) as file:
            machine.end("node")
            file.write(b"a")
        os.kill(machine.mount_of(volume), signal.SIGKILL)
        until(lambda: machine.metric("nokv_csi_mount_restarts_total", volume) == 1)
        assert reads(inside / "a") == b"a"
        until(lambda: len(children(machine.process("mounter"))) == 1)  # no zombies

        machine.end("mounter")
        assert not reads(inside / "a")
        machine.start("node", "mounter")
        until(lambda: not volume.health())
        (inside / "b").write_bytes(b"b")
    assert reads(reader / "b") == reads(writer / "b") == b"b"
    assert [bool(os.statvfs(one).f_flag & os.ST_RDONLY) for one in (writer, reader)] == [0, 1]
    places = volume.staging, volume.target("writer"), volume.target("reader")
    assert [machine.mounts(one) for one in places] == [1, 3, 3]
    volume.remove("writer", "reader")


@pytest.mark.more
def test_publish_repairs_the_staged_mount(machine, fs):
    volume = Volume(machine, "repaired", machine.create("repaired"))
    first = volume.publish("first")
    assert machine.shell(f"umount {volume.staging}").returncode == 0
    (volume.publish("second") / "a").write_bytes(b"a")
    assert fs.read_bytes("/volumes/repaired/a") == reads(first / "a") == b"a"
    volume.remove("first", "second")


@pytest.mark.more
def test_the_mounter_stores_everything_before_it_ends(machine, fs):
    volume = Volume(machine, "stored", machine.create("stored", parameters=WRITE_BACK))
    root = volume.publish("pod")
    file = os.open(root / "open", os.O_CREAT | os.O_WRONLY)
    os.write(file, b"open" * 5000)
    (root / "closed").write_bytes(b"closed")
    assert machine.end("mounter", signal.SIGTERM) == 0
    with suppress(OSError):
        os.close(file)
    assert fs.read_bytes("/volumes/stored/open") == b"open" * 5000
    assert fs.read_bytes("/volumes/stored/closed") == b"closed"
    assert not fs.workspaces.is_incomplete("/volumes/stored")

    assert not reads(root / "closed")  # and not the node's disk
    assert volume.health() == ["INACCESSIBLE"]
    assert machine.refused("NodeStageVolume", **volume.fields) == "UNAVAILABLE"
    volume.remove("pod")
    machine.start("mounter")
    assert machine.metric("nokv_csi_mount_up", volume) is None


@pytest.mark.more
@pytest.mark.allow_logs(r"nokv\.client")
def test_a_dead_mount_is_removed_without_the_cluster(machine, cluster):
    volume = Volume(machine, "dead", machine.create("dead"))
    volume.publish("pod")
    stats = {"volume_id": volume.id, "volume_path": volume.target("pod")}
    with away(cluster):
        assert machine.refused("NodeGetVolumeStats", 0.2, **stats) == "DEADLINE_EXCEEDED"
        assert machine.refused("NodeGetVolumeStats", **stats) == "ABORTED"
        assert machine.refused("CreateVolume", 0.2, **creation("late")) == "DEADLINE_EXCEEDED"
        assert machine.call("Probe").ready.value
        os.kill(machine.mount_of(volume), signal.SIGKILL)
        until(lambda: volume.health() == ["INACCESSIBLE"])
        assert machine.metric("nokv_csi_mount_up", volume) == 0
        assert machine.page("/healthz")
        volume.remove("pod")
    machine.create("late")


@pytest.mark.long
@pytest.mark.allow_logs(r"nokv\.client")
@pytest.mark.parametrize("is_asked", [False, True])
def test_a_living_mount_is_removed_without_the_cluster(machine, cluster, is_asked):
    name = f"living-{is_asked}"
    volume = Volume(machine, name, machine.create(name))
    (volume.publish("pod") / "a").write_bytes(b"a")
    stats = {"volume_id": volume.id, "volume_path": volume.target("pod")}
    with away(cluster):
        if is_asked:
            assert machine.refused("NodeGetVolumeStats", 0.2, **stats) == "DEADLINE_EXCEEDED"
        volume.remove("pod")


@pytest.mark.more
@pytest.mark.allow_logs(r"nokv\.client")
def test_unstage_waits_until_data_is_stored(machine, cluster, fs):
    volume = Volume(machine, "waiting", machine.create("waiting", parameters=WRITE_BACK))
    root = volume.publish("pod")
    (root / "first").touch()
    with away(cluster):
        (root / "a").write_bytes(b"a")
        machine.call("NodeUnpublishVolume", volume_id=volume.id, target_path=volume.target("pod"))
        assert machine.refused("NodeUnstageVolume", 1, **volume.place) == "DEADLINE_EXCEEDED"
        assert machine.refused("NodeUnstageVolume", **volume.place) == "ABORTED"
        assert machine.refused("NodeStageVolume", **volume.fields) == "ABORTED"
    machine.finish("NodeUnstageVolume", **volume.place)
    assert fs.read_bytes("/volumes/waiting/a") == b"a"


@pytest.mark.long
@pytest.mark.allow_logs(r"nokv\.client")
def test_a_late_mount_is_not_bound_to_a_removed_pod(machine, cluster):
    volume = Volume(machine, "abandoned", machine.create("abandoned"))
    target = {"target_path": volume.target("pod")}
    with away(cluster):
        code = machine.refused("NodePublishVolume", 0.5, **volume.fields, **target)
        assert code == "DEADLINE_EXCEEDED"
        machine.finish("NodeUnpublishVolume", volume_id=volume.id, **target)
    until(lambda: not volume.health())
    assert not machine.mounts(volume.target("pod"))
    volume.remove()


@pytest.mark.long
@pytest.mark.allow_logs("may be lost", "waiting for the mount that holds", "mark is cleared")
def test_write_back_comes_back_after_a_power_cut(machine, fs):
    made = machine.create("cut", parameters=WRITE_BACK)
    volume = Volume(machine, "cut", made)
    volume.publish("pod")
    script = f"cd {volume.target('pod')}; echo a > a; sync a; while :; do echo >> b; done"
    with subprocess.Popen([*machine.enter, "sh", "-c", script], stderr=subprocess.DEVNULL):
        until(lambda: fs.exists("/volumes/cut/b"))
        machine.reboot()
    assert machine.metric("nokv_csi_mount_up", volume) is None
    assert not machine.path("/mnt/cut").exists()

    volume = Volume(machine, "cut", made)
    root = volume.publish("pod")
    assert (root / "a").read_bytes() == b"a\n"
    assert os.getxattr(root, INCOMPLETE)
    assert volume.health() == ["DATA_LOSS"]
    assert machine.metric("nokv_csi_incomplete_time_seconds", volume)
    volume.remove("pod")
    assert not fs.workspaces.is_incomplete("/volumes/cut")


@pytest.mark.long
@pytest.mark.allow_logs("lost", "mark is cleared", "quota")
def test_only_new_containers_go_on_after_a_loss(machine, fs):
    volume = Volume(machine, "lossy", machine.create("lossy", parameters=WRITE_BACK))
    root = volume.publish("pod")
    with pod(machine, volume.target("pod")) as inside:
        (inside / "a").write_bytes(b"a")
        machine.end("mounter", signal.SIGTERM)  # loses nothing
        machine.start("mounter")
        until(lambda: not volume.health())
        assert reads(inside / "a") == b"a"

        (inside / "b").touch()
        fs.set_quota("/volumes", entries=1)  # the cluster refuses the next batch
        try:
            with suppress(OSError):
                (inside / "c").touch()
            until(lambda: volume.health() == ["DATA_LOSS"])
        finally:
            fs.set_quota("/volumes")
        assert not reads(inside / "a")
    with pod(machine, volume.target("pod")) as inside:
        assert reads(inside / "a") == b"a"
        (inside / "d").write_bytes(b"d")
    assert os.getxattr(root, INCOMPLETE)
    volume.remove("pod")
    assert fs.read_bytes("/volumes/lossy/d") == b"d"


@pytest.mark.long
@pytest.mark.allow_logs("lost", r"nokv\.mount")
def test_a_loss_is_reported_although_the_mount_survives(machine, cluster):
    volume = Volume(machine, "crashed", machine.create("crashed", parameters=WRITE_BACK))
    root = volume.publish("pod")
    (root / "a").write_bytes(b"a")
    assert machine.shell(f"sync {volume.target('pod')}").returncode == 0
    (root / "b").touch()
    with away(cluster):
        (root / "c").touch()
        (serving,) = children(machine.mount_of(volume))
        os.kill(serving, signal.SIGKILL)
    until(lambda: volume.health() == ["DATA_LOSS"])
    assert machine.metric("nokv_mount_restarts_total", volume) == 1
    assert machine.metric("nokv_csi_mount_restarts_total", volume) == 0
    assert reads(root / "a") == b"a"
    volume.remove("pod")


@pytest.mark.long
@pytest.mark.allow_logs("may be lost")
def test_a_loss_is_noticed_after_another_node_has_cleared_the_mark(machine, cluster, tmp_path):
    made = machine.create("moved", parameters=WRITE_BACK)
    volume = Volume(machine, "moved", made)
    volume.publish("pod")
    with Machine(cluster.addresses, tmp_path) as other, pod(machine, volume.target("pod")) as old:
        other.start("node", "mounter")
        with (old / "a").open("wb", buffering=0) as file:
            file.write(b"a")
            os.fsync(file.fileno())
        with away(cluster):
            (old / "lost").touch()
            machine.end("mounter")
        successor = Volume(other, "moved", made)
        assert reads(successor.publish("pod") / "a") == b"a"
        machine.start("mounter")
        until(lambda: "INACCESSIBLE" not in volume.health())
        assert volume.health() == successor.health() == ["DATA_LOSS"]
        assert not reads(old / "a")
    volume.remove("pod")


@pytest.mark.long
@pytest.mark.allow_logs("ignoring .*mounter.json")
def test_damaged_records_do_no_harm(machine):
    volume = Volume(machine, "damaged", machine.create("damaged"))
    (volume.publish("pod") / "a").write_bytes(b"a")
    machine.end("mounter")
    (machine.sockets / "mounter.json").write_bytes(b"\0" * 100)
    machine.start("mounter")
    assert reads(volume.publish("pod") / "a") == b"a"
    volume.remove("pod")
