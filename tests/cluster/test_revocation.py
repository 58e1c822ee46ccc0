"""Revoked certificates and the list of clients, with real nodes."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
from tests.cluster.builds import unpack_released
from tests.cluster.conftest import Done, Nokv
from tests.cluster.test_token_nodes import PATIENCE_S, cluster, create

from nokv.admin import certs
from nokv.cli.main import main
from nokv.client import TlsFiles, connect
from nokv.client.admin import Admin
from nokv.errors import Forbidden, InvalidArgument, NokvError, TokenRefused, Unavailable
from nokv.local.cluster import LocalCluster
from nokv.local.folder import CERTS, CLIENT
from nokv.types.values import Caller
from nokv.wire.clients import VERSION
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import SIGNER
from nokv.wire.secret import hello_with
from nokv.wire.tls import client_context

__all__ = ["cluster"]

pytestmark = [pytest.mark.cluster, pytest.mark.long]

PROGRAM = """
import nokv
from nokv.errors import NokvError
from nokv.types.values import Caller
with nokv.connect_sync(caller=Caller(), config=nokv.ClientConfig(deadline_s=4)) as fs:
    paths = "/w", "/data/v"
    for path in paths:
        fs.utime(path)
    input("connected\\n")
    for path in paths:
        for call in (fs.utime, fs.stat):
            try:
                call(path)
            except NokvError as error:
                print(type(error).__name__)
"""


def certify(cluster: LocalCluster, name: str) -> TlsFiles:
    return TlsFiles(*map(str, certs.make_client(cluster.folder.path / CERTS, name)[:3]))


async def end_at(
    cluster: LocalCluster, files: TlsFiles, node: int, shard: int, secret: str = ""
) -> asyncio.Future[NokvError]:
    """Connect to a process once it has started. Return the future of the connection's end."""
    ended: asyncio.Future[NokvError] = asyncio.get_running_loop().create_future()
    address, tls = cluster.folder.member(node).rpc_address, client_context(files)
    hello = hello_with(secret.encode(), "", "test")
    async with asyncio.timeout(PATIENCE_S):
        while True:
            try:
                connection = await RpcConnection.connect(address, hello, shard=shard, tls=tls)
            except Unavailable:
                await asyncio.sleep(0.1)
            else:
                connection._on_close = ended.set_result
                return ended


