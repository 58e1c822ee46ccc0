"""fsspec's own tests for filesystems, on a real cluster."""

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

from nokv.fsspec import NokvFileSystem
from nokv.local.cluster import LocalCluster

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def shared_fs(nokv_cluster: LocalCluster) -> Iterator[NokvFileSystem]:
    fs = fsspec.filesystem("nokv", cluster=nokv_cluster.addresses, skip_instance_cache=True)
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


class TestGet(NokvFixtures, AbstractGetTests):
    pass


class TestOpen(NokvFixtures, AbstractOpenTests):
    pass


class TestPipe(NokvFixtures, AbstractPipeTests):
    pass


class TestPut(NokvFixtures, AbstractPutTests):
    pass
