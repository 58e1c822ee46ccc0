"""Installs the chart into the Kubernetes cluster of KUBECONFIG, and runs pods with its volumes."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import time
from pathlib import Path

from nokv.testing.programs import program

ROOT = Path(__file__).parents[2]
NAME = "nokv-test"
"""Of the namespace, the StorageClass and, with `.csi`, the driver."""
IMAGE = os.environ.get("NOKV_TEST_IMAGE", "nokv:0.6.0")
BUSYBOX = "busybox:1.37"
WAIT_S = 300
LIMIT = f"--timeout={WAIT_S}s"
CALL_S = WAIT_S + 60
"""The deadline of each call. A command with `LIMIT` reports its own timeout first."""
STATE_S = 20


def _call(name, arguments, timeout_s, text=None):
    command = [shutil.which(name) or program(name), "--namespace", NAME, *arguments]
    return subprocess.run(
        command, input=text, capture_output=True, text=True, timeout=timeout_s, check=False
    )


def state():
    """Return the machines, pods, claims and last warnings, as far as the cluster answers."""
    lines = []
    for arguments in (("get", "nodes,pods,pvc", "--output=wide"), ("events", "--types=Warning")):
        try:
            done = _call("kubectl", arguments, STATE_S)
            lines += (done.stdout + done.stderr).splitlines()[-60:]
        except subprocess.TimeoutExpired as error:
            lines.append(str(error))
    return "\n".join(lines)


def run(name, *arguments, text=None):
    """Run kubectl or helm in the tests' namespace, and return the output."""
    try:
        done = _call(name, arguments, CALL_S, text)
    except subprocess.TimeoutExpired as error:
        output = ((error.stdout or b"") + (error.stderr or b"")).decode(errors="replace")
        raise AssertionError(f"{error}\n{output}\n{state()}") from None
    if done.returncode:
        output = done.stdout + done.stderr + (state() if LIMIT in arguments else "")
        raise Refused(f"{name} {' '.join(map(str, arguments))}\n{output}")
    return done.stdout


class Refused(AssertionError):
    """A command failed."""


def kubectl(*arguments, text=None):
    return run("kubectl", *arguments, text=text)


def get(*arguments):
    found = json.loads(kubectl("get", *arguments, "--output=json"))
    return found.get("items", found)


def apply(*objects):
    kubectl("apply", "--filename=-", text="\n".join(map(json.dumps, objects)))


def until(condition, what):
    """Return the first true result of a condition. Kubernetes reports few of them as events."""
    end_s, last = time.monotonic() + WAIT_S, None
    while time.monotonic() < end_s:
        try:
            if last := condition():
                return last
        except Refused as error:
            last = error
        time.sleep(1)
    raise AssertionError(f"{what}: not after {WAIT_S} s: {last}\n{state()}")


def delete_pods(*which):
    """Delete pods, and wait until they have ended.

    kubectl 1.34 waits by name, so it can wait for ever for the new pod of a StatefulSet.
    """

    def uids(*chosen):
        listed = kubectl("get", "pods", *chosen, "--no-headers", "-o=custom-columns=:metadata.uid")
        return set(listed.split())

    old = uids(*which)
    kubectl("delete", "pods", *which, "--wait=false")
    until(lambda: not old & uids(), f"the end of the pods {which}")


def shell(pod, script):
    return kubectl("exec", pod, "--", "sh", "-ec", script)


def nokv(*arguments, pod="nokv-0"):
    return kubectl("exec", pod, "--", "nokv", *arguments)


def metrics(pod, port):
    script = "import sys, urllib.request as r; print(r.urlopen(sys.argv[1]).read().decode())"
    return kubectl("exec", pod, "--", "python3", "-c", script, f"http://127.0.0.1:{port}/metrics")


# --- the chart ------------------------------------------------------------------------------------


def machines():
    """Return the names of the machines that take any pod."""
    usable = [one for one in get("nodes") if not one["spec"].get("taints")]
    return sorted(one["metadata"]["name"] for one in usable)


