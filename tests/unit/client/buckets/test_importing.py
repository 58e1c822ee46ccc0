"""Imports from a server that lists and answers as MinIO never would."""

from __future__ import annotations

import asyncio
import hashlib
import random
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, quote, unquote, urlsplit

import pytest
from tests.stores.buckets import tree
from tests.unit.client import loopback

from nokv.client.buckets import import_tree
from nokv.client.versions.merging import merger
from nokv.errors import (
    ImportedObjectChanged,
    InvalidArgument,
    MergeConflict,
    ObjectStoreError,
    ResultTooLarge,
)
from nokv.types.limits import SUM_BYTES

pytestmark = pytest.mark.more

URL = "s3://bucket/p"


class Server(ThreadingHTTPServer):
    """It lists in the order of `objects`, three keys a page. It ignores If-Match."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        self.objects: dict[str, bytes] = {}
        self.archived: set[str] = set()
        self.sizes: dict[str, int] = {}
        self.broken_page = -1
        self.has_ranges = True
        self.gets = 0


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_GET(self):
        url, server = urlsplit(self.path), self.server
        query = parse_qs(url.query, keep_blank_values=True)
        if "versioning" in query:
            return self._send(200, b"<VersioningConfiguration/>")
        if "list-type" in query:
            return self._list(int(query.get("continuation-token", ["0"])[0]))
        server.gets += 1
        data = server.objects[unquote(url.path).removeprefix("/bucket/p/")]
        headers = {"ETag": _etag(data), "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        if "Range" not in self.headers or not server.has_ranges:
            return self._send(200, data, headers)
        first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
        headers["Content-Range"] = f"bytes {first}-{last}/{len(data)}"
        return self._send(206, data[first : last + 1], headers)

    def _list(self, start):
        server = self.server
        if start == server.broken_page:
            return self._send(200, b"<html>Please log in</html>")
        rows = "".join(
            f"<Contents><Key>{quote('p/' + key)}</Key><ETag>{_etag(data)}</ETag>"
            f"<Size>{server.sizes.get(key, len(data))}</Size>"
            "<LastModified>2026-01-01T00:00:00Z</LastModified><StorageClass>"
            f"{'GLACIER' if key in server.archived else 'STANDARD'}</StorageClass></Contents>"
            for key, data in list(server.objects.items())[start : start + 3]
        )
        more = str(start + 3 < len(server.objects)).lower()
        text = f"<EncodingType>url</EncodingType><IsTruncated>{more}</IsTruncated>{rows}"
        text += f"<NextContinuationToken>{start + 3}</NextContinuationToken>"
        return self._send(200, f"<ListBucketResult>{text}</ListBucketResult>".encode())

    def _send(self, status, body, headers=()):
        self.send_response(status)
        for name, value in {**dict(headers), "Content-Length": len(body)}.items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def _etag(data):
    return f'"{hashlib.sha256(data).hexdigest()[:32]}"'


@pytest.fixture
def server(monkeypatch):
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "any")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with Server() as made:
        monkeypatch.setenv("AWS_ENDPOINT_URL", made.endpoint)
        thread = threading.Thread(target=made.serve_forever, args=(0.01,))
        thread.start()
        yield made
        made.shutdown()
        thread.join()


def run(test):
    async def main():
        async with loopback.client(count=1) as (_, fs):
            await fs.mkdir("/.nokv", 0o1777)
            await test(fs)

    asyncio.run(main())


def test_invalid_keys_are_listed_and_skipped(server):
    bad = [
        "a//b",
        "../up",
        "d/./x",
        "/lead",
        "n" * 256,
        "nul\0",
        "del\x7f",
        "both",
        "full/",
        "cold",
    ]
    bad += ["x//", "/".join(["long"] * 250), "huge"]
    good = {"both/inside": b"1", "both-": b"2", "marker/": b"", "n" * 255: b"3", " a+b ": b"4"}
    server.objects = (
        {key: b"" if key == "x//" else b"x" for key in bad}
        | good
        | {"": b"", ".nokv-export/1": b"x"}
    )
    server.archived, server.sizes = {"cold"}, {"huge": 1 << 50}

    async def test(fs):
        refused = {}
        with pytest.raises(InvalidArgument):
            await fs.sources.import_tree(URL, "/above/x", on_invalid=refused.__setitem__)
        assert sorted(refused) == sorted(f"p/{key}" for key in bad)
        assert not await fs.exists("/above")
        done = await fs.sources.import_tree(URL, "/above/x", skip_invalid=True)
        assert (done.files, done.skipped, server.gets) == (4, len(bad), 0)
        assert await tree(fs, "/above/x") == good

    run(test)


def test_a_file_remains_when_its_object_is_archived(server):
    async def test(fs):
        server.objects = {"d/cold": b"cold"}
        await fs.sources.import_tree(URL, "/x")
        await fs.sources.copy("/x")
        server.archived = {"d/cold"}
        assert (await fs.sources.refresh("/x", skip_invalid=True)).merge.id == 0
        assert await tree(fs, "/x") == {"d/cold": b"cold"}

    run(test)


def test_local_additions_and_deletions_are_no_conflicts(server):
    async def test(fs):
        server.objects = dict.fromkeys(("d/e/old", "gone/old", "file", "kept", "edited"), b"old")
        await fs.sources.import_tree(URL, "/x")
        await fs.write_bytes("/x/d/e/mine", b"mine")
        await fs.remove_tree("/x/gone")
        await fs.unlink("/x/file")
        for data in (b"new", b"newer"):
            keys = ("gone/old", f"gone/{len(data)}/new", "file", "kept", "edited")
            server.objects = dict.fromkeys(keys, data)
            await fs.sources.refresh("/x")
            assert await tree(fs, "/x") == {"d/e/mine": b"mine", "kept": data, "edited": data}
        await fs.append("/x/edited", b"!")
        server.objects = {"file": b"back", "kept": b"newer"}
        with pytest.raises(MergeConflict):
            await fs.sources.refresh("/x")
        await fs.sources.refresh("/x", theirs="*")
        assert await tree(fs, "/x") == {"d/e/mine": b"mine"} | server.objects

    run(test)


def test_a_broken_listing_removes_nothing(server):
    async def test(fs):
        server.objects = dict.fromkeys("abcdefg", b"x")
        await fs.sources.import_tree(URL, "/x")
        server.broken_page = 3
        with pytest.raises(ObjectStoreError):
            await fs.sources.refresh("/x")
        assert len(await fs.listdir("/x")) == 7

    run(test)


def test_a_server_that_ignores_conditions_or_ranges_returns_no_other_bytes(server):
    async def test(fs):
        data = random.Random(0).randbytes(3 * SUM_BYTES)
        server.objects = {"small": b"old", "large": data, "same": data}
        await fs.sources.import_tree(URL, "/x")
        server.objects |= {"small": b"new", "large": data[::-1]}
        for name in ("small", "large"):
            with pytest.raises(ImportedObjectChanged):
                await fs.read(f"/x/{name}", 0, 2)
        server.has_ranges = False
        with pytest.raises(ObjectStoreError, match="ranges"):
            await fs.read("/x/same", SUM_BYTES, 2)

    run(test)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("seed", range(8))
def test_each_refresh_makes_the_directory_equal_to_the_bucket(server, monkeypatch, seed):
    """Names change between file and directory, and the listing has no order."""
    rng = random.Random(seed)
    monkeypatch.setattr(import_tree, "COMMAND_BYTES", 1500)
    monkeypatch.setattr(merger, "MERGE_STEPS_MAX", 8)

    def change():
        for _ in range(rng.randint(1, 8)):
            key = "/".join(rng.choices(["a", "a-", "b", "é"], k=rng.randint(1, 3)))
            related = [
                one
                for one in server.objects
                if f"{one}/".startswith(f"{key}/") or f"{key}/".startswith(f"{one}/")
            ]
            for one in related:
                del server.objects[one]
            if rng.random() < 0.7 or not server.objects:
                server.objects[key] = rng.randbytes(rng.choice([0, 1, 1, 2]))
        server.objects = dict(rng.sample(sorted(server.objects.items()), len(server.objects)))

    async def test(fs):
        change()
        await fs.sources.import_tree(URL, "/x")
        for _ in range(8):
            if rng.random() < 0.3:
                await fs.sources.copy("/x")
            change()
            if rng.random() < 0.3:
                await fs.sources.refresh("/x", dry_run=True, replace=True)
                change()
            try:
                await fs.sources.refresh("/x")
            except ResultTooLarge:
                assert (await fs.sources.refresh("/x", replace=True)).merge.is_replaced
            assert await tree(fs, "/x") == server.objects

    run(test)