@pytest.fixture
def nokv(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> Nokv:
    for name, value in (cluster.folder.environment | {"NOKV_TOKEN": cluster.folder.token}).items():
        monkeypatch.setenv(name, value)
    return lambda *arguments: Done(main(list(arguments)), *capfd.readouterr())


def test_a_revocation_reaches_every_process_and_outlasts_a_crash(cluster: LocalCluster) -> None:
    leaked, honest = certify(cluster, "leaked"), certify(cluster, "honest")

    async def revoke() -> None:
        secret = await create(cluster, "both")
        places = [(1, SIGNER), *((node, shard) for node in cluster.nodes for shard in (0, 1))]
        ends = [await end_at(cluster, leaked, *place, secret) for place in places]
        async with cluster.admin() as admin:
            (one,) = (one for one in (await admin.clients()).clients if one.certificate == "leaked")
            assert (one.token, one.nodes, one.shards) == ("both", (1, 2, 3), (0, 1))
            assert one.connections == len(places)
            began_s = time.monotonic()
            revoking = asyncio.create_task(admin.revoke_certificate("leaked"))
            assert {type(error) for error in await asyncio.gather(*ends)} == {TokenRefused}
            assert time.monotonic() - began_s < 2
            assert await revoking == ()

    async def knock() -> None:
        for shard in (0, 1, SIGNER):
            with pytest.raises(TokenRefused):
                await end_at(cluster, leaked, 1, shard, cluster.folder.token)
        ended = await end_at(cluster, honest, 1, 1)
        cluster.kill(1)
        assert isinstance(await ended, Unavailable)

    asyncio.run(revoke())
    for node in cluster.nodes:
        cluster.kill(node)
    cluster.start_node(1)
    asyncio.run(knock())
    for node in cluster.nodes:
        cluster.start_node(node)
    cluster.wait_ready()


def test_a_stopped_node_is_reported_and_catches_up(cluster: LocalCluster, nokv: Nokv) -> None:
    files, node = certify(cluster, "missed"), cluster.followers()[0]
    cluster.stop(node)
    done = nokv("certs", "revoke", files.cert)
    assert (done.code, done.err.count(f"node {node}")) == (0, 2)
    assert nokv("status", "--clients").code == 1
    cluster.restart(node)
    with pytest.raises(TokenRefused):
        asyncio.run(end_at(cluster, files, node, 0))


@pytest.mark.parametrize("version", [VERSION, ""])
def test_a_program_is_listed_and_then_refused(
    cluster: LocalCluster, nokv: Nokv, tmp_path: Path, version: str
) -> None:
    name = f"gpu{version}"
    files = certify(cluster, name)
    own = {"NOKV_TLS_CERT": files.cert, "NOKV_TLS_KEY": files.key}
    environ = os.environ | own | ({} if version else unpack_released(tmp_path, 22))
    del environ["NOKV_TOKEN"]
    command, pipe = [sys.executable, "-c", PROGRAM], subprocess.PIPE
    with subprocess.Popen(command, env=environ, stdin=pipe, stdout=pipe, text=True) as program:
        assert program.stdout is not None
        assert program.stdout.readline()
        rows = map(json.loads, nokv("status", "--clients", "--json").out.splitlines())
        (row,) = (row for row in rows if row["certificate"] == name)
        assert (row["version"], row["host"], row["shards"]) == (version, "127.0.0.1", [0, 1])
        assert nokv("certs", "revoke", name).code == 0
        errors = program.communicate("\n", PATIENCE_S)[0].split()
    assert len(errors) == 4
    assert not version or set(errors) == {"TokenRefused"}  # 0.3.0 tries until its deadline
    assert name in nokv("certs", "revoked").out.split()


def test_a_client_goes_on_with_renewed_files_after_its_serial_number(cluster: LocalCluster) -> None:
    files = certify(cluster, "shared")

    def renew() -> None:
        for path in (files.cert, files.key):
            Path(path).unlink()
        certify(cluster, "shared")

    async def test() -> None:
        ended = await end_at(cluster, files, 1, 0)
        async with (
            cluster.admin() as admin,
            connect(cluster.addresses, tls=files, caller=Caller()) as fs,
        ):
            await fs.utime("/data/v")
            serials = {one.certificate: one.serial for one in (await admin.clients()).clients}
            renew()
            revoking = asyncio.create_task(
                admin.revoke_certificate("shared", serial=f"00:{serials['shared'].upper()}")
            )
            while not revoking.done():
                await asyncio.gather(fs.utime("/w"), fs.stat("/w"), fs.utime("/data/v"))
            assert await revoking == ()
            assert isinstance(await ended, TokenRefused)
            await fs.utime("/data/v")

    asyncio.run(test())


def test_only_operators_revoke_and_only_other_clients(cluster: LocalCluster) -> None:
    async def test() -> None:
        async with Admin(cluster.addresses, tls=certify(cluster, "user")) as user:
            for call in (
                user.clients,
                user.revoked_certificates,
                lambda: user.revoke_certificate("a"),
            ):
                with pytest.raises(Forbidden):
                    await call()
        async with cluster.admin() as admin:
            for name in (CLIENT, "node/1", "nokv://other/client/a", "", "a\nb", "\udcff"):
                with pytest.raises(InvalidArgument):
                    await admin.revoke_certificate(name)
            async with Admin(cluster.addresses, tls=certify(cluster, "gpu-2")):
                for name in ("GPU-2", "client-gpu-2", "127.0.0.1"):
                    with pytest.raises(InvalidArgument):
                        await admin.revoke_certificate(name)
                await admin.revoke_certificate("client/GPU-2")

    asyncio.run(test())
