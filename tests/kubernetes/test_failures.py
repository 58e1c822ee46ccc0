"""Nothing that was synced is lost when pods, processes and disks fail."""

from __future__ import annotations

import base64
import json
import re
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.kubernetes import cluster
from tests.kubernetes.cluster import (
    NAME,
    apply,
    claim,
    get,
    kubectl,
    lose_disks,
    mounts_of,
    nokv,
    shell,
    staged,
    start,
    until,
)

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(3600)]

PROGRAM = ["python3", "-c", Path(__file__).with_name("writer.py").read_text()]
WRITERS = ("plain", "write-back")
NODES = "--selector=app.kubernetes.io/component=node"
ROOT_USER = {"runAsUser": 0}


def printed(pod):
    """Return the number of records that a writer has synced, and its errors."""
    lines = kubectl("logs", pod).split()
    errors = [line for line in lines if line.startswith("E")]
    assert all(line.isdigit() or line.isupper() for line in lines), " ".join(lines[-50:])
    return len(lines) - len(errors), errors


@contextmanager
def surviving(fault, *allowed, writers=WRITERS):
    """After the block, each writer must go on. It may have got only the allowed errors."""
    known = {pod: len(printed(pod)[1]) for pod in writers}
    yield
    for pod in writers:
        goal = printed(pod)[0] + 3
        until(lambda pod=pod, goal=goal: printed(pod)[0] >= goal, f"{pod} after {fault}")
        count, errors = printed(pod)
        print(f"{fault}: {pod} has synced {count} records; errors: {errors[known[pod] :]}")
        assert set(errors[known[pod] :]) <= set(allowed), fault


def replace(component, machine):
    cluster.delete_pods(*cluster.pods_of(component, machine))
    until(lambda: cluster.pods_of(component, machine), f"another {component}")
    kubectl(
        "wait", "pod", *cluster.pods_of(component, machine), "--for=condition=Ready", cluster.LIMIT
    )


def test_writers_lose_nothing_that_they_synced(machines):
    here, there = machines[:2]
    apply(
        claim("plain", "10Gi"),
        cluster.storage_class(f"{NAME}-write-back", writeBack="true"),
        claim("write-back", "10Gi", "ReadWriteOnce", storageClassName=f"{NAME}-write-back"),
    )
    writer = {"image": cluster.IMAGE, "command": [*PROGRAM, "write", "/data"]}
    for name in WRITERS:
        with_group = {"runAsUser": 1000, "fsGroup": 1000}
        start(name, name, here, container=writer, securityContext=with_group)
    (mounter,) = cluster.pods_of("mounter", here)

    with surviving("a restart of the plugin"):
        replace("plugin", here)

    with surviving("a reload of the mounts"):
        for path in staged(mounter):
            nokv("mount", "--reload", path, pod=mounter)

    with surviving("a killed mount", "EIO", "ESTALE"):
        shell(mounter, f"kill -9 {' '.join(str(one['process']) for one in mounts_of(mounter))}")
    assert [one["restarts"] for one in mounts_of(mounter)] == [1, 1]

    with surviving("a rolling upgrade"):
        old = {pod["metadata"]["uid"] for pod in get("pods", NODES)}
        values = "driver.maxVolumes=17", "driver.memory=300MiB", "driver.root=/new"
        cluster.install("nodes.settings.rpc.connections_max=2000", *values, wait=False)
        for name in ("statefulset/nokv", "deployment/nokv-controller", "daemonset/nokv-plugin"):
            kubectl("rollout", "status", name, cluster.LIMIT)
        assert not old & {pod["metadata"]["uid"] for pod in get("pods", NODES)}

    with surviving("a drain of another machine"):
        ours = "--pod-selector=app.kubernetes.io/name=nokv"
        try:
            kubectl(
                "drain", there, ours, "--ignore-daemonsets", "--delete-emptydir-data", cluster.LIMIT
            )
            with surviving("the drained machine"):
                pass
        finally:
            kubectl("uncordon", there)
        before = cluster.members()

    with surviving("the loss of a disk"):
        lose_disks("nokv-1")
        until(lambda: max(cluster.members()) > max(before), "a new member")

    # After a loss of write-back, only a new container gets the new mount.
    with surviving("a new mounter", "EIO", "ENOTCONN", "ECONNABORTED", writers=["plain"]):
        replace("mounter", here)

    counts = {pod: printed(pod)[0] for pod in WRITERS}
    cluster.delete_pods(*WRITERS)
    for name, count in counts.items():
        start(
            f"{name}-check",
            name,
            there,
            container={"image": cluster.IMAGE},
            securityContext=ROOT_USER,
        )
        kubectl("exec", f"{name}-check", "--", *PROGRAM, "check", "/data", str(count))
    nokv("fsck", "--deep")


def test_renewed_certificates_need_no_restart():
    def expiries():
        pages = [cluster.metrics(pod, 7301) for pod in cluster.pods_of("node")]
        return {float(re.search(r"\nnokv_tls_expires_seconds (.+)", page)[1]) for page in pages}

    def containers():
        return [pod["status"]["containerStatuses"][0]["containerID"] for pod in get("pods", NODES)]

    old, running = max(expiries()), containers()
    emptied = json.dumps({"data": {"tls.crt": None}})
    for name in ("nokv-node", "nokv-client"):
        kubectl("patch", "secret", name, "--patch", emptied)
    kubectl("create", "job", "renew", "--from=cronjob/nokv-secrets")
    until(lambda: min(expiries()) > old, "the new certificate")
    assert containers() == running


def test_the_data_outlasts_the_chart_and_a_backup_all_disks(machines):
    apply(claim("kept"))
    start("before", "kept", machines[0])
    digest = shell("before", "head -c 5000000 /dev/urandom | tee /data/f | sha256sum")
    cluster.delete_pods("before")

    cluster.run("helm", "uninstall", "nokv", "--wait", cluster.LIMIT, "--cascade=foreground")
    cluster.install_first()
    nokv("backup", "create", "--name", "last")

    lose_disks("nokv-0", "nokv-1", "nokv-2")
    for pod in ("nokv-0", "nokv-1", "nokv-2"):
        until(lambda pod=pod: "restore" in kubectl("logs", pod), f"the refusal of {pod}")
    assert not get("statefulset", "nokv")["status"].get("readyReplicas")

    store = "--store=s3://nokv/test", f"--endpoint=http://store.{NAME}.svc:8333"
    assert re.search("^last/", nokv("backup", "list", *store), re.MULTILINE)
    original = base64.b64decode(get("secret", "nokv-cluster")["data"]["id"]).decode()
    kubectl("delete", "pvc", "data-nokv-0", "data-nokv-1", "data-nokv-2", "--wait=false")
    kubectl("delete", "secret", "nokv-cluster", "nokv-authority", "nokv-node", "nokv-client")
    cluster.install("nodes.restore=last", wait=False)
    cluster.delete_pods("--selector=app.kubernetes.io/component in (node,controller,mounter)")
    cluster.members()
    nokv("volume", "adopt", "--gone", original, "--abandon")
    start("after", "kept", machines[1])
    assert shell("after", "sha256sum </data/f") == digest
