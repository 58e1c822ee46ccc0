"""Calls at the same time, while the driver's processes are killed."""

from __future__ import annotations

import mmap
import os
import random
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import pytest
from tests.csi.machine import MIB, Volume, children, creation, until

pytestmark = [pytest.mark.cluster, pytest.mark.fuse, pytest.mark.long]


@pytest.mark.seeds(2)
@pytest.mark.allow_logs("mounting it again")
def test_pods_come_and_go_while_processes_are_killed(machine, fs, seed):
    rounds, pods = 4, ("a", "b")

    def use(name: str) -> None:
        made = machine.finish("CreateVolume", **creation(name)).volume
        volume = Volume(machine, name, made)
        for turn in range(rounds):
            machine.finish("NodeStageVolume", **volume.fields)
            for pod in pods:
                target = volume.target(pod)
                machine.finish("NodePublishVolume", target_path=target, **volume.fields)
                until(partial(is_written, machine.path(f"{target}/{turn}{pod}")))
            for target in map(volume.target, pods):
                machine.finish("NodeUnpublishVolume", volume_id=volume.id, target_path=target)
            machine.finish("NodeUnstageVolume", **volume.place)
        assert [one.name for one in machine.path(f"/mnt/{name}").rglob("*")] == ["staging"]
        assert not machine.mounts(volume.staging)

    def is_written(path) -> bool:
        with suppress(OSError):
            return bool(path.write_bytes(b"data"))
        return False

    rng, names = random.Random(seed), [f"load-{seed}-{n}" for n in range(3)]
    with ThreadPoolExecutor() as pool:
        users = [pool.submit(use, name) for name in names]
        for _ in range(8):
            name = rng.choice(["controller", "node", "mounter", "mounter"])
            machine.end(name, rng.choice([signal.SIGKILL, signal.SIGTERM]))
            machine.start(name)
            calls = machine.finished + rng.randrange(8)
            until(lambda calls=calls: machine.finished >= calls or any(x.done() for x in users))
        for user in users:
            user.result()
    for name in names:
        assert fs.usage(f"/volumes/{name}").bytes == rounds * len(pods) * len(b"data")
    until(lambda: not children(machine.process("mounter")))


def test_the_mounter_stores_what_was_written_through_a_mapping(machine, fs):
    volume = Volume(machine, "mapped", machine.create("mapped"))
    path = volume.publish("pod") / "a"
    path.write_bytes(bytes(MIB))
    file = os.open(path, os.O_RDWR)
    with mmap.mmap(file, MIB) as mapped:
        mapped[:4] = b"data"
        assert machine.end("mounter", signal.SIGTERM) == 0
    with suppress(OSError):
        os.close(file)
    assert fs.read("/volumes/mapped/a", 0, 4) == b"data"
    machine.start("mounter")
    volume.remove("pod")
