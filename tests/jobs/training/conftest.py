"""Training jobs. Like `tests/libraries`, they are only counted where torch is missing."""

import pytest
from tests.libraries.conftest import (  # noqa: F401 - fixtures and a hook
    clients_end,
    pytest_pycollect_makemodule,
    top,
)

import nokv


def pytest_itemcollected(item):
    for marker in pytest.mark.job, pytest.mark.cluster, pytest.mark.filterwarnings("ignore"):
        item.add_marker(marker)


@pytest.fixture
def fs(top):  # noqa: F811 - it sets NOKV_CLUSTER
    """A client, and the empty workspaces that the manual's recipes name."""
    with nokv.connect_sync() as found:
        for path in "/team", "/datasets":
            found.workspaces.create(path, 0o777)
        yield found
        for path in "/team", "/datasets":
            found.rename(path, f"{top}-{path[1:]}")
