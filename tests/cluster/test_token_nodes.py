"""Tokens with real nodes: TLS, shards, revocation, expiry, a restore, and the commands."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.cluster.conftest import WITHOUT_WORKER, Done, Nokv, client
from tests.cluster.test_backup import RestoredNode, make

from nokv.cli.main import main
from nokv.client import ClientConfig, TlsFiles, connect
from nokv.client.connect import Connecting
from nokv.errors import (
    Forbidden,
    NokvError,
    NotFound,
    NotReady,
    Overloaded,
    ResultTooLarge,
    TokenRefused,
)
from nokv.local.cluster import LocalCluster, probe
from nokv.local.folder import ClusterFolder
from nokv.types.commands import Command, OpenSession
from nokv.types.values import Caller
from nokv.wire.address import parse_address
from nokv.wire.codec import encode_command, expect, result_codec
from nokv.wire.connection import RpcConnection
from nokv.wire.framing import frame
from nokv.wire.rpc import PROTOCOL, Hello, Propose, ResultsReply, Role
from nokv.wire.secret import hello_with
from nokv.wire.tls import client_context
from nokv_replication import frames
from nokv_replication.errors import HandshakeRefused

pytestmark = pytest.mark.cluster

log = logging.getLogger(__name__)

PATIENCE_S = 120.0


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Three nodes with TLS and two shards; /w is a workspace, and /data/v is placed on shard 1."""

    async def place() -> None:
        async with client(found) as fs:
            await fs.shards.add()
            await fs.mkdir("/data")
            await fs.shards.mkdir("/data/v", 1)
            await fs.workspaces.create("/w")
            for path in ("/w", "/data/v"):
                await fs.chown(path, 1000, 1000)

    with LocalCluster.start(tls=True, settings=WITHOUT_WORKER) as found:
        asyncio.run(place())
        yield found


def authority(cluster: LocalCluster) -> TlsFiles:
    return TlsFiles(cluster.folder.environment["NOKV_TLS_CA"], "", "")


def holder(cluster: LocalCluster, secret: str) -> Connecting:
    config = ClientConfig(deadline_s=PATIENCE_S)
    return connect(cluster.addresses, token=secret, tls=authority(cluster), config=config)


async def create(cluster: LocalCluster, name: str, expires_s: float | None = None) -> str:
    async with client(cluster) as fs:
        scopes = ["/w", "/data/v"]
        return (await fs.tokens.create(name, write=scopes, user=1000, expires_s=expires_s)).secret


async def end_at(
    cluster: LocalCluster, secret: str, node: int, shard: int
) -> asyncio.Future[NokvError]:
    """Connect to one process, and return the future of the error that ends the connection."""
    ended: asyncio.Future[NokvError] = asyncio.get_running_loop().create_future()
    await RpcConnection.connect(
        cluster.folder.member(node).rpc_address,
        hello_with(secret.encode(), "", "test"),
        timeout_s=PATIENCE_S,
        shard=shard,
        tls=client_context(authority(cluster)),
        on_close=ended.set_result,
    )
    return ended


async def ends_everywhere(cluster: LocalCluster, secret: str) -> list[asyncio.Future[NokvError]]:
    places = [(node, shard) for node in cluster.nodes for shard in (0, 1)]
    return await asyncio.gather(*(end_at(cluster, secret, *place) for place in places))


def test_a_token_works_at_once_and_ends_at_every_process(cluster: LocalCluster) -> None:
    async def test() -> None:
        secret = await create(cluster, "agent")
        ends = await ends_everywhere(cluster, secret)
        async with holder(cluster, secret) as fs, client(cluster) as operator:
            await operator.mkdir("/data/other")
            await fs.write_bytes("/data/v/f", b"placed")
            assert await fs.listdir("/data") == ["v"]
            assert await operator.read_bytes("/data/v/f") == b"placed"
            own = await fs.tokens.own()
            assert own is not None
            private = f"/.nokv/token-{own.label}", f"/.nokv/shard-1/token-{own.label}"
            assert [one.place for one in own.scopes] == ["/w", "/data/v", *private]
            await operator.tokens.revoke("agent")
            began_s = time.monotonic()
            errors = await asyncio.wait_for(asyncio.gather(*ends), PATIENCE_S)
            log.info("the connections ended after %.2f s", time.monotonic() - began_s)
            assert {type(error) for error in errors} == {TokenRefused}
            for path in ("/w", "/data/v"):
                with pytest.raises(TokenRefused):  # noqa: PT012 - until its own connection ends
                    while True:
                        await fs.stat(path)

    asyncio.run(test())


