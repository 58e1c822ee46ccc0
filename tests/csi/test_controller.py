"""Volumes and snapshots in the namespace."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from tests.csi.machine import MIB, Volume, capability, creation

import nokv
from nokv.client import AsyncClient
from nokv.errors import ResultTooLarge
from nokv.types.limits import SNAPSHOTS_MAX
from nokv_csi.controller import BYTES_PER_ENTRY, ENTRIES_MIN, Controller
from nokv_csi.errors import Code, Refusal, refusing
from nokv_csi.spec import csi_pb2 as csi

pytestmark = [pytest.mark.more, pytest.mark.cluster, pytest.mark.fuse]


def limits(fs, name: str) -> tuple[int, int]:
    quota = fs.quota(f"/volumes/{name}")
    return quota.size_bytes_max, quota.entries_max


def hidden(fs) -> list[str]:
    return [name for name in fs.listdir("/volumes") if name.startswith(".")]


def copy_of(volume: csi.Volume) -> dict:
    return {"volume_content_source": {"volume": {"volume_id": volume.volume_id}}}


def restored(snapshot_id: str) -> dict:
    return {"volume_content_source": {"snapshot": {"snapshot_id": snapshot_id}}}


def snapshot_of(machine, volume: csi.Volume, name: str) -> csi.Snapshot:
    return machine.call("CreateSnapshot", name=name, source_volume_id=volume.volume_id).snapshot


def test_a_volume_is_a_workspace_with_a_quota(machine, fs):
    parameters = {"writeBack": "true", "cache": "false", "csi.storage.k8s.io/pvc/name": "claim"}
    made = machine.create("first", parameters=parameters)
    assert (made.capacity_bytes, made.volume_context) == (64 * MIB, {"writeBack": "true"})
    assert "/volumes/first" in [one.path_text for one in fs.workspaces.list()]
    assert limits(fs, "first") == (64 * MIB, ENTRIES_MIN)
    for other in (creation("first"), creation("first", 65 * MIB, parameters=parameters)):
        assert machine.refused("CreateVolume", **other) == "ALREADY_EXISTS"

    def confirms(how) -> bool:
        fields = {"volume_context": made.volume_context, "volume_capabilities": [how]}
        found = machine.call("ValidateVolumeCapabilities", volume_id=made.volume_id, **fields)
        return found.HasField("confirmed")

    assert confirms(capability("SINGLE_NODE_WRITER"))
    assert not confirms(capability("MULTI_NODE_MULTI_WRITER"))

    fs.write_bytes("/volumes/first/a", b"a")
    machine.call("DeleteVolume", volume_id=made.volume_id)
    assert not fs.exists("/volumes/first")
    fs.trash.restore(*(one for one in fs.trash.list() if one.path == b"/volumes/first"))
    assert fs.read_bytes("/volumes/first/a") == b"a"


@pytest.mark.parametrize("name", ["../up", ".new-a", "a b", "é" * 64, "n" * 63])
def test_any_name_gives_a_directory_of_the_root_and_a_short_id(machine, fs, name):
    made = machine.create(name)
    assert made.volume_id.rpartition("/")[0] == f"{fs.volume.volume}:/volumes"
    assert not hidden(fs)
    assert max(len(made.volume_id), len(snapshot_of(machine, made, name).snapshot_id)) <= 128


@pytest.mark.parametrize(
    "change",
    [
        {"name": ""},
        {"parameters": {"writeback": "true"}},
        {"parameters": {"cache": "yes"}},
        {"parameters": {"maxEntries": "0"}},
        {"parameters": {"maxEntries": "1e6"}},
        {"parameters": {"writeBack": "true"}, "volume_capabilities": [capability()]},
        {"mutable_parameters": {"cache": "true"}},
        {"volume_capabilities": []},
        {"volume_capabilities": [{"block": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}]},
        {"volume_capabilities": [capability("UNKNOWN")]},
        {"volume_capabilities": [capability(fs_type="ext4")]},
        {"volume_capabilities": [capability(mount_flags=["environment=/file"])]},
        {"capacity_range": {"required_bytes": 2, "limit_bytes": 1}},
        {"capacity_range": {"required_bytes": -1}},
        {"volume_content_source": {"snapshot": {}}},
    ],
)
def test_a_wrong_request_creates_nothing(machine, fs, change):
    assert machine.refused("CreateVolume", **creation("no") | change) == "INVALID_ARGUMENT"
    assert not fs.exists("/volumes/no")


def test_expansion_never_lowers_a_limit(machine, fs):
    volume_id = machine.create("growing").volume_id

    def expand(size: int) -> int:
        wanted = {"required_bytes": size}
        found = machine.call("ControllerExpandVolume", volume_id=volume_id, capacity_range=wanted)
        assert not found.node_expansion_required
        return found.capacity_bytes

    large = 2 * ENTRIES_MIN * BYTES_PER_ENTRY
    assert expand(large) == expand(MIB) == large
    assert limits(fs, "growing") == (large, 2 * ENTRIES_MIN)
    fs.set_quota("/volumes/growing", entries=9 * ENTRIES_MIN, size_bytes=large)
    expand(2 * large)
    assert limits(fs, "growing") == (2 * large, 9 * ENTRIES_MIN)
    smaller = {"volume_id": volume_id, "capacity_range": {"limit_bytes": MIB}}
    assert machine.refused("ControllerExpandVolume", **smaller) == "OUT_OF_RANGE"


def test_clones_and_restored_volumes_have_their_own_limits(machine, fs):
    source = machine.create("source", parameters={"cache": "true", "maxEntries": "7"})
    fs.write_bytes("/volumes/source/a", b"a" * 5000)
    fs.write_bytes("/volumes/source/b", b"")
    snapshot = snapshot_of(machine, source, "monday")
    assert (snapshot.size_bytes, snapshot.source_volume_id) == (5000, source.volume_id)
    assert fs.snapshots.get("csi-monday").left_s is None
    fs.write_bytes("/volumes/source/a", b"later")

    clone = machine.create("clone", MIB, **copy_of(source))
    machine.call("DeleteVolume", volume_id=source.volume_id)
    assert machine.create("clone", MIB, **copy_of(source)) == clone
    assert snapshot_of(machine, source, "monday") == snapshot
    assert (limits(fs, "clone"), clone.volume_context) == ((MIB, ENTRIES_MIN), {})

    def refused(size: int = MIB, **more) -> str:
        return machine.refused("CreateVolume", **creation("restored", size, **more))

    origin = restored(snapshot.snapshot_id)
    assert refused(4999, **origin) == "OUT_OF_RANGE"
    assert refused(parameters={"maxEntries": "1"}, **origin) == "OUT_OF_RANGE"
    assert refused(**copy_of(source)) == refused(**restored("no such")) == "NOT_FOUND"
    assert not hidden(fs)
    machine.create("restored", 5000, **origin)
    other = {"name": "monday", "source_volume_id": clone.volume_id}
    assert machine.refused("CreateSnapshot", **other) == "ALREADY_EXISTS"
    machine.call("DeleteSnapshot", snapshot_id=snapshot.snapshot_id)
    assert not fs.snapshots.list("/volumes/source")
    assert fs.read_bytes("/volumes/restored/a") == b"a" * 5000
    assert fs.read_bytes("/volumes/clone/a") == b"later"


def test_snapshots_are_listed_in_pages(machine, fs):
    made = machine.create("listed")
    wanted = [snapshot_of(machine, made, f"listed-{n}") for n in range(3)]
    snapshot_of(machine, machine.create("other"), "listed-1a")
    fs.snapshots.create("/volumes/listed", "mine")

    def listed(**fields) -> tuple[list[csi.Snapshot], str]:
        page = machine.call("ListSnapshots", **fields)
        return [one.snapshot for one in page.entries], page.next_token

    first, token = listed(source_volume_id=made.volume_id, max_entries=2)
    machine.call("DeleteSnapshot", snapshot_id=first[-1].snapshot_id)
    rest, end = listed(source_volume_id=made.volume_id, max_entries=2, starting_token=token)
    assert (first + rest, end) == (wanted, "")
    assert listed(snapshot_id=wanted[0].snapshot_id) == (wanted[:1], "")
    assert listed(snapshot_id=wanted[1].snapshot_id) == ([], "")
    assert machine.refused("ListSnapshots", starting_token="7") == "ABORTED"


@pytest.mark.allow_logs("keeping /volumes")
def test_what_users_made_can_be_restored_but_is_never_deleted(machine, fs):
    made = machine.create("own")
    fs.clone("/volumes/own", "/volumes/by-hand")  # with the driver's attribute
    fs.write_bytes("/volumes/by-hand/a", b"a")
    fs.snapshots.create("/volumes/by-hand", "by-hand")
    namespace = fs.volume.volume
    for volume_id in ("by-hand", f"{namespace}:/volumes/by-hand", f"{namespace}:/volumes"):
        machine.call("DeleteVolume", volume_id=volume_id)
    (entry,) = machine.call("ListSnapshots", snapshot_id="by-hand").entries
    for snapshot_id in ("by-hand", entry.snapshot.snapshot_id):
        machine.call("DeleteSnapshot", snapshot_id=snapshot_id)
    assert machine.refused("CreateVolume", **creation("by-hand")) == "ALREADY_EXISTS"
    machine.create("from-hand", **restored("by-hand"))
    assert fs.read_bytes("/volumes/by-hand/a") == fs.read_bytes("/volumes/from-hand/a") == b"a"

    snapshot_id = snapshot_of(machine, made, "own").snapshot_id.replace(namespace, "0" * 32)
    volume_id = made.volume_id.replace(namespace, "0" * 32)
    assert machine.refused("DeleteVolume", volume_id=volume_id) == "FAILED_PRECONDITION"
    assert machine.refused("DeleteSnapshot", snapshot_id=snapshot_id) == "FAILED_PRECONDITION"
    assert fs.snapshots.list("/volumes/own")


def test_a_volume_remains_usable_without_its_attribute(machine, fs):
    made = machine.create("overwritten")
    fs.removexattr("/volumes/overwritten", "trusted.nokv.csi")
    fields = {"volume_id": made.volume_id, "capacity_range": {"required_bytes": 65 * MIB}}
    assert machine.call("ControllerExpandVolume", **fields).capacity_bytes == 65 * MIB
    assert snapshot_of(machine, made, "overwritten").ready_to_use
    volume = Volume(machine, "overwritten", made)
    (volume.publish("pod") / "a").write_bytes(b"a")
    volume.remove("pod")
    assert fs.read_bytes("/volumes/overwritten/a") == b"a"


# A second controller runs in this process, so that a test can stop it after any step.

STEPS = ("mkdir", "remove_tree", "clone", "set_quota", "setxattr", "stat", "rename")


def create_until(cluster, monkeypatch, step: str, fields: dict, then) -> None:
    original = getattr(AsyncClient, step)

    async def stopping(self, path, *arguments, **options):
        result = await original(self, path, *arguments, **options)
        if step != "stat" or ".new-" in path:
            await then(controller)
        return result

    monkeypatch.setattr(AsyncClient, step, stopping)
    controller = Controller(partial(nokv.connect, cluster.addresses), "/volumes")
    try:
        with refusing():
            asyncio.run(controller.create_volume(csi.CreateVolumeRequest(**fields)))
    finally:
        monkeypatch.undo()


@pytest.mark.parametrize("step", STEPS)
def test_another_controller_finishes_an_interrupted_call(machine, cluster, fs, monkeypatch, step):
    name, source = f"after-{step}", machine.create("template")
    fs.write_bytes("/volumes/template/a", b"a")
    fields = creation(name, MIB, **copy_of(source))

    async def die(controller: Controller) -> None:
        with pytest.raises(Refusal) as caught:
            await controller.create_volume(csi.CreateVolumeRequest(**fields))
        assert caught.value.code == Code.ABORTED
        raise asyncio.CancelledError

    with pytest.raises(asyncio.CancelledError):
        create_until(cluster, monkeypatch, step, fields, die)
    assert fs.exists(f"/volumes/{name}") == (step == "rename")
    machine.call("CreateVolume", **fields)
    assert limits(fs, name) == (MIB, ENTRIES_MIN)
    assert fs.read_bytes(f"/volumes/{name}/a") == b"a"
    assert not hidden(fs)


@pytest.mark.parametrize("step", ["set_quota", "stat"])
def test_a_controller_never_finishes_the_half_work_of_another(cluster, fs, monkeypatch, step):
    name = f"contested-{step}"

    async def start_anew(_: Controller) -> None:
        async with nokv.connect(cluster.addresses) as other:
            await other.remove_tree(f"/volumes/.new-{name}")
            await other.workspaces.create(f"/volumes/.new-{name}")

    with pytest.raises(Refusal) as caught:
        create_until(cluster, monkeypatch, step, creation(name), start_anew)
    assert caught.value.code == Code.ABORTED
    assert not fs.exists(f"/volumes/{name}")
    fs.remove_tree(f"/volumes/.new-{name}")


@pytest.mark.long
def test_the_limit_of_snapshots(machine, cluster, fs):
    made = machine.create("many")

    async def fill() -> None:
        config = nokv.ClientConfig(deadline_s=300)  # the last call waits for all the others
        async with nokv.connect(cluster.addresses, config=config) as client:
            create = partial(client.snapshots.create, "/volumes/many")
            calls = (create(f"many-{n}") for n in range(SNAPSHOTS_MAX + 1))
            found = await asyncio.gather(*calls, return_exceptions=True)
            assert {type(one) for one in found if isinstance(one, Exception)} == {ResultTooLarge}
            fields = {"name": "many", "source_volume_id": made.volume_id}
            assert machine.refused("CreateSnapshot", **fields) == "RESOURCE_EXHAUSTED"
            rows = await client.snapshots.list("/volumes/many")
            await asyncio.gather(*(client.snapshots.delete(row.name) for row in rows))

    asyncio.run(fill())
    assert not fs.snapshots.list("/volumes/many")
