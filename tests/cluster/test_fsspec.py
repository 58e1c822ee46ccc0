"""fsspec's own tests for filesystems, on a cluster in this process and on real nodes."""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Iterator

import fsspec
import pytest
from fsspec.tests.abstract import (
    AbstractCopyTests,
    AbstractFixtures,
    AbstractGetTests,
    AbstractOpenTests,
    AbstractPipeTests,
    AbstractPutTests,
)
from tests.unit.client.loopback import served

from nokv.fsspec import NokvFileSystem

pytestmark = pytest.mark.more

NODES = pytest.param("nodes", marks=[pytest.mark.cluster, pytest.mark.long])


@pytest.fixture(scope="module", params=["process", NODES])
def addresses(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[str]:
    if request.param == "nodes":
        yield request.getfixturevalue("nokv_cluster").addresses
    else:
        with served(tmp_path_factory.mktemp("bucket")) as address:
            yield address


@pytest.fixture(scope="module")
def shared_fs(addresses: str) -> Iterator[NokvFileSystem]:
    fs = fsspec.filesystem("nokv", cluster=addresses, skip_instance_cache=True)
    yield fs
    fs.close()


class NokvFixtures(AbstractFixtures):
    """Where the tests work."""

    @pytest.fixture
    def fs(self, shared_fs: NokvFileSystem) -> NokvFileSystem:
        return shared_fs

    @pytest.fixture
    def fs_path(self, fs: NokvFileSystem) -> Iterator[str]:
        yield "/abstract"
        fs.rm("/abstract", recursive=True)

    @pytest.fixture
    def fs_join(self) -> Callable[..., str]:
        return posixpath.join


class TestCopy(NokvFixtures, AbstractCopyTests):
    pass


@pytest.mark.long(keep=2)
class TestGet(NokvFixtures, AbstractGetTests):
    pass


class TestOpen(NokvFixtures, AbstractOpenTests):
    pass


class TestPipe(NokvFixtures, AbstractPipeTests):
    pass


@pytest.mark.long(keep=2)
class TestPut(NokvFixtures, AbstractPutTests):
    pass