def test_each_token_has_its_own_limit_of_clients(cluster: LocalCluster) -> None:
    async def sessions(secret: str) -> int:
        ops = (OpenSession(os.urandom(16), 60 * 10**9, 9999) for _ in range(140))
        batch = Propose(tuple(encode_command(Command(1, 0, 0, 0, Caller(), op)) for op in ops))
        async with holder(cluster, secret) as fs:
            reply = await (await fs.core.shards.core(1)).router.call_leader(batch, PATIENCE_S)
        outcomes = expect(reply, ResultsReply).outcomes
        codes = [result_codec.decode(one.result).code for one in outcomes]
        assert set(codes) == {0, ResultTooLarge.code}
        return codes.count(0)

    async def test() -> None:
        async with client(cluster) as fs:
            one, usual, many = [
                await fs.tokens.create(f"for-{n}", write="/data/v", user=1000, clients=n)
                for n in (1, None, 135)
            ]
            assert [await sessions(made.secret) for made in (many, usual)] == [135, 128]
            ends = await ends_everywhere(cluster, one.secret)
            with pytest.raises(Overloaded):
                await end_at(cluster, one.secret, 1, 1)
            assert {each.name: each.clients for each in await fs.tokens.list()}["for-135"] == 135
            for made in (one, usual, many):
                await fs.tokens.revoke(made.info.name)
            await asyncio.gather(*ends)

    asyncio.run(test())


def test_a_token_expires_in_an_idle_cluster(cluster: LocalCluster) -> None:
    async def test() -> None:
        secret, began_s = await create(cluster, "brief", 2.0), time.monotonic()
        try:
            ends = await ends_everywhere(cluster, secret)
        except TokenRefused:
            pytest.skip("this machine is too busy to connect within two seconds")
        errors = await asyncio.wait_for(asyncio.gather(*ends), PATIENCE_S)
        log.info("the connections ended after %.2f s", time.monotonic() - began_s - 2.0)
        assert {type(error) for error in errors} == {TokenRefused}

    asyncio.run(test())


def test_a_client_without_a_certificate_needs_a_token(cluster: LocalCluster) -> None:
    async def test() -> None:
        member, tls = cluster.members[0], client_context(authority(cluster))
        for shard in (0, 1):
            with pytest.raises(TokenRefused):
                await end_at(cluster, "", 1, shard)
        async with holder(cluster, cluster.folder.token) as fs:
            await fs.tokens.list()
        worker = Hello(PROTOCOL, role=Role.WORKER, token=cluster.folder.token.encode())
        with pytest.raises(Forbidden):
            await RpcConnection.connect(member.rpc_address, worker, tls=tls, timeout_s=PATIENCE_S)

    asyncio.run(test())


@pytest.mark.more
def test_a_node_that_is_cut_off_stops_serving_and_its_clients_go_on(cluster: LocalCluster) -> None:
    async def test() -> None:
        secret = await create(cluster, "patient")
        async with holder(cluster, secret) as fs:
            await fs.mkdir("/data/v/before")
            last, *others = cluster.nodes
            ends = [await end_at(cluster, secret, last, shard) for shard in (0, 1)]
            try:
                for node in others:
                    cluster.pause(node)
                errors = await asyncio.wait_for(asyncio.gather(*ends), PATIENCE_S)
                assert not any(isinstance(error, TokenRefused) for error in errors)
                with pytest.raises(NotReady):
                    await end_at(cluster, secret, last, 1)
            finally:
                for node in others:
                    cluster.resume(node)
            await fs.mkdir("/w/after")
            await fs.mkdir("/data/v/after")

    asyncio.run(test())
    cluster.wait_ready()


@pytest.mark.long
def test_a_shard_is_removed_with_the_private_workspaces_on_it(cluster: LocalCluster) -> None:
    async def test() -> None:
        async with client(cluster) as fs:
            shard = await fs.shards.add()
            await fs.shards.mkdir("/gone", shard)
            await fs.workspaces.convert("/gone")
            await fs.snapshots.create("/gone", "then")
            made = await fs.tokens.create("old", read=["/gone", "/w"], snapshots="then", user=1000)
            await fs.mkdir(f"/.nokv/shard-{shard}/token-{made.info.label}/run-1000")
            await fs.snapshots.delete("then")
            await fs.shards.rmdir("/gone")
            await fs.shards.remove(shard)
            assert "old" in [one.name for one in await fs.tokens.list()]
        async with holder(cluster, made.secret) as fs:
            assert await fs.listdir("/") == ["w"]
            with pytest.raises(NotFound):
                await fs.stat("/gone")
            own = await fs.tokens.own()
            assert own is not None
            assert [one.place for one in own.scopes[:3]] == ["", "/w", ""]

    asyncio.run(test())


# ---------------------------------------------------------------- the command line


