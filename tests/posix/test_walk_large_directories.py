"""A walk through large directories on a mounted snapshot, and on a mount that caches metadata."""

from __future__ import annotations

import pytest
from tests.posix.conftest import Namespace
from tests.posix.loads import LARGE, walk_a_million_files

pytestmark = [pytest.mark.fuse, *LARGE]


@pytest.mark.parametrize("kind", ["snapshot", "live"])
def test_a_walk_of_a_million_files(
    namespace: Namespace, address: str, check_log, kind: str
) -> None:
    check_log(namespace.log)
    walk_a_million_files(namespace, address, kind, each=1000)
