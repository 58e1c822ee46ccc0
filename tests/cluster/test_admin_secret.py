"""Replacing the admin secret, with real nodes."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from contextlib import ExitStack, closing

import boto3
import pytest
from tests.cluster.builds import unpack_released
from tests.cluster.conftest import Done, client
from tests.cluster.test_backup import make
from tests.cluster.test_token_nodes import PATIENCE_S, authority, create

from nokv import TlsFiles, connect_sync
from nokv.admin import certs
from nokv.cli.main import main
from nokv.client.admin import Admin
from nokv.client.files.read import fetch_map
from nokv.errors import (
    ChangeRefused,
    Forbidden,
    NotReady,
    PermissionDenied,
    TokenRefused,
    Unavailable,
)
from nokv.local.cluster import LocalCluster
from nokv.local.folder import CERTS
from nokv.objects.read_tickets import Sealer, ticket_of
from nokv.server.keyring import read_keyring
from nokv.testing.gateway import LocalGateway
from nokv.types.admin_secrets import BeginSecretChange, FinishSecretChange
from nokv.types.reads import GetVolume
from nokv.types.tokens import hash_secret, id_of
from nokv.types.values import Caller
from nokv.wire.clients import ListClients
from nokv.wire.connection import RpcConnection
from nokv.wire.keyring import FetchKeyring
from nokv.wire.rpc import SIGNER, Consistency, GetObject, Query, Status
from nokv.wire.secret import hello_with
from nokv.wire.sessionless import proposal, result_of
from nokv.wire.tls import client_context

pytestmark = pytest.mark.cluster

BODY = bytes(range(256)) * 1000
PATHS = "/w/bucket/file", "/data/v/file"
READER = """
import sys, nokv
with nokv.connect_sync(config=nokv.ClientConfig(cache_bytes=0)) as fs:
    files = [fs.open(path) for path in sys.argv[1:]]
    for file in files:
        assert file.read(1) == bytes(1)
    input("opened\\n")
    print(*(file.read() == (bytes(range(256)) * 100_000)[1:] for file in files))
