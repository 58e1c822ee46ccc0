"""Each file of tests gets four bare machines and a bucket."""

import pytest
from tests.hosts import machines, services, software


@pytest.fixture(scope="module")
def network(tmp_path_factory):
    if reason := machines.missing():
        pytest.skip(reason)
    with machines.booted(tmp_path_factory.mktemp("hosts")) as network:
        print(f"logs and disks: {network.folder}")
        services.start_bucket(network)
        yield network


@pytest.fixture(scope="session")
def wheel(tmp_path_factory):
    return software.build("wheel", tmp_path_factory.mktemp("wheel"))
