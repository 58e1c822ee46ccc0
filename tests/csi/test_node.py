"""Volumes on a node, with real mounts."""

from __future__ import annotations

import errno
import os
import stat

import pytest
from tests.csi.machine import MIB, Volume, capability, until
from tests.deploy.test_monitoring import USED

from nokv_csi.commands import VOLUMES_MAX
from nokv_csi.spec import csi_pb2 as csi

pytestmark = [pytest.mark.more, pytest.mark.cluster, pytest.mark.fuse]


def errno_of(work) -> int:
    with pytest.raises(OSError) as caught:  # noqa: PT011
        work()
    return caught.value.errno


@pytest.mark.allow_logs("changes of /a were lost: the quota")
def test_pods_share_a_volume(machine, fs):
    made = machine.create("shared", MIB, parameters={"maxEntries": "4", "cache": "true"})
    volume = Volume(machine, "shared", made, capability(mount_flags=["noexec,wait=60,readers=0"]))
    volume.stage()
    writer, reader = volume.publish("writer"), volume.publish("reader", readonly=True)
    assert [machine.mounts(one) for one in (volume.staging, volume.target("writer"))] == [1, 1]

    (writer / "a").write_bytes(b"a" * 8192)
    assert (reader / "a").read_bytes() == fs.read_bytes("/volumes/shared/a") == b"a" * 8192
    assert errno_of((reader / "b").touch) == errno.EROFS
    assert os.statvfs(writer).f_flag & os.ST_NOEXEC
    until(lambda: machine.metric("nokv_mount_written_bytes_total", volume) == 8192)
    assert machine.metric("nokv_mount_cache_limit_bytes", volume)
    assert machine.metric("nokv_csi_mount_up", volume) == 1
    for name in (one for one in USED if one.startswith("nokv_csi_")):
        assert machine.metric(name, volume) is not None
    assert volume.health() == []

    def usage() -> list[tuple[int, int]]:
        path = volume.target("reader")
        found = machine.call("NodeGetVolumeStats", volume_id=volume.id, volume_path=path)
        return [(one.used, one.total) for one in found.usage]

    assert usage() == [(8192, MIB), (1, 4)]
    assert errno_of(lambda: (writer / "a").write_bytes(bytes(2 * MIB))) == errno.EDQUOT
    larger = {"required_bytes": 4 * MIB}
    machine.call("ControllerExpandVolume", volume_id=volume.id, capacity_range=larger)
    (writer / "a").write_bytes(bytes(2 * MIB))
    for name in "bcd":
        (writer / name).mkdir()
    assert errno_of((writer / "e").mkdir) == errno.EDQUOT
    assert usage() == [(2 * MIB, 4 * MIB), (4, 4)]

    def publish(pod: str, **more) -> str:
        fields = volume.fields | {"target_path": volume.target(pod), **more}
        return machine.refused("NodePublishVolume", **fields)

    alone = capability("SINGLE_NODE_SINGLE_WRITER", mount_flags=["noexec", "wait=60", "readers=0"])
    assert publish("reader") == "ALREADY_EXISTS"
    assert publish("third", volume_capability=alone) == "FAILED_PRECONDITION"
    assert publish("third", volume_context={"path": "/"}) == "ALREADY_EXISTS"
    assert machine.refused("NodeUnstageVolume", **volume.place) == "FAILED_PRECONDITION"
    volume.remove("writer", "reader", "third")
    assert machine.metric("nokv_csi_mount_up", volume) is None


def test_the_group_of_a_pod_gets_the_root_only(machine, fs):
    volume = Volume(machine, "group", machine.create("group"))
    fs.write_bytes("/volumes/group/old", b"")

    def group(number: int):
        return capability("SINGLE_NODE_MULTI_WRITER", volume_mount_group=str(number))

    root = volume.publish("pod", volume_capability=group(2000))  # the kubelet skips Stage
    volume.publish("reader", volume_capability=group(3000), readonly=True)
    assert (root.stat().st_gid, stat.S_IMODE(root.stat().st_mode)) == (2000, 0o2775)
    user = ("setpriv", "--reuid=1000", "--regid=2000", "--clear-groups")
    assert machine.shell(f"echo new > {volume.target('pod')}/new", *user).returncode == 0
    assert [fs.stat(f"/volumes/group/{name}").gid for name in ("old", "new")] == [0, 2000]
    assert machine.metric("nokv_mount_cache_limit_bytes", volume) in {0, None}
    volume.remove("pod", "reader")


