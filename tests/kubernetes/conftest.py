"""One installation of the chart for all tests, in a namespace of its own."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from tests.kubernetes import cluster
from tests.kubernetes.cluster import NAME, get, kubectl, until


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
        kubectl("apply", "--filename", Path(__file__).with_name("store.yaml"))
        cluster.install_first()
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
