"""The object stores, as fixtures: each test that takes `open_store` runs against all.

`pytest tests/stores --s3-server garage` runs the tests of S3 on another server than MinIO.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from tests.stores.azurite import Azurite
from tests.stores.servers import SERVERS

from nokv.objects.interface import ObjectStore
from nokv.objects.retry import RetryingStore
from nokv.objects.stores.azure import AzureStore
from nokv.objects.stores.local import LocalStore
from nokv.objects.stores.memory import MemoryStore
from nokv.objects.stores.open import open_s3
from nokv.testing.programs import ProgramUnavailable
from nokv.testing.s3server import S3Server

OpenStore = Callable[[], ObjectStore]


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("nokv")
    group.addoption("--s3-server", choices=SERVERS, help="for tests/stores (minio)")


@pytest.fixture(scope="session")
def shared_s3(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[S3Server]:
    """The server of --s3-server."""
    # pytest knows the option only if this folder is on its command line.
    name = request.config.getoption("--s3-server", None) or "minio"
    try:
        server = SERVERS[name](tmp_path_factory.mktemp(name))
        server.start()
    except ProgramUnavailable as error:
        pytest.skip(str(error))
    yield server
    server.stop()


@pytest.fixture(scope="session")
def shared_azurite(tmp_path_factory):
    with Azurite(tmp_path_factory.mktemp("azurite")) as server:
        yield server


@pytest.fixture
def azurite(shared_azurite, monkeypatch):
    """The emulator, with its key in the environment."""
    for name, value in shared_azurite.environment.items():
        monkeypatch.setenv(name, value)
    return shared_azurite


@pytest.fixture(
    params=[
        "local",
        "memory",
        pytest.param("s3", marks=pytest.mark.s3),
        pytest.param("aioboto3", marks=[pytest.mark.s3, pytest.mark.long]),
        pytest.param("azure", marks=pytest.mark.azure),
    ]
)
def open_store(request: pytest.FixtureRequest, tmp_path: Path) -> OpenStore:
    """Open a store that is empty at first; call it in the event loop that uses the store.

    A second call opens the same objects again.
    """
    if request.param == "local":
        return lambda: LocalStore(tmp_path / "objects")
    if request.param == "memory":
        memory = MemoryStore()
        return lambda: memory
    if request.param == "azure":
        azurite = request.getfixturevalue("azurite")
        place = {"container": azurite.new_container(), "endpoint": azurite.url}
        return lambda: RetryingStore(AzureStore(**place, prefix="some/where"))
    server: S3Server = request.getfixturevalue("s3")
    if request.param == "aioboto3":
        request.getfixturevalue("monkeypatch").setenv("NOKV_S3_CLIENT", "aioboto3")
    bucket = f"bucket-{secrets.token_hex(6)}"
    return lambda: RetryingStore(open_s3(bucket, prefix="some/where", endpoint=server.endpoint))