@pytest.fixture
def nokv(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Nokv:
    """Run a command in this process, with a token in NOKV_TOKEN or without."""

    def run(*arguments: str | os.PathLike[str], token: str = "", code: int = 0) -> Done:
        capfd.readouterr()
        with monkeypatch.context() as patch:
            if token:
                patch.setenv("NOKV_TOKEN", token)
            done = Done(main([os.fspath(one) for one in arguments]), *capfd.readouterr())
        assert done.code == code, done
        return done

    return run


@pytest.mark.long
def test_the_commands_where_a_token_is_required(
    nokv: Nokv, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / "cluster"
    nokv("up", "--dir", home, "--nodes", "1", "--free-ports", "--require-token")
    try:
        folder = ClusterFolder(home)
        monkeypatch.setenv("NOKV_CLUSTER", folder.addresses)
        node = "--config", folder.node_path(1) / "node.toml"
        for command in ("ls", "status", "doctor"):
            assert "NOKV_TOKEN" in "".join(nokv(command, code=1)[1:])
        root = nokv("token", "cluster", *node).out.strip()
        nokv("mkdir", "-p", "/agents/7", "/other", token=root)
        create = "token", "create", "agent-7", "--write", "/agents/7", "--user", "1000:100", *node
        assert "workspace convert /agents/7" in nokv(*create, code=1).err
        nokv("workspace", "convert", "/agents/7", token=root)
        nokv("chmod", "777", "/agents/7", token=root)
        made = nokv(*create, "--expires", "8h")
        (secret,) = made.out.splitlines()
        assert not made.err

        since = json.loads(nokv("status", "--json", *node).out)["version"]
        nokv("mkdir", "/agents/7/by-root", token=root)
        nokv("mkdir", "/agents/7/by-agent", token=secret)
        watch = "watch", "/agents/7", "--since", str(since), "-n1", "--by", "agent-7", "--json"
        (change,) = nokv(*watch, token=root).json()
        assert (change["path"], change["by"]) == ("/agents/7/by-agent", "agent-7")
        assert nokv("ls", "/", token=secret).out.split() == ["agents"]
        (own,) = nokv("token", "show", "--json", token=secret).json()
        (listed,) = nokv("token", "list", "--json", *node, token=secret).json()
        assert own | {"left_s": 0} == listed | {"left_s": 0}
        assert 7 * 3600 < own["left_s"] <= 8 * 3600
        for words in (["status"], ["doctor"], ["token", "show"], ["member", "list"]):
            nokv(*words, token=secret)
        for words in (["doctor"], ["volume", "show"], ["backup", "list"], ["gc", "status"]):
            nokv(*words, *node, token=secret)

        assert secret not in nokv("token", "revoke", secret, *node, code=1).err
        nokv("token", "revoke", "agent-7", token=root)
        assert "revoked" in nokv("ls", "/", token=secret, code=1).err
        assert "agent-7" in nokv("token", "list", "--all", *node).out
        metrics = probe(folder.members[0].http_address, "/metrics")[1].decode()
        assert "nokv_tokens_refused_total 4" in metrics
        assert secret not in metrics + folder.log_path(1).read_text()
    finally:
        nokv("down", "--dir", home)


@pytest.mark.long
def test_a_restore_revokes_all_tokens(
    nokv: Nokv, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def back_up(cluster: LocalCluster) -> str:
        async with cluster.admin() as admin:  # the new cluster must ignore these secrets
            await admin.begin_secret_change()
            await admin.finish_secret_change()
        brief = ClientConfig(session_ttl_s=5.0)  # the restored cluster is silent for so long
        async with connect(cluster.addresses, token=cluster.folder.token, config=brief) as fs:
            await fs.workspaces.create("/w")
            made = await fs.tokens.create("agent", read="/w", user=1000)
            await make(fs, "b", tmp_path / "b")
            return made.secret

    async def knock(secret: str) -> None:
        with pytest.raises(TokenRefused):  # also during the silence, no hello succeeds
            await connect(
                restored.address, token=secret, config=ClientConfig(deadline_s=PATIENCE_S)
            )

    restored = RestoredNode(tmp_path)
    there = "--config", restored.config
    with LocalCluster.start(1) as cluster:
        secret = asyncio.run(back_up(cluster))
        done = nokv("backup", "restore", f"file:{tmp_path / 'b'}", *there, "--silence", "1s")
        assert "[auth]" in done.err
        monkeypatch.setenv("NOKV_CLUSTER", restored.address)
        try:
            restored.start()
            asyncio.run(knock(secret))
            again = nokv("token", "create", "agent", "--read", "/w", "--user", "1000", *there)
            assert "[auth]" in again.err
            nokv("ls", "/w", token=again.out.strip())
        finally:
            restored.stop()


@pytest.mark.long
@pytest.mark.allow_logs("password")
def test_without_tls_the_peer_port_needs_the_password() -> None:
    async def use(found: LocalCluster) -> None:
        async with connect(found.addresses, token=found.folder.token) as fs:
            await fs.shards.mkdir("/v", await fs.shards.add())
            await fs.write_bytes("/v/f", b"1")
            assert await fs.read("/v/f") == b"1"

    with LocalCluster.start(settings={"auth.required": True}) as found:
        found.add_node({"auth.required": True})
        asyncio.run(use(found))
        cluster_id = found.status(1)["cluster"]
        hello = frames.encode(
            frames.Hello(frames.FORMAT, cluster_id, 99, 1, b"", 1, machine_format=99)
        )
        with socket.create_connection(parse_address(found.members[0].peer_address), 60) as peer:
            peer.sendall(frame(hello))
            with pytest.raises(HandshakeRefused):
                frames.decode_hello(peer.makefile("rb").read()[4:])
