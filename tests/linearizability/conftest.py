"""Fixtures for the tests of workloads on mounts."""

import pytest
from tests.unit.client.loopback import served

from nokv.errors import ConfigError
from nokv_campaign.mounts import check_mounts


@pytest.fixture
def may_mount():
    try:
        check_mounts()
    except ConfigError as error:
        pytest.skip(error.message)


@pytest.fixture
def address(may_mount, tmp_path):  # noqa: ARG001
    """A cluster in this process, for mounts."""
    (tmp_path / "bucket").mkdir()
    with served(tmp_path / "bucket") as found:
        yield found