def test_a_static_volume_shows_a_snapshot(machine, fs):
    fs.mkdir("/datasets/images", parents=True)
    fs.write_bytes("/datasets/images/a", b"old")
    fs.snapshots.create("/datasets", "v1")
    fs.write_bytes("/datasets/images/a", b"new")
    context = {"path": "/datasets/images", "snapshot": "v1"}
    volume = Volume(machine, "v1", csi.Volume(volume_id='my "data"', volume_context=context))
    volume.stage()
    root = volume.publish("pod", volume_capability=capability(volume_mount_group="2000"))
    assert (root / "a").read_bytes() == b"old"
    assert errno_of((root / "b").touch) == errno.EROFS
    assert machine.page().count('nokv_csi_mount_up{volume="my \\"data\\""}') == 1
    volume.remove("pod")


@pytest.mark.long
def test_a_static_volume_shows_a_directory(machine, fs):
    fs.mkdir("/team")
    volume = Volume(machine, "team", csi.Volume(volume_id="team", volume_context={"path": "/team"}))
    (volume.publish("pod") / "a").write_bytes(b"a")
    volume.remove("pod")
    machine.call("DeleteVolume", volume_id="team")
    assert fs.read_bytes("/team/a") == b"a"


@pytest.mark.parametrize(
    ("change", "code"),
    [
        ({}, "NOT_FOUND"),
        ({"volume_id": f"{'0' * 32}:/volumes/a"}, "FAILED_PRECONDITION"),
        ({"volume_context": {"path": "/missing"}}, "NOT_FOUND"),
        ({"volume_context": {"snapshot": "missing"}}, "NOT_FOUND"),
        ({"volume_context": {"snapshot": "merge+1.before"}}, "NOT_FOUND"),
        ({"volume_context": {"path": "relative"}}, "INVALID_ARGUMENT"),
        ({"volume_context": {"path": "/", "snapshot": ""}}, "INVALID_ARGUMENT"),
        ({"volume_context": {"path": "/", "snapshots": "v1"}}, "INVALID_ARGUMENT"),
        ({"volume_context": {"snapshot": "v1", "writeBack": "true"}}, "INVALID_ARGUMENT"),
        ({"volume_context": {"path": "/", "writeBack": "true"}}, "INVALID_ARGUMENT"),
        ({"volume_capability": capability(mount_flags=["log=/mnt/log"])}, "INVALID_ARGUMENT"),
        ({"volume_capability": capability(mount_flags=["readers=all"])}, "INVALID_ARGUMENT"),
        ({"volume_capability": capability(mount_flags=["wait=long"])}, "INVALID_ARGUMENT"),
        ({"volume_capability": capability(volume_mount_group="staff")}, "INVALID_ARGUMENT"),
        ({"staging_target_path": "relative"}, "INVALID_ARGUMENT"),
    ],
)
def test_a_wrong_volume_is_not_mounted(machine, change, code):
    volume = Volume(machine, "wrong", csi.Volume(volume_id="wrong"), capability())
    fields, target = volume.fields | change, volume.target("pod")
    assert machine.refused("NodeStageVolume", **fields) == code
    assert machine.refused("NodePublishVolume", target_path=target, **fields) == code
    assert not machine.path(target).exists()
    assert machine.refused("NodeGetVolumeStats", volume_id="a", volume_path=target) == "NOT_FOUND"
    assert machine.refused("NodeGetVolumeHealth", volume_id=fields["volume_id"]) == "NOT_FOUND"
    volume.remove("pod")


@pytest.mark.long
@pytest.mark.allow_logs("INTERNAL: nokv mount ended with code 2")
def test_the_kubelet_learns_why_a_mount_did_not_start(machine):
    context = {"path": "/", "writeBack": "true"}
    volume = Volume(machine, "refused", csi.Volume(volume_id="refused", volume_context=context))
    with pytest.raises(Exception, match="workspace"):
        volume.stage()
    volume.remove()


def test_the_scheduler_gets_a_limit_of_volumes(machine):
    found = machine.call("NodeGetInfo")
    assert (found.node_id, found.max_volumes_per_node) == ("n1", VOLUMES_MAX)


def test_unpublish_deletes_no_files(machine, allow_logs):
    allow_logs("INTERNAL: .*not empty")
    machine.path("/mnt/local/a").mkdir(parents=True)
    fields = {"volume_id": "a", "target_path": "/mnt/local"}
    assert machine.refused("NodeUnpublishVolume", **fields) == "INTERNAL"
    assert machine.path("/mnt/local/a").exists()