def install(*values, release="nokv", wait=True):
    """Install or upgrade the chart, with the values of the last time and these."""
    flags = ["--reset-then-reuse-values", *(f"--set={one}" for one in values)]
    flags += ["--wait", LIMIT] if wait else []
    run("helm", "upgrade", "--install", release, ROOT / "deploy" / "helm", *flags)


def install_first(*values, wait=True):
    install(
        *(f"image={IMAGE}", f"driver.name={NAME}.csi", f"storageClass.name={NAME}"),
        *("bucket.url=s3://nokv/test", "bucket.secret=bucket", "bucket.region=us-east-1"),
        f"bucket.endpoint=http://store.{NAME}.svc:8333",
        f"nodes.spread={len(machines()) >= 3}",
        f"driver.cacheDir=/var/cache/{NAME}",
        *values,
        wait=wait,
    )


def pods_of(component, machine=None):
    found = get("pods", f"--selector=app.kubernetes.io/component={component}")
    return [one["metadata"]["name"] for one in found if machine in {None, one["spec"]["nodeName"]}]


def machine_of(pod):
    return get("pod", pod)["spec"]["nodeName"]


def members():
    """Return the numbers of the nodes, once three are ready and vote."""

    def numbers():
        found = get("statefulset", "nokv")["status"]
        listed = [json.loads(line) for line in nokv("member", "list", "--json").splitlines()]
        voters = sorted(one["node"] for one in listed if one["voter"])
        return found.get("readyReplicas") == len(voters) == len(listed) == 3 and voters

    return until(numbers, "three voters")


def staged(mounter):
    """Return the directories of the volumes that a mounter serves."""
    pattern = rf" (\S+/{NAME}\.csi/\S+/globalmount) fuse\.nokv "
    return set(re.findall(pattern, shell(mounter, "cat /proc/mounts")))


def mounts_of(mounter):
    return [json.loads(nokv("stats", path, "--json", pod=mounter)) for path in staged(mounter)]


def lose_disks(*pods):
    kubectl("delete", "pvc", *(f"data-{pod}" for pod in pods), "--wait=false")
    delete_pods(*pods)


# --- workloads ------------------------------------------------------------------------------------


def claim(name, size="1Gi", mode="ReadWriteMany", **spec):
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": name},
        "spec": {
            "storageClassName": NAME,
            "accessModes": [mode],
            "resources": {"requests": {"storage": size}},
            **spec,
        },
    }


def storage_class(name, **parameters):
    return {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": name, "labels": {"test": NAME}},
        "provisioner": f"{NAME}.csi",
        "parameters": parameters,
    }


def start(name, volume, machine=None, *, mount=(), container=(), **spec):
    """Start a pod that has a claim at /data, and wait until it runs."""
    mounted = {"name": "data", "mountPath": "/data", "mountPropagation": "HostToContainer"}
    own = {"name": "main", "image": BUSYBOX, "command": ["sleep", "7200"]}
    pod = {
        "containers": [{**own, "volumeMounts": [mounted | dict(mount)], **dict(container)}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": volume}}],
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        "nodeSelector": {"kubernetes.io/hostname": machine} if machine else {},
        **spec,
    }
    metadata = {"name": name, "labels": {"test": "workload"}}
    apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod})
    until(lambda: get("pod", name)["status"]["phase"] == "Running", f"pod {name}")


def remove_workloads():
    """Delete the tests' pods, claims and snapshots, and wait until nothing of them remains."""
    kubectl("delete", "pods", "--selector=test=workload", LIMIT)
    if has_snapshots():
        kubectl("delete", "volumesnapshots", "--all", LIMIT)
    kubectl("delete", "pvc", "--selector=app.kubernetes.io/component!=node", LIMIT)
    kubectl("delete", "pv,storageclass", f"--selector=test={NAME}", LIMIT)

    def drivers():
        return {one["spec"].get("csi", {}).get("driver", "") for one in get("pv")}

    until(lambda: not any(name.startswith(NAME) for name in drivers()), "no volumes")


def has_snapshots():
    return "snapshot.storage.k8s.io/v1" in kubectl("api-versions").split()
