"""A client with a token and no keys, on real nodes: with a directory, and with an S3 server."""

from __future__ import annotations

import asyncio
import os
import random
import secrets
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from msgspec.structs import replace
from tests.cluster.conftest import client
from tests.unit.client.traffic import Traffic, settle

import nokv
from nokv.client import AsyncClient, ClientConfig
from nokv.client.cluster.presigned_store import SignedStore
from nokv.client.files.read import fetch_map
from nokv.concurrency.tasks import shielded
from nokv.errors import (
    BadRequest,
    Forbidden,
    InvalidArgument,
    ObjectCorrupt,
    ObjectMissing,
    PermissionDenied,
    QuotaExceeded,
    SessionExpired,
    TokenRefused,
    Unavailable,
    UnknownSession,
    UploadRefused,
)
from nokv.local.cluster import LocalCluster
from nokv.local.folder import Store
from nokv.objects.layout import ObjectName, format_name
from nokv.objects.read_tickets import ticket_of
from nokv.objects.s3.presigned_client import HttpClient
from nokv.objects.stores.s3 import S3Store
from nokv.objects.volume_marker import claim_volume
from nokv.server.signer.store import SignerStore
from nokv.testing.s3server import S3Server
from nokv.types.limits import BLOCK_BYTES, FILE_BYTES_MAX, SIGNED_READS_MAX, SUM_BYTES
from nokv.types.reads import GetSession, SessionReply
from nokv.types.tokens import Ticket
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import (
    SIGNER,
    GetObject,
    ObjectReply,
    OpenStore,
    PutObject,
    SignReads,
    Status,
    StoreReply,
)
from nokv.wire.secret import hello_with
from nokv.wire.tls import files_from_environment

pytestmark = [pytest.mark.more, pytest.mark.cluster]

LIMIT_BYTES = 32 << 20
SIGNS_PUTS = {"MinIO": True, "MinIO2024": True, "SeaweedFS": False, "Garage": False, "": False}
"""What `docs/guides/s3-servers.md` states. All of them sign GETs."""


class Volume(NamedTuple):
    cluster: LocalCluster
    server: str
    """The class of its S3 server; empty for a directory."""


@pytest.fixture(scope="module", params=["local", pytest.param("s3", marks=pytest.mark.s3)])
def volume(request: pytest.FixtureRequest) -> Iterator[Volume]:
    """One node. Only its processes have the keys."""
    store, name = Store(), ""
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "s3":
            server = request.getfixturevalue("shared_s3")
            store = Store("s3", f"b-{secrets.token_hex(6)}", server.endpoint, "some/where")
            name = type(server).__name__
            for variable, value in server.environment.items():
                patch.setenv(variable, value)
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        settings = {"auth.upload_bytes_max": LIMIT_BYTES}
        cluster = LocalCluster.start(1, store=store, settings=settings, tls=not name)
    with cluster:
        yield Volume(cluster, name)


