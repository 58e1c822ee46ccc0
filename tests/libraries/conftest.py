"""Tests with the libraries of `requirements/libraries.in`, which `make test-libraries` installs.

Each test here has the marker `libraries`. A file may import these libraries at its top, because
other environments only count its tests.
"""

from __future__ import annotations

import os
import re
import uuid
from importlib.util import find_spec

import pytest
from tests.cluster.conftest import clients_end  # noqa: F401 - a fixture

from nokv.local.cluster import LocalCluster


class _NotImported(pytest.File):
    """The tests of a file that cannot be imported here."""

    def collect(self):
        for name in re.findall(r"^def (test_\w+)", self.path.read_text(), re.MULTILINE):
            yield pytest.Function.from_parent(self, name=name, callobj=_skip)


def _skip():
    pytest.skip("torch is not installed: run make test-libraries")


def pytest_pycollect_makemodule(module_path, parent):
    return None if find_spec("torch") else _NotImported.from_parent(parent, path=module_path)


if find_spec("torch"):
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
    if not item.get_closest_marker("cluster"):
        # It runs after the shared cluster has stopped, and libraries may still hold its clients.
        item.add_marker(pytest.mark.allow_logs(r"nokv.client: session \w+ has ended"))


@pytest.fixture
def top(
    nokv_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> str:
    """An unused path on the shared cluster, which `NOKV_CLUSTER` names."""
    request.getfixturevalue("clients_end")
    monkeypatch.setenv("NOKV_CLUSTER", nokv_cluster.addresses)
    return f"/{uuid.uuid4().hex}"
