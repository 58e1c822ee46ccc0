"""The gateway and fsspec on the cluster of a world."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import asynccontextmanager

from tests.merging.together.rights import GROUP, UIDS
from tests.merging.together.world import SCRATCH, World
from tests.unit.gateway.calling import KEY, S3, Answer

from nokv.client import AsyncClient
from nokv.client.sync import Owner
from nokv.errors import InvalidArgument, PermissionDenied, QuotaExceeded
from nokv.fsspec import NokvFileSystem
from nokv.fsspec.writer import Writer
from nokv.gateway.app import Gateway
from nokv.gateway.namespace.buckets import Buckets
from nokv.gateway.namespace.listing import list_keys

UMASK = 0o002
REFUSALS = {
    "AccessDenied": PermissionDenied,
    "QuotaExceeded": QuotaExceeded,
    "InvalidRequest": InvalidArgument,
}


async def with_fsspec(fs: AsyncClient, call: Callable[[NokvFileSystem], object]) -> None:
    """Call the blocking methods of a filesystem that uses the connection of a client."""
    filesystem = NokvFileSystem("127.0.0.1:1", skip_instance_cache=True)
    owner = filesystem._own = Owner(None)
    owner._loop, owner._client = asyncio.get_running_loop(), Writer(fs.core, fs.core.options)
    await asyncio.to_thread(call, filesystem)


def _checked(answer: Answer) -> Answer:
    if answer.code in REFUSALS:
        raise REFUSALS[answer.code](answer.texts("Message")[0])
    assert answer.code in (200, 204), answer
    return answer


class Bucket:
    """An S3 client that takes paths for keys, and raises the errors of the SDK."""

    def __init__(self, s3: S3, top: str) -> None:
        self._s3, self._top = s3, top

    def _url(self, path: str) -> str:
        return "/b" + path.removeprefix(self._top)

    async def _send(self, method: str, path: str, *more, **query) -> Answer:
        return _checked(await self._s3(method, self._url(path), *more, **query))

    async def put(self, path: str, data: bytes = b"") -> None:
        await self._send("PUT", path, data)

    async def upload(self, path: str, data: bytes) -> None:
        (upload,) = (await self._send("POST", path, uploads="")).texts("UploadId")
        try:
            part = await self._send("PUT", path, data, uploadId=upload, partNumber=1)
            row = f"<Part><PartNumber>1</PartNumber><ETag>{part.headers['etag']}</ETag></Part>"
            body = f"<CompleteMultipartUpload>{row}</CompleteMultipartUpload>"
            await self._send("POST", path, body.encode(), uploadId=upload)
        except OSError:
            await self._send("DELETE", path, uploadId=upload)
            raise

    async def copy(self, path: str, source: str) -> None:
        headers = {"x-amz-copy-source": self._url(source), "x-amz-metadata-directive": "REPLACE"}
        await self._send("PUT", path, b"", headers)

    async def delete(self, path: str) -> None:
        await self._send("DELETE", path)


def _buckets(top: str) -> Buckets:
    return Buckets(aliases={"b": tuple(top.encode().split(b"/")[1:])}, umask=UMASK)


async def keys_in(world: World, top: str) -> set[str]:
    """Return the paths of all keys. Root lists them, because a token cannot enter everywhere."""
    listed = await list_keys(_buckets(top).live(world.fs, "b"), "", "", "", 1000)
    return {f"{top}/{one.key}" for one in listed}


@asynccontextmanager
async def bucket(world: World, user: str, top: str):
    """Yield a directory as a bucket. Then end the gateway, which would delay the collector."""
    name = f"s3-{UIDS[user]}"
    if name not in world.secrets:
        how = {"write": [*world.buckets, SCRATCH], "user": f"{UIDS[user]}:{GROUP}"}
        world.secrets[name] = (await world.fs.tokens.create(name, expires_s=None, **how)).secret
    s3 = S3(world.cluster, world.secrets[name])
    buckets = _buckets(top)
    s3.gateway = Gateway(lambda token: world.cluster.connect(token=token), KEY, buckets, "s3.test")
    try:
        yield Bucket(s3, top)
    finally:
        await s3.gateway.clients.close()
