"""What a claim can do."""

from __future__ import annotations

import json
import re

import pytest
import yaml
from tests.kubernetes import cluster
from tests.kubernetes.cluster import (
    NAME,
    Refused,
    apply,
    claim,
    get,
    kubectl,
    nokv,
    shell,
    start,
    until,
)

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(1200)]


def test_the_example_of_the_manual():
    page = (cluster.ROOT / "docs/guides/operations/volumes.md").read_text()
    for text in re.findall(r"^```yaml\n(.*?)^```", page, re.DOTALL | re.MULTILINE)[:2]:
        volume, pod = yaml.safe_load_all(text.replace("Name: nokv", f"Name: {NAME}"))
        pod["metadata"]["labels"] = {"test": "workload"}
        apply(volume, pod)
        name = pod["metadata"]["name"]
        until(lambda name=name: get("pod", name)["status"]["phase"] == "Succeeded", name)
    assert kubectl("logs", "tune") == "step 1000\n"


def test_pods_on_two_machines_share_a_volume(machines):
    apply(claim("shared"))
    user = {"runAsUser": 1000, "runAsGroup": 1000, "fsGroup": 2000}
    start("first", "shared", machines[0], securityContext=user)
    shell("first", "mkdir /data/part; echo one >/data/part/f")
    assert shell("first", "stat -c %u:%g /data/part/f") == "1000:2000\n"

    start("reader", "shared", machines[0], mount={"readOnly": True})
    with pytest.raises(Refused, match="Read-only file system"):
        shell("reader", "touch /data/new")

    start("second", "shared", machines[1], mount={"subPath": "part"})
    shell("second", "echo two >>/data/f")
    assert shell("first", "cat /data/part/f") == shell("reader", "cat /data/part/f") == "one\ntwo\n"


def test_a_volume_has_a_size_that_can_grow(machines):
    apply(claim("small", "8Mi"))
    start("pod", "small", machines[0])
    write = "dd if=/dev/urandom of=/data/f bs=1M count=12 conv=fsync"
    with pytest.raises(Refused, match="quota exceeded"):
        shell("pod", write)
    apply(claim("small", "32Mi"))
    until(lambda: get("pvc", "small")["status"]["capacity"]["storage"] == "32Mi", "the expansion")
    shell("pod", write)

    def figures():
        path = f"/api/v1/nodes/{machines[0]}/proxy/stats/summary"
        pods = json.loads(kubectl("get", "--raw", path))["pods"]
        volumes = [one for pod in pods for one in pod.get("volume", ())]
        ours = [v for v in volumes if v.get("pvcRef") == {"name": "small", "namespace": NAME}]
        return [(one["capacityBytes"], one["usedBytes"]) for one in ours]

    until(lambda: figures() == [(32 << 20, 12 << 20)], "the kubelet's statistics")


def test_a_snapshot_outlasts_its_volume():
    if not cluster.has_snapshots():
        pytest.skip("this cluster has no API for volume snapshots")
    apply(claim("source"))
    start("writer", "source")
    before = shell("writer", "head -c 5000000 /dev/urandom | tee /data/f | sha256sum")
    snapshot = {
        "apiVersion": "snapshot.storage.k8s.io/v1",
        "kind": "VolumeSnapshot",
        "metadata": {"name": "before"},
        "spec": {"source": {"persistentVolumeClaimName": "source"}},
    }
    apply(snapshot)
    until(lambda: get("volumesnapshot", "before").get("status", {}).get("readyToUse"), "snapshot")
    shell("writer", "echo later >/data/f")
    kubectl("delete", "pod/writer", "pvc/source")
    source = {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "before"}
    apply(claim("restored", dataSource=source))
    start("reader", "restored")
    assert shell("reader", "sha256sum </data/f") == before