"""


@pytest.fixture(scope="module")
def cluster():
    """Three nodes with TLS, workers and two shards, which have a file each."""

    async def fill():
        async with client(found) as fs:
            await fs.mkdir("/data")
            await fs.shards.mkdir("/data/v", await fs.shards.add())
            await fs.workspaces.create("/w")
            await fs.mkdir("/w/bucket")
            for path in PATHS:
                await fs.write_bytes(path, BODY)

    with LocalCluster.start(tls=True) as found:
        asyncio.run(fill())
        yield found


@pytest.fixture
def nokv(capfd):
    """Run a command on one node."""

    def run(cluster, node, *words):
        config = cluster.folder.node_path(node) / "node.toml"
        command = [sys.executable, "-m", "nokv", *words, "--config", config]
        return Done(subprocess.run(command, check=False).returncode, *capfd.readouterr())

    return run


def rotate(cluster):
    async def both():
        async with cluster.admin() as admin:
            secret = await admin.begin_secret_change()
            await admin.finish_secret_change()
            return secret

    return asyncio.run(both())


def certificate(cluster, name):
    folder = cluster.folder.path / CERTS
    return TlsFiles(f"{folder}/ca.crt", f"{folder}/{name}.crt", f"{folder}/{name}.key")


async def reach(cluster, secret, node, shard=0, files=None):
    """Connect to a process once it has started."""
    address, hello = cluster.folder.member(node).rpc_address, hello_with(secret.encode(), "", "")
    tls = client_context(files or authority(cluster))
    async with asyncio.timeout(PATIENCE_S):
        while True:
            try:
                return await RpcConnection.connect(address, hello, shard=shard, tls=tls)
            except Unavailable:
                await asyncio.sleep(0.1)


def ask(request, *place):
    async def call():
        connection = await reach(*place)
        try:
            return await connection.call(request, timeout_s=PATIENCE_S)
        finally:
            await connection.close()

    return asyncio.run(call())


@pytest.mark.more
def test_both_secrets_work_and_then_the_old_one_ends_everywhere(cluster, nokv, tmp_path):
    places = [(1, SIGNER), *((node, shard) for node in cluster.nodes for shard in (0, 1))]
    old = cluster.folder.token

    async def test():
        async with cluster.admin() as admin, client(cluster) as leaver:
            new = await admin.begin_secret_change()
            ending = [await reach(cluster, old, *place) for place in places]
            staying = [await reach(cluster, new, *place) for place in places]
            await leaver.utime("/data/v")
            listed = {one.agent: one.has_old_secret for one in (await admin.clients()).clients}
            assert (listed[""], listed["nokv admin"]) == (True, False)
            assert await admin.finish_secret_change() == ()
            for place, ended, connection in zip(places, ending, staying, strict=True):
                with pytest.raises((TokenRefused, Unavailable)):
                    await ended.call(ListClients(), timeout_s=PATIENCE_S)
                with pytest.raises(TokenRefused):
                    await reach(cluster, old, *place)
                await connection.call(ListClients(), timeout_s=PATIENCE_S)
                await connection.close()
            with pytest.raises(TokenRefused):
                await leaver.stat("/w")
        async with client(cluster) as fs:
            await make(fs, "after", tmp_path / "backup")
        return new

    new = asyncio.run(test())
    assert nokv(cluster, 2, "gc", "run").code == 0  # the workers have followed
    assert nokv(cluster, 3, "backup", "status", "--wait").code == 0
    forms = [form for one in (old, new) for form in (one.encode(), bytes.fromhex(one))]
    for path in (tmp_path / "backup", *cluster.folder.path.rglob("*")):
        if path.is_file() and path.name not in {"keyring", "node.json"}:
            with path.open("rb") as file:
                data = file.read(16 << 20)
            assert not any(form in data for form in forms), path


@pytest.mark.long
@pytest.mark.parametrize("released", [0, 25])
def test_open_files_of_tokens_and_keys_of_gateways_keep_reading(
    cluster, tmp_path, monkeypatch, released
):
    token, paths = asyncio.run(create(cluster, f"reader-{released}")), ("/w/big", "/data/v/big")
    monkeypatch.setenv("NOKV_TLS_CA", authority(cluster).ca)
    with connect_sync(cluster.addresses, token=cluster.folder.token) as fs:
        for path in paths:
            fs.write_bytes(path, BODY * 100)
    environ = os.environ | {"NOKV_CLUSTER": cluster.addresses, "NOKV_TOKEN": token}
    environ |= unpack_released(tmp_path, released) if released else {}
    command, pipe = [sys.executable, "-c", READER, *paths], subprocess.PIPE
    with ExitStack() as stack:
        enter = stack.enter_context
        keys = enter(LocalGateway(cluster.addresses, tmp_path, "--root", "/w")).environment(token)
        session = boto3.Session(
            keys["AWS_ACCESS_KEY_ID"], keys["AWS_SECRET_ACCESS_KEY"], None, "us-east-1"
        )
        s3 = enter(closing(session.client("s3", endpoint_url=keys["AWS_ENDPOINT_URL"])))
        s3.head_object(Bucket="bucket", Key="file")
        reader = enter(subprocess.Popen(command, env=environ, stdin=pipe, stdout=pipe, text=True))
        assert reader.stdout.readline()
        for node in cluster.nodes:  # no signer remembers a key
            rotate(cluster)
            cluster.stop(node)
            cluster.restart(node)
        assert reader.communicate("\n", PATIENCE_S)[0].split() == ["True", "True"]
        assert s3.get_object(Bucket="bucket", Key="file")["Body"].read() == BODY


@pytest.mark.more
def test_the_old_secret_makes_no_tickets_for_a_later_token(cluster):
    async def chunk_of(path):
        async with client(cluster) as fs:
            at, _ = await fs.locate(path)
            return (await fetch_map(fs.core, fs.core.options, at, 0, len(BODY))).chunks[0]

    old, new = cluster.folder.token, rotate(cluster)
    token, chunk = asyncio.run(create(cluster, "later")), asyncio.run(chunk_of(PATHS[0]))

    def read(secret):
        (extent,) = Sealer(secret).sealed(id_of(hash_secret(token)), 0, chunk).extents
        request = GetObject(0, chunk.objects[0], 0, len(BODY), ticket_of(extent))
        return ask(request, cluster, token, 1, SIGNER).data

    assert read(new) == BODY
    with pytest.raises(PermissionDenied):
        read(old)


@pytest.mark.long
def test_a_node_that_was_down_accepts_no_admin_until_it_has_caught_up(cluster, nokv):
    old, own = cluster.folder.token, certificate(cluster, "node-3")
    cluster.kill(3)
    rotate(cluster)
    token = asyncio.run(create(cluster, "between"))
    done = nokv(cluster, 1, "token", "rotate")
    assert (done.code, done.err.count("node 3")) == (0, 2)
    for node in (1, 2):
        cluster.kill(node)
    cluster.start_node(3)
    for shard in (0, 1, SIGNER):
        with pytest.raises(NotReady):
            ask(Status(), cluster, old, 3, shard)
        with pytest.raises(NotReady):
            ask(ListClients(), cluster, old, 3, shard, own)
    assert ask(Status(), cluster, old, 3, 0, own).not_ready
    for node in (1, 2):
        cluster.start_node(node)
    cluster.wait_ready()
    with pytest.raises(TokenRefused):
        ask(Status(), cluster, old, 3, 1, own)
    assert nokv(cluster, 3, "token", "cluster").out == done.out
    assert ask(Status(), cluster, token, 3, 1).node == 3


@pytest.mark.long
def test_a_node_that_is_cut_off_shows_an_admin_only_its_status(cluster):
    stale = Query(Caller(), GetVolume(), Consistency.BOUNDED, 3_600_000)
    for node in (2, 3):
        cluster.kill(node)
    for request in (Status(), ListClients()):
        ask(request, cluster, cluster.folder.token, 1)
    with pytest.raises(NotReady):
        ask(stale, cluster, cluster.folder.token, 1)
    for node in (2, 3):
        cluster.start_node(node)
    cluster.wait_ready()


@pytest.mark.more
def test_only_a_member_with_a_former_secret_gets_the_new_one(cluster):
    old, new = cluster.folder.token, rotate(cluster)
    certs.make_node(cluster.folder.path / CERTS, 9)
    certs.make_client(cluster.folder.path / CERTS, "2")
    for secret, name in ((old, "client-2"), (old, "node-9"), ("0" * 64, "node-2")):
        with pytest.raises(Forbidden):
            ask(FetchKeyring(secret), cluster, "", 1, 0, certificate(cluster, name))
    assert new in ask(FetchKeyring(old), cluster, "", 1, 0, certificate(cluster, "node-2")).secrets


@pytest.mark.more
def test_an_unfinished_change_is_finished_or_replaced(cluster):
    def admin(secret):
        return Admin(cluster.addresses, secret, tls=authority(cluster))

    async def test():
        old = cluster.folder.token
        async with admin(old) as first:
            abandoned = await first.begin_secret_change()
            new = await first.begin_secret_change()
        async with admin(old) as late:
            with pytest.raises(ChangeRefused):
                await late.finish_secret_change()
        for _ in range(2):
            async with admin(new) as last:
                assert await last.finish_secret_change() == ()
        for secret in (old, abandoned):
            with pytest.raises(Forbidden):
                await reach(cluster, secret, 1)

    asyncio.run(test())


@pytest.mark.more
def test_the_leader_keeps_the_nodes_in_control(cluster):
    def run(op):
        result_of(ask(proposal(op), cluster, secret, cluster.leader()))

    secret, unknown = rotate(cluster), bytes(32)
    step = read_keyring(cluster.folder.node_path(1) / "data").record.step
    with pytest.raises(NotReady):
        run(BeginSecretChange(step + 1, hash_secret(secret), unknown))
    run(BeginSecretChange(step, hash_secret(secret), unknown))
    with pytest.raises(ChangeRefused):
        run(FinishSecretChange(step + 1, unknown))
    assert ask(Status(), cluster, secret, cluster.leader()).warning
    assert not ask(Status(), cluster, rotate(cluster), cluster.leader()).warning


@pytest.mark.long
def test_without_tls_a_change_needs_every_node(nokv, monkeypatch, capfd):
    required = {"auth.required": True}
    with LocalCluster.start(settings=required) as cluster:
        old = cluster.folder.token
        with connect_sync(cluster.addresses, token=old) as fs:
            fs.shards.mkdir("/v", fs.shards.add())
            fs.write_bytes("/v/file", BODY)
            token = fs.tokens.create("early", read="/v", user=1000).secret
            cluster.kill(3)
            begun = nokv(cluster, 1, "token", "rotate", "--timeout", "5")
            assert begun.code == 1
            fs.utime("/v")
        cluster.restart(3)
        assert nokv(cluster, 2, "token", "rotate", "--finish").code == 0
        with pytest.raises(TokenRefused):
            connect_sync(cluster.addresses, token=old)
        newcomer = cluster.add_node(required)
        assert nokv(cluster, newcomer, "member", "promote", str(newcomer), "--wait").code == 0
        for node in (1, 2, 3):
            cluster.remove_node(node)
        with connect_sync(cluster.addresses, token=token) as fs:
            assert fs.read_bytes("/v/file") == BODY
        monkeypatch.setenv("NOKV_TOKEN", old)
        monkeypatch.chdir(cluster.folder.node_path(newcomer))
        assert main(["token", "cluster"]) == 0
        assert capfd.readouterr().out == begun.out
