"""How many GETs a mount has in flight, with the real kernel and real connections."""

from __future__ import annotations

import shlex
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.posix.conftest import NOKV, Namespace
from tests.unit.objects.s3_mock import Request, S3Mock, s3_mock

import nokv
from nokv.local.cluster import LocalCluster
from nokv.local.folder import Store

pytestmark = [pytest.mark.fuse, pytest.mark.mount]

LOADERS = 256

READING = """
import sys
from concurrent.futures import ThreadPoolExecutor
numbers = range(int(sys.argv[2]), int(sys.argv[3]))
files = [open(f"{sys.argv[1]}/{number}/f", "rb") for number in numbers]
with ThreadPoolExecutor(len(files)) as pool:
    assert list(pool.map(lambda file: file.read(), files)) == [b"%9d" % n * 2000 for n in numbers]
"""


@pytest.fixture(scope="module")
def server() -> Iterator[S3Mock]:
    with s3_mock() as found, pytest.MonkeyPatch.context() as patch:
        found.socket.listen(4 * LOADERS)
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            patch.setenv(name, "mock")
        yield found


@pytest.fixture(scope="module")
def cluster(server: S3Mock) -> Iterator[LocalCluster]:
    """Each file has its own object and directory, so that nothing is prefetched."""
    with (
        LocalCluster.start(1, store=Store("s3", "bucket", server.url, region="us-east-1")) as found,
        nokv.connect_sync(found.addresses) as fs,
        ThreadPoolExecutor(16) as pool,
    ):

        def write(number: int) -> None:
            fs.mkdir(f"/data/{number}")
            fs.write_bytes(f"/data/{number}/f", b"%9d" % number * 2000)

        fs.workspaces.create("/data")
        list(pool.map(write, range(2 * LOADERS)))
        fs.snapshots.create("/data", "s")
        yield found


@pytest.fixture(scope="module")
def address(cluster: LocalCluster, binding: str) -> str:
    del binding
    return cluster.addresses


@pytest.mark.parametrize("kind", ["live", "snapshot", "token"])
def test_each_loader_has_a_get_in_flight(
    namespace: Namespace, cluster: LocalCluster, server: S3Mock, kind: str
) -> None:
    """The store answers no GET until it has one from each loader."""
    waiting, complete, counts = set[str](), threading.Event(), list[int]()

    def hold(request: Request) -> None:
        if request.operation == "GetObject" and request.key.startswith("blocks/"):
            waiting.add(request.key)
            if len(waiting) == LOADERS or not complete.wait(60):
                counts.append(len(waiting))
                complete.set()

    if kind == "token":
        with nokv.connect_sync(cluster.addresses, token=cluster.folder.token) as fs:
            token = fs.tokens.create("job", read="/data", user=43210)
        namespace.set_variable("NOKV_TOKEN", token.secret)
    what = "--snapshot s" if kind == "snapshot" else "--subdir /data"
    mount = f"{shlex.join(NOKV)} mount $M --daemon --log {namespace.log} --cache-dir '' {what}"
    namespace.shell(f"ulimit -Sn {LOADERS}; {mount}")
    read = shlex.join([sys.executable, "-c", READING, str(namespace.directory)])
    namespace.shell(f"{read} 0 {LOADERS}")  # a new line begins with few bytes in flight
    server.rules[:] = [hold]
    namespace.shell(f"{read} {LOADERS} {2 * LOADERS}")
    namespace.unmount()
    assert counts[0] == LOADERS