def claim_snapshot(name, snapshot, *options):
    """Create a claim for a snapshot of the directory /NAME, with the disk cache."""
    attributes = {"path": f"/{name}", "snapshot": snapshot, "cache": "true"}
    spec = {
        "capacity": {"storage": "1Gi"},
        "accessModes": ["ReadOnlyMany"],
        "mountOptions": options,
        "csi": {"driver": f"{NAME}.csi", "volumeHandle": snapshot, "volumeAttributes": attributes},
    }
    metadata = {"name": NAME, "labels": {"test": NAME}}
    volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}
    apply(volume, claim(name, mode="ReadOnlyMany", storageClassName="", volumeName=NAME))


def test_a_static_volume_shows_a_snapshot_through_the_disk_cache(machines):
    nokv("workspace", "create", "/dataset")
    shell("nokv-0", "seq 500000 >/tmp/f; nokv put /tmp/f /dataset/f")
    nokv("snapshot", "create", "/dataset", "--name", "v1")
    nokv("rm", "/dataset/f")
    claim_snapshot("dataset", "v1")
    start("reader", "dataset", machines[0])
    assert shell("reader", "wc -l </data/f") == "500000\n"

    (mounter,) = cluster.pods_of("mounter", machines[0])
    cached = re.compile(r'\nnokv_mount_cache_misses_total{volume="v1"} [1-9]')
    until(lambda: cached.search(cluster.metrics(mounter, 9567)), "the metrics of the volume")
    device = shell("reader", "grep ' /data ' /proc/self/mountinfo").split()[2]
    assert shell(mounter, f"cat /sys/class/bdi/{device}/read_ahead_kb") == "2048\n"


def test_reader_processes_serve_a_snapshot_and_are_replaced(machines):
    fill = "for n in $(seq 200); do head -c 100000 /dev/urandom >$n; done"
    shell("nokv-0", f"mkdir -p /tmp/corpus/a /tmp/corpus/b; cd /tmp/corpus/a; {fill}")
    shell("nokv-0", f"cd /tmp/corpus/b; {fill}")
    nokv("put", "-r", "/tmp/corpus", "/corpus")
    nokv("snapshot", "create", "/corpus", "--name", "corpus")
    claim_snapshot("corpus", "corpus", "readers=2")
    start("loader", "corpus", machines[0])
    (mounter,) = cluster.pods_of("mounter", machines[0])

    def readers():
        (mount,) = cluster.mounts_of(mounter)
        return mount["readers"]

    def read(part):
        answered = readers()["answered"]
        sums = "ls | xargs -P 8 -n 25 sha256sum | sort"
        expected = shell("nokv-0", f"cd /tmp/corpus/{part}; {sums}")
        assert shell("loader", f"cd /data/{part}; {sums}") == expected
        until(lambda: readers()["answered"] > answered, "the readers' answers")

    until(lambda: len(readers()["processes"]) == 2, "two readers")
    read("a")
    killed = readers()["processes"][0]
    shell(mounter, f"kill -9 {killed}")
    until(lambda: len(set(readers()["processes"]) - {killed}) == 2, "another reader")
    read("b")


def test_only_the_driver_can_be_installed():
    """A second release uses the first one's nodes as a cluster that runs elsewhere."""
    other = f"{NAME}-other"
    cluster.install(
        *(f"image={cluster.IMAGE}", f"driver.name={other}.csi", f"storageClass.name={other}"),
        f"external.addresses={{nokv-1.{NAME}.svc:7101}}",
        *("external.tlsSecret=nokv-client", "bucket.secret=bucket", "driver.root=/other"),
        f"driver.cacheDir=/var/cache/{NAME}",
        release="other",
    )
    try:
        apply(claim("other", storageClassName=other))
        start("pod", "other")
        shell("pod", "echo here >/data/f")
        assert nokv("cat", "/other/*/f") == "here\n"
    finally:
        cluster.remove_workloads()
        cluster.run("helm", "uninstall", "other", "--wait", "--cascade=foreground")


def test_the_roles_suffice():
    (pod,) = cluster.pods_of("controller")
    lines = kubectl("logs", pod, "--all-containers").splitlines()
    assert not [one for one in lines if "forbidden" in one and "VolumeGroupSnapshot" not in one]
