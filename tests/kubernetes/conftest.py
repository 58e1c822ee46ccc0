"""One installation of the chart for all tests, in a namespace of its own."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from tests.kubernetes import cluster
from tests.kubernetes.cluster import NAME, get, kubectl, until

STORE = Path(__file__).with_name("store.yaml")


def _install_after_mistakes():
    """Begin with a wrong key and a wrong port. An upgrade must cure both."""
    kubectl("patch", "secret", "bucket", '--patch={"stringData": {"AWS_SECRET_ACCESS_KEY": "x"}}')
    cluster.install_first(f"bucket.endpoint=http://store.{NAME}.svc:8334", wait=False)
    for pod in ("nokv-0", "nokv-1", "nokv-2"):
        until(lambda pod=pod: ":8334" in kubectl("logs", pod), f"the complaint of {pod}")
    kubectl("apply", "--filename", STORE)
    cluster.install_first()


@pytest.fixture(scope="session")
def machines():
    """The names of the machines, after the chart was installed."""
    if not os.environ.get("KUBECONFIG"):
        pytest.exit("set KUBECONFIG to a cluster for tests, such as one of kind", returncode=2)
    found = cluster.machines()
    assert len(found) >= 2, "the tests need two machines without taints"
    kubectl("create", "namespace", NAME)
    try:
        kubectl("label", "namespace", NAME, "pod-security.kubernetes.io/enforce=privileged")
        until(lambda: get("serviceaccount", "default"), "the namespace")
        kubectl("apply", "--filename", STORE)
        _install_after_mistakes()
        yield found
    finally:
        if not os.environ.get("NOKV_TEST_KEEP"):
            cluster.run("helm", "uninstall", "nokv", "--ignore-not-found")
            kubectl("delete", "namespace", NAME)


@pytest.fixture(autouse=True)
def _nothing_remains(machines):
    """After each test, no volume and no mount is left."""
    yield
    cluster.remove_workloads()
    for machine in machines:
        (pod,) = cluster.pods_of("mounter", machine)
        until(lambda pod=pod: "fuse.nokv" not in cluster.shell(pod, "cat /proc/mounts"), "no mount")
