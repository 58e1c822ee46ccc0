"""A mount on which real git works in a repository and in its copies."""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Callable, Iterator

import pytest
from tests.merging.git.project import ENVIRONMENT, Project
from tests.posix.conftest import Namespace, pytest_runtest_setup
from tests.unit.client.loopback import served

import nokv

__all__ = ["pytest_runtest_setup"]


@pytest.fixture(scope="module")
def new_project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[], Project]]:
    """Makes projects whose branch `main` has one commit with the files a, b and c."""
    if not shutil.which("git"):
        pytest.skip("git is not installed")
    numbers = itertools.count()
    with (
        served(tmp_path_factory.mktemp("bucket")) as address,
        Namespace(address, tmp_path_factory.mktemp("mount")) as namespace,
        nokv.connect_sync(address) as fs,
    ):
        for name, value in ENVIRONMENT.items():
            namespace.set_variable(name, value)
        fs.mkdir("/.nokv")
        fs.chmod("/.nokv", 0o1777)
        namespace.mount("--cache-metadata")
        namespace.shell("""
            git init -qb main $M/first; cd $M/first; mkdir .git/hooks
            for name in a b c; do echo 0 > $name; done; git add .; git commit -qm first""")
        yield lambda: Project(namespace, fs, address, f"/{next(numbers)}")
        namespace.unmount()


@pytest.fixture
def project(new_project: Callable[[], Project]) -> Project:
    return new_project()
