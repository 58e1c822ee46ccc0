"""A walk through small directories on a mounted snapshot."""

from __future__ import annotations

import pytest
from tests.posix.conftest import Namespace
from tests.posix.loads import LARGE, walk_a_million_files

pytestmark = [pytest.mark.fuse, *LARGE]


def test_a_walk_of_a_million_files(namespace: Namespace, address: str, check_log) -> None:
    check_log(namespace.log)
    walk_a_million_files(namespace, address, "snapshot", each=10)
