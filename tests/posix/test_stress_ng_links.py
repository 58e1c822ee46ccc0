"""The link stressors of stress-ng on a mount. A worker needs half a minute to clean up."""

from __future__ import annotations

import pytest
from tests.posix.conftest import Namespace
from tests.posix.suites import stress

pytestmark = [pytest.mark.fuse, pytest.mark.mount]


@pytest.mark.parametrize("name", ["link", "symlink"])
def test_stress_ng(mount: Namespace, name: str) -> None:
    stress(mount, name, "1", workers=1)