@pytest.fixture(autouse=True)
def _no_store(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise AssertionError("a client has opened the store")

    monkeypatch.setattr("nokv.client.cluster.storage.open_store", refuse)


class Agent(NamedTuple):
    """A client with a token of its own, and a connection on which a test asks the signer."""

    fs: AsyncClient
    home: str
    secret: str
    signer: RpcConnection

    @property
    def store(self) -> SignedStore:
        return self.fs.core.storage._signed[self.fs.core.router].inner

    async def ask(self, request: GetObject | PutObject) -> ObjectReply:
        reply = await self.signer.call(request)
        assert isinstance(reply, ObjectReply)
        return reply

    async def request_for(self, name: str, extent: int = 0) -> GetObject:
        """Return the request for exactly the bytes of an extent."""
        at, _ = await self.fs.locate(f"{self.home}/{name}")
        view = await fetch_map(self.fs.core, self.fs.core.options, at, 0, FILE_BYTES_MAX)
        one = view.chunks[0].extents[extent]
        found = view.chunks[0].objects[one.object]
        return GetObject(0, found, one.object_offset, one.length, ticket_of(one))

    async def new_name(self, block: int = 0) -> ObjectName:
        """Return the name of an object in a new upload."""
        session = await self.fs.core.session(5.0)
        upload = await session.uploads.take()
        return ObjectName(self.fs.volume.volume, 0, session.id, upload, 0, block, 0)


def connecting(cluster: LocalCluster, secret: str, **options: Any) -> Any:
    tls = files_from_environment(cluster.folder.environment)
    tls = tls and tls._replace(cert="", key="")
    return nokv.connect(cluster.addresses, token=secret, tls=tls, **options)


@asynccontextmanager
async def agent(cluster: LocalCluster, home: str = "", **options: Any) -> AsyncIterator[Agent]:
    name = f"agent-{secrets.token_hex(4)}"
    async with client(cluster) as operator:
        if not home:
            await operator.workspaces.create(home := f"/{name}")
            await operator.chown(home, 1000, 1000)
        made = await operator.tokens.create(name, write=home, user=1000)
    async with connecting(cluster, made.secret, **options) as fs:
        await fs.core.object_store()
        signer, router = None, fs.core.router
        async with asyncio.timeout(60):
            while signer is None:  # the store may have waited for the signer of another node
                with suppress(Unavailable):
                    signer = await router.connect_signer(router.nodes[0])
        try:
            yield Agent(fs, home, made.secret, signer)
        finally:
            await signer.close()


async def send(
    method: str, address: ObjectReply, data: bytes = b"", **changes: str
) -> tuple[int, bytes]:
    http = HttpClient(address.url)
    try:
        answer = await http.send(method, address.url, address.headers | changes, data)
    finally:
        await http.close()
    return answer.status, bytes(answer.body)


def bytes_of(length: int, seed: int = 0) -> bytes:
    return random.Random(seed).randbytes(length)


def small_files(folder: Path, count: int) -> dict[str, bytes]:
    files = {f"{index:03}": bytes_of(9000 + index, index) for index in range(count)}
    folder.mkdir()
    for name, data in files.items():
        (folder / name).write_bytes(data)
    return files


@pytest.mark.long(keep=1)
def test_reads_and_writes_need_no_keys(volume: Volume, tmp_path: Path) -> None:
    async def run() -> None:
        async with agent(volume.cluster) as one:
            async with asyncio.timeout(60):  # a new SeaweedFS stalls the first probes
                while volume.server and not one.store._is_direct:
                    await one.store.open()
            fs, path = one.fs, f"{one.home}/big"
            data = bytearray(bytes_of(2 * BLOCK_BYTES + 12_345))
            await fs.write_bytes(path, bytes(data))
            assert await fs.read_bytes(path) == data
            await fs.snapshots.create(one.home, name=one.home[1:])
            before = bytes(data)
            async with fs.open(path) as opened:
                await fs.patch(path, 300_000, patch := bytes_of(10_000, 1))
                await fs.append(path, more := bytes_of(20_000, 2))
                data[300_000:310_000] = patch
                data += more
                assert await fs.read(path, 290_000, 30_000) == data[290_000:320_000]
                assert await fs.read_bytes(path) == data
                await fs.truncate(path, 1_000_000)
                assert await fs.read_bytes(path) == data[:1_000_000]
                await fs.unlink(path)
                assert await opened.read() == before
            assert await fs.at(one.home[1:]).read_bytes(path) == before

            files = small_files(tmp_path / "tree", 100)
            await fs.publish_tree(tmp_path / "tree", f"{one.home}/tree")
            for names in (list(files), list(files)[::3], ["007"]):
                async with connecting(volume.cluster, one.secret) as fresh:
                    paths = [f"{one.home}/tree/{name}" for name in names]
                    found = [data async for _, data in fresh.read_many(paths)]
                assert found == [files[name] for name in names]
            assert one.store._is_direct == bool(volume.server)
            assert one.store._signs_puts == SIGNS_PUTS.get(volume.server, one.store._signs_puts)

    asyncio.run(run())


def test_maps_that_show_other_bytes_of_an_object_do_not_share_them(volume: Volume) -> None:
    async def run() -> None:
        async with agent(volume.cluster) as one:
            fs, data = one.fs, bytes_of(2 * SUM_BYTES)
            await fs.write_bytes(f"{one.home}/a", data)
            for name in "bc":
                await fs.copy(f"{one.home}/a", f"{one.home}/{name}")
            await fs.truncate(f"{one.home}/a", 10_000)
            await fs.truncate(f"{one.home}/b", 20_000)
            for name, size in ("a", 10_000), ("b", 20_000), ("c", len(data)), ("a", 10_000):
                assert await fs.read_bytes(f"{one.home}/{name}") == data[:size]

    asyncio.run(run())


@pytest.mark.long(keep=2)
@pytest.mark.seeds(2)
def test_random_changes_of_files_that_share_objects(
    volume: Volume, seed: int, tmp_path: Path
) -> None:
    async def run() -> None:
        rng = random.Random(seed)
        async with agent(volume.cluster, cache_dir=tmp_path / "c") as one:
            fs, top = one.fs, f"{one.home}/tree"
            files = small_files(tmp_path / "tree", 4)
            await fs.publish_tree(tmp_path / "tree", top)
            await fs.write_bytes(f"{top}/big", files.setdefault("big", rng.randbytes(900_000)))
            for _ in range(40):
                name, other = rng.sample(sorted(files), 2)
                data, new = files[name], rng.randbytes(rng.choice((10, 9000, 300_000)))
                at, path = rng.randrange(len(data) + 1), f"{top}/{name}"
                if (kind := rng.randrange(4)) == 0:
                    await fs.truncate(path, size := at + rng.choice((0, 100_000)))
                    files[name] = data[:size].ljust(size, b"\0")
                elif kind == 1:
                    await fs.unlink(path)
                    await fs.copy(f"{top}/{other}", path)
                    files[name] = files[other]
                else:
                    await fs.patch(path, at, new)
                    files[name] = data[:at] + new + data[at + len(new) :]
                assert await fs.read(path, at // 2, 20_000) == files[name][at // 2 :][:20_000]
                found = [data async for _, data in fs.read_many(f"{top}/{n}" for n in files)]
                assert found == list(files.values())

    asyncio.run(run())


def test_no_answer_has_bytes_that_the_file_does_not_show(volume: Volume, tmp_path: Path) -> None:
    async def run() -> None:
        async with agent(volume.cluster) as one:
            files = small_files(tmp_path / "tree", 5)
            await one.fs.publish_tree(tmp_path / "tree", f"{one.home}/tree")
            await one.fs.write_bytes(f"{one.home}/cut", whole := bytes_of(SUM_BYTES))
            await one.fs.truncate(f"{one.home}/cut", 5000)
            await one.fs.write_bytes(f"{one.home}/patched", whole)
            await one.fs.patch(f"{one.home}/patched", 6000, bytes(SUM_BYTES - 6000))
            shown = {"tree/002": files["002"], "cut": whole[:5000], "patched": whole[:6000]}
            for name, data in shown.items():
                exact = await one.request_for(name)
                start, total = exact.offset, exact.object.length
                assert total > len(data)
                wide = await one.ask(replace(exact, offset=0, length=total))
                assert not wide.url
                assert wide.data == bytes(start) + data + bytes(total - start - len(data))
                reply = await one.ask(exact)
                assert bool(reply.url) == bool(volume.server)
                if reply.url:
                    assert await send("GET", reply) == (206, data)
                    assert (await send("GET", reply, range=f"bytes=0-{total - 1}"))[0] == 403
                assert (await one.ask(replace(exact, is_proxied=True))).data == data

    asyncio.run(run())


def test_a_ticket_counts_for_one_token_object_and_range(volume: Volume) -> None:
    async def run() -> None:
        async with agent(volume.cluster) as one, agent(volume.cluster) as other:
            await one.fs.write_bytes(f"{one.home}/a", bytes_of(10_000))
            await one.fs.truncate(f"{one.home}/a", 5000)
            good = await one.request_for("a")
            found, (ticket,) = good.object, good.tickets
            with pytest.raises(PermissionDenied):
                await other.ask(good)
            for bad in (
                replace(good, tickets=()),
                replace(good, offset=5000),
                replace(good, shard=1),
                replace(good, shard=-1),
                replace(good, tickets=(replace(ticket, length=10_000),)),
                replace(good, tickets=(ticket, Ticket(5000, 5000, ticket.seal))),
                replace(good, object=replace(found, upload=found.upload + 1)),
                replace(good, object=replace(found, length=5001)),
                replace(good, object=replace(found, sums=bytes(8))),
            ):
                with pytest.raises(PermissionDenied):
                    await one.ask(bad)
            for bad in (replace(good, offset=-1), replace(good, length=10_001)):
                with pytest.raises(InvalidArgument):
                    await one.ask(bad)
            with pytest.raises(BadRequest):
                await one.signer.call(Status())
            with pytest.raises(BadRequest):
                await one.fs.core.router.call_leader(good, 5.0)
            for secret in (b"", b"a wrong admin secret"):
                hello, tls = hello_with(secret, "", ""), one.fs.core.router.tls
                with pytest.raises(Forbidden):
                    await RpcConnection.connect(one.signer.address, hello, shard=SIGNER, tls=tls)
            hello = hello_with(volume.cluster.folder.token.encode(), "", "")
            operator = await RpcConnection.connect(one.signer.address, hello, shard=SIGNER, tls=tls)
            with pytest.raises(Forbidden):
                await operator.call(OpenStore())
            await operator.close()

    asyncio.run(run())


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("data", [b"", b"x" * 10], ids=["signed", "carried"])
def test_only_open_uploads_of_own_sessions_are_stored(volume: Volume, data: bytes) -> None:
    async def run() -> None:
        async with agent(volume.cluster) as one, agent(volume.cluster) as other:
            if not data and not one.store._signs_puts:
                assert await one.ask(PutObject(format_name(await one.new_name()), 10)) == (
                    ObjectReply()
                )
                return

            async def put(name: ObjectName) -> ObjectReply:
                return await one.ask(PutObject(format_name(name), 10, data))

            await one.fs.write_bytes(f"{one.home}/a", bytes_of(10_000))
            published = (await one.request_for("a")).object.upload
            session, given_up = await one.fs.core.session(5.0), await one.new_name()
            session.uploads.settled(given_up.upload)
            name = await one.new_name()
            async with client(volume.cluster) as operator:
                request, watermark = GetSession(session.id), 0
                while watermark <= given_up.upload:
                    await session.renew(5.0)
                    watermark = (await operator.core.read(request, SessionReply)).watermark
            assert bool((await put(name)).url) != bool(data)
            for upload in (0, published, given_up.upload, 1 << 40):
                with pytest.raises(UploadRefused):
                    await put(name._replace(upload=upload, block=1))
            for foreign in (await other.new_name(), name._replace(session=1)):
                with pytest.raises(UnknownSession):
                    await put(foreign)
            for text in ("volume.json", format_name(name._replace(volume="0" * 32))):
                with pytest.raises(InvalidArgument):
                    await one.ask(PutObject(text, 10, data))
            with pytest.raises(InvalidArgument):
                await one.ask(PutObject(format_name(name), BLOCK_BYTES + 1, data))
            await session.close()
            with pytest.raises(SessionExpired):
                await put(name)

    asyncio.run(run())


def test_an_object_is_never_rewritten(volume: Volume) -> None:
    async def run() -> None:
        first, second = bytes_of(10_000, 1), bytes_of(10_000, 2)
        kept: list[ObjectReply] = []

        async def before_publish(point: str) -> None:
            if point == "publish":
                session = await one.fs.core.session(5.0)
                upload = session.uploads.watermark
                name = format_name(ObjectName(one.fs.volume.volume, 0, session.id, upload, 0, 0, 0))
                kept.append(await one.ask(PutObject(name, len(second))))
                await one.ask(PutObject(name, len(second), second))
                await one.store.put(name, second)  # a retry
                assert await one.store.delete([name])

        async with agent(volume.cluster, fault_point=before_publish) as one:
            await one.fs.write_bytes(f"{one.home}/a", first)
            (address,) = kept
            if address.url:
                assert (await send("PUT", address, second))[0] == 412
                assert one.store._is_direct
            assert await one.fs.read_bytes(f"{one.home}/a") == first

    asyncio.run(run())


@pytest.mark.long(keep=1)
def test_unpublished_uploads_are_limited(volume: Volume) -> None:
    async def run() -> None:
        async with agent(volume.cluster) as one, agent(volume.cluster) as other:
            block, blocks = bytes(BLOCK_BYTES), LIMIT_BYTES // BLOCK_BYTES
            for _ in range(2):  # published ones stop counting, also those of ended sessions
                async with connecting(volume.cluster, one.secret) as fs:
                    await fs.write_bytes(f"{one.home}/a", block * (blocks - 2))
            with pytest.raises(QuotaExceeded):
                await one.fs.write_bytes(f"{one.home}/a", block * (blocks + 1))
            async with connecting(volume.cluster, one.secret) as fs:
                with pytest.raises(QuotaExceeded):
                    await fs.write_bytes(f"{one.home}/a", block)
            await other.fs.write_bytes(f"{other.home}/a", block)

    asyncio.run(run())


def test_each_token_has_its_own_entries_in_the_disk_cache(volume: Volume, tmp_path: Path) -> None:
    async def run() -> None:
        async with agent(volume.cluster) as one, agent(volume.cluster, one.home) as other:
            files = small_files(tmp_path / "tree", 40)
            await one.fs.publish_tree(tmp_path / "tree", f"{one.home}/tree")
            await one.fs.unlink(f"{one.home}/tree/020")
            await one.fs.write_bytes(f"{one.home}/tree/big", big := bytes_of(3 * SUM_BYTES))
            async with connecting(volume.cluster, one.secret, cache_dir=tmp_path / "c") as fs:
                await fs.warm(f"{one.home}/tree")
            for secret, hits in (one.secret, 2), (other.secret, 0), (other.secret, 2):
                async with connecting(volume.cluster, secret, cache_dir=tmp_path / "c") as fs:
                    assert await fs.read_bytes(f"{one.home}/tree/big") == big
                    assert await fs.read_bytes(f"{one.home}/tree/021") == files["021"]
                    assert fs.core.storage.disk.hits == hits
            kept = b"".join(path.read_bytes() for path in (tmp_path / "c").glob("*/*"))
            assert files["019"] in kept
            assert files["020"][:16] not in kept

    asyncio.run(run())


def test_the_node_carries_the_bytes_if_the_store_is_out_of_reach(
    volume: Volume, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: object) -> None:
        raise ConnectionRefusedError

    async def run() -> None:
        async with agent(volume.cluster) as one:
            monkeypatch.setattr(HttpClient, "send", refuse)
            async with connecting(volume.cluster, one.secret) as later:
                for index, fs in enumerate((one.fs, later)):
                    await fs.write_bytes(f"{one.home}/a", data := bytes_of(10_000, index))
                    assert await fs.read_bytes(f"{one.home}/a") == data
            assert not one.store._is_direct
            monkeypatch.undo()
            await one.store.open()
            assert one.store._is_direct == bool(volume.server)

    asyncio.run(run())


def test_damage_is_found(volume: Volume) -> None:
    async def run() -> None:
        async with agent(volume.cluster) as one:
            for name in "ab":
                await one.fs.write_bytes(f"{one.home}/{name}", bytes_of(10_000))
            await one.fs.truncate(f"{one.home}/b", 5000)
            reader = await one.fs.core.reader()
            for name in "ab":
                found = (await one.request_for(name)).object
                path = Path(one.fs.volume.bucket, reader.name(found))
                await asyncio.to_thread(path.write_bytes, bytes(10_000))
                with pytest.raises(ObjectCorrupt):
                    await one.fs.read_bytes(f"{one.home}/{name}")
                await asyncio.to_thread(path.unlink)
                with pytest.raises(ObjectMissing):
                    await one.fs.read_bytes(f"{one.home}/{name}")

    if volume.server:
        pytest.skip("it changes the files of a directory store")
    asyncio.run(run())


def test_revoking_ends_the_connection_to_the_signer(volume: Volume) -> None:
    async def run() -> None:
        async with agent(volume.cluster) as one:
            assert isinstance(await one.signer.call(OpenStore()), StoreReply)
            async with client(volume.cluster) as operator:
                await operator.tokens.revoke(one.home[1:])
            await asyncio.wait_for(shielded(one.signer._lost), 10.0)
            with pytest.raises(TokenRefused):
                await one.store.open()

    asyncio.run(run())


@pytest.mark.s3
@pytest.mark.allow_logs("proxies all bytes")
def test_with_a_short_grace_the_node_carries_all(s3: S3Server) -> None:
    async def run() -> None:
        store = SignerStore(S3Store("short", endpoint=s3.endpoint), "0" * 32, grace_s=29.0)
        await store._store.ensure_bucket()
        await claim_volume(store._store, "0" * 32)
        await store.open()
        assert (store.gets, store.puts) == (None, None)
        await asyncio.gather(store.create("a", b"1"), store.create("a", b"2"))
        await store.create("a", b"3")
        assert await store._store.get("a") == b"1"
        await store.close()

    asyncio.run(run())


@pytest.mark.long
def test_a_batch_signs_only_reads_with_tickets(volume: Volume) -> None:
    async def run() -> None:
        async with agent(volume.cluster) as one, agent(volume.cluster) as other:
            await one.fs.write_bytes(f"{one.home}/a", bytes_of(20_000))
            await one.fs.truncate(f"{one.home}/a", 10_000)
            good = await one.request_for("a")
            batch = SignReads((good, replace(good, length=10_001), replace(good, tickets=())))
            first, *rest = (await one.signer.call(batch)).addresses
            assert (bool(first), rest) == (bool((await one.ask(good)).url), [None, None])
            assert not any((await other.signer.call(batch)).addresses)
            with pytest.raises(InvalidArgument):
                await one.signer.call(SignReads((good,) * (SIGNED_READS_MAX + 1)))

    asyncio.run(run())


def signer_of(cluster: LocalCluster, node: int) -> int | None:
    """Return the id of a node's signer process."""
    pid = cluster._processes[node].pid
    for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        if b"nokv.server.signer" in Path(f"/proc/{child}/cmdline").read_bytes():
            return int(child)
    return None


@pytest.mark.long
@pytest.mark.allow_logs(".*")
def test_other_shards_and_the_loss_of_a_signer_or_node() -> None:
    async def run(cluster: LocalCluster) -> None:
        async with client(cluster) as operator:
            await operator.shards.add()
            await operator.shards.mkdir("/far", 1)
            await operator.chown("/far", 1000, 1000)
        assert not any(signer_of(cluster, node) for node in cluster.nodes)
        async with agent(cluster, "/far", config=ClientConfig(cache_bytes=0)) as one:

            async def use(seed: int) -> int:
                """Return the node whose signer has served shard 1."""
                await one.fs.write_bytes("/far/a", data := bytes_of(300_000, seed))
                assert await one.fs.read_bytes("/far/a") == data
                router = (await one.fs.core.shards.core(1)).router
                node = one.fs.core.storage._signed[router].inner._link._node
                assert node is not None
                return node.number

            for seed in range(3):
                pid = signer_of(cluster, await use(seed))
                assert pid is not None
                os.kill(pid, signal.SIGKILL)
            node = await use(3)
            await asyncio.to_thread(cluster.kill, node)
            assert await use(4) != node

    with LocalCluster.start(3, tls=True) as cluster:
        asyncio.run(run(cluster))


FORKING = """
import os, sys, nokv
fs = nokv.connect_sync(sys.argv[1], token=sys.argv[2], config=nokv.ClientConfig(cache_bytes=0))
fs.write_bytes(sys.argv[3], data := os.urandom(1 << 20))
assert fs.read_bytes(sys.argv[3]) == data
if os.fork():
    assert os.wait()[1] == 0
assert fs.read_bytes(sys.argv[3]) == data
"""


@pytest.mark.long
@pytest.mark.s3
@pytest.mark.parametrize("volume", ["s3"], indirect=True)
def test_a_program_forks_and_ends_quietly_with_an_open_client(volume: Volume) -> None:
    async def run() -> None:
        async with agent(volume.cluster) as one:
            arguments = volume.cluster.addresses, one.secret, f"{one.home}/a"
            child = await asyncio.create_subprocess_exec(
                sys.executable,
                "-Wignore",
                "-c",
                FORKING,
                *arguments,
                stderr=asyncio.subprocess.PIPE,
            )
            said = (await child.communicate())[1].decode()
            assert (said, child.returncode) == ("", 0)

    asyncio.run(run())


@pytest.mark.long(keep=1)
def test_a_token_prefetches_only_what_it_may_read(volume, monkeypatch):
    files = {f"{n:02}": bytes([n]) * 5000 for n in range(20)}

    async def main():
        async with agent(volume.cluster) as one:
            await one.fs.publish(f"{one.home}/set", files)
            await one.fs.chmod(f"{one.home}/set/09", 0)
            del files["09"]
            traffic = Traffic(monkeypatch)
            for name, data in files.items():
                assert await one.fs.read_bytes(f"{one.home}/set/{name}") == data
                await settle()
            assert (traffic.misses, traffic.n_bytes) == (3, 19 * 5000)

    asyncio.run(main())
