"""Tests with the libraries of `requirements/libraries.in`, which `make test-libraries` installs.

Each test here has the marker `libraries`. A file may import these libraries at its top, because
other environments do not collect this folder.
"""

from __future__ import annotations

import os
import uuid
from importlib.util import find_spec

import pytest
from tests.cluster.conftest import clients_end  # noqa: F401 - a fixture

from nokv.local.cluster import LocalCluster

if find_spec("torch") is None:
    collect_ignore_glob = ["test_*.py"]
else:
    os.environ.update(
        GLOO_SOCKET_IFNAME="lo",
        HF_HUB_DISABLE_TELEMETRY="1",
        HF_HUB_OFFLINE="1",
        MLFLOW_DISABLE_TELEMETRY="true",
        OMP_NUM_THREADS="1",
    )


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.libraries)
    item.add_marker(pytest.mark.filterwarnings("ignore"))  # theirs


@pytest.fixture
def top(
    nokv_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> str:
    """An unused path on the shared cluster, which `NOKV_CLUSTER` names."""
    request.getfixturevalue("clients_end")
    monkeypatch.setenv("NOKV_CLUSTER", nokv_cluster.addresses)
    return f"/{uuid.uuid4().hex}"
