"""A bucket for exports. As a program: an export that is killed after some of its requests."""

from __future__ import annotations

import asyncio
import os
import secrets
import signal
import sys
from typing import Any

import botocore.session
from botocore.config import Config

from nokv.client import AsyncClient, ClientConfig, Exported, connect
from nokv.client.buckets.export_manifest import MANIFEST
from nokv.objects.external.export_target import TargetBucket
from nokv.testing.s3server import S3Server


class Bucket:
    """A new bucket as other programs see it. Keys are relative to the prefix `out`."""

    def __init__(self, server: S3Server, name: str = "") -> None:
        self.name, self.endpoint = name or f"bucket-{secrets.token_hex(6)}", server.endpoint
        self.url = f"s3://{self.name}/out"
        self._client = botocore.session.Session().create_client(
            "s3",
            endpoint_url=server.endpoint,
            region_name=server.region,
            aws_access_key_id=server.access_key,
            aws_secret_access_key=server.secret_key,
            config=Config(request_checksum_calculation="when_required"),
        )
        self.call("create_bucket")

    def call(self, method: str, **arguments: object) -> Any:
        return getattr(self._client, method)(Bucket=self.name, **arguments)

    def put(self, key: str, data: bytes) -> None:
        self.call("put_object", Key=f"out/{key}", Body=data)

    def keys(self, prefix: str = "") -> list[str]:
        rows = self.call("list_objects_v2", Prefix=f"out/{prefix}").get("Contents", ())
        return [row["Key"].removeprefix("out/") for row in rows]

    def contents(self) -> dict[str, bytes]:
        """Return all objects but the manifest."""
        return {
            key: b"" if key[-1] == "/" else self.call("get_object", Key=f"out/{key}")["Body"].read()
            for key in self.keys()
            if not key.startswith(MANIFEST)
        }

    def files(self) -> dict[str, bytes]:
        """Leave out the markers too: with versions, SeaweedFS does not delete them."""
        return {key: data for key, data in self.contents().items() if key[-1] != "/"}

    def uploads(self, key: str) -> int:
        return len(self.call("list_multipart_uploads", Prefix=f"out/{key}").get("Uploads", ()))

    async def export(self, fs: AsyncClient, path: str = "/d", **how: Any) -> dict[str, str]:
        """Return the state of each key that was not up to date, and the reason if it has one."""
        seen: list[Exported] = []
        how.setdefault("endpoint", self.endpoint)
        result = await fs.export_tree(path, how.pop("url", self.url), on_outcome=seen.append, **how)
        assert (
            sum(result[:5]) == len(seen) == len({(one.key, one.state == "deleted") for one in seen})
        )
        return {
            one.key: one.state + (f": {one.error}" if one.error else "")
            for one in seen
            if one.state != "unchanged"
        }


async def killed(addresses: str, endpoint: str, url: str, steps: int) -> None:
    """Export /d, and kill this process when the server has answered so many changes."""

    def counting(method: Any) -> Any:
        async def call(self: TargetBucket, *args: Any, **kwargs: Any) -> Any:
            nonlocal steps
            reply = await method(self, *args, **kwargs)
            steps -= args[0] not in ("get_object", "head_object")
            if not steps:
                os.kill(os.getpid(), signal.SIGKILL)
            return reply

        return call

    TargetBucket._call = counting(TargetBucket._call)  # type: ignore[method-assign]
    TargetBucket._ask = counting(TargetBucket._ask)  # type: ignore[method-assign]
    async with connect(addresses, config=ClientConfig(parallel=1)) as fs:
        await fs.export_tree("/d", url, endpoint=endpoint, delete=True)


if __name__ == "__main__":
    asyncio.run(killed(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4])))
