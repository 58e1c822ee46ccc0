"""A bucket that a test fills for imports, and a volume on the same server."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import botocore.handlers
import botocore.session
import pytest
from tests.cluster.conftest import client

from nokv.client import AsyncClient
from nokv.local.cluster import LocalCluster
from nokv.local.folder import Store
from nokv.testing.s3server import S3Server


class Bucket:
    """Its objects lie below `data/`. `check` fails if anybody else has changed the bucket."""

    def __init__(self, server: S3Server, *, versions: bool = False) -> None:
        if versions and type(server).__name__ == "Garage":
            pytest.skip("Garage has no versions")
        self.name, self.versions = f"b-{secrets.token_hex(6)}", versions
        self.url, self.path = f"s3://{self.name}/data", f"/{self.name}/x"
        self.s3 = botocore.session.Session().create_client("s3", endpoint_url=server.endpoint)
        # After an empty PUT with this header, MinIO sends an answer that botocore cannot parse.
        self.s3.meta.events.unregister("before-call.s3", botocore.handlers.add_expect_header)
        self.s3.create_bucket(Bucket=self.name)
        if versions:
            enabled = {"Status": "Enabled"}
            self.s3.put_bucket_versioning(Bucket=self.name, VersioningConfiguration=enabled)
        self._known = self._state()

    def change(self, objects: dict[str, bytes | None]) -> None:
        """Store objects, and delete those that are None."""
        self.check()
        for key, data in objects.items():
            if data is None:
                self.s3.delete_object(Bucket=self.name, Key=f"data/{key}")
            else:
                self.s3.put_object(Bucket=self.name, Key=f"data/{key}", Body=data)
        self._known = self._state()

    def check(self) -> None:
        assert self._state() == self._known, "the product has changed a foreign object"

    def _state(self) -> list[object]:
        listing = "list_object_versions" if self.versions else "list_objects_v2"
        pages = list(self.s3.get_paginator(listing).paginate(Bucket=self.name))
        return [
            page.get(kind) for page in pages for kind in ("Contents", "Versions", "DeleteMarkers")
        ]


@contextmanager
def volume_on(server: S3Server, settings: dict[str, int]) -> Iterator[LocalCluster]:
    """Run one node whose objects are on a server."""
    with pytest.MonkeyPatch.context() as patch:
        for variable, value in server.environment.items():
            patch.setenv(variable, value)
        store = Store("s3", f"b-{secrets.token_hex(6)}", server.endpoint, "some/where/")
        cluster = LocalCluster.start(1, store=store, settings=settings)
    with cluster:
        yield cluster


def run(cluster: LocalCluster, test: Callable[[AsyncClient], Awaitable[object]]) -> object:
    """Run a test with a new client of the operator, whose caches are empty."""

    async def main() -> object:
        async with client(cluster) as fs:
            return await test(fs)

    return asyncio.run(main())


async def tree(fs: AsyncClient, path: str) -> dict[str, bytes]:
    """Return the files below a directory as keys, with a marker for each empty directory."""
    found = {}
    for name in await fs.listdir(path):
        if await fs.is_dir(f"{path}/{name}"):
            below = await tree(fs, f"{path}/{name}") or {"": b""}
            found |= {f"{name}/{key}": data for key, data in below.items()}
        else:
            found[name] = await fs.read(f"{path}/{name}")
    return found
