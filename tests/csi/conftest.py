"""A cluster of one node and a machine with the driver, which the tests of this folder share."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest
from tests.csi.machine import Machine

import nokv
from nokv.errors import ConfigError
from nokv.host import mounts
from nokv.testing.cluster import LocalCluster


@pytest.fixture(scope="package")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster.start(1) as started:
        yield started


@pytest.fixture
def fs(cluster: LocalCluster) -> Iterator[nokv.Client]:
    with nokv.connect_sync(cluster.addresses) as client:
        yield client


@pytest.fixture(scope="package")
def shared(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    if os.geteuid():
        pytest.skip("mounting needs root")
    try:
        mounts.check()
    except ConfigError as error:
        pytest.skip(error.message)
    with Machine(cluster.addresses, tmp_path_factory.mktemp("machine")) as found:
        found.start("controller", "node", "mounter")
        yield found
        for name in ("controller", "node", "mounter"):
            assert found.end(name, signal.SIGTERM) == 0


@pytest.fixture
def machine(shared: Machine, check_log, allow_logs) -> Machine:
    """The shared machine. A test restarts the processes that it ends."""
    allow_logs(r"WARNING nokv\.csi: [A-Z]\w+ .*: (?!INTERNAL)[A-Z_]+: ")  # a refused call
    for name in ("controller", "node", "mounter"):
        check_log(shared.log(name), shared.log(name).stat().st_size)
    return shared
