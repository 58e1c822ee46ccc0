"""Shared caches, with Debian's nginx, a real node and an S3 server."""

import asyncio
import http.client
import json
import pickle
import random
import secrets
import shutil
import signal
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial

import pytest
from tests import waiting
from tests.posix.conftest import Namespace
from tests.stores.buckets import volume_on

import nokv
from nokv.admin import certs
from nokv.cache_server.nginx import MODULES
from nokv.client.datasets.dataset_files import DatasetFiles
from nokv.client.files.read import fetch_map
from nokv.client.sync import run_with
from nokv.errors import (
    ConfigError,
    NoSpace,
    ObjectCorrupt,
    ObjectMissing,
    TokenRefused,
    Unavailable,
)
from nokv.objects.cache.passes import Passes
from nokv.objects.cache.shared_settings import find_shared
from nokv.objects.read_tickets import ticket_of
from nokv.objects.transfer import shared_cache
from nokv.objects.transfer.read import Part, plan_read
from nokv.testing.request_counts import counting
from nokv.testing.shared_caches import NOKV, environment_of, serving
from nokv.types.values import Caller

pytestmark = [
    *(pytest.mark.cluster, pytest.mark.s3, pytest.mark.usefixtures("s3")),
    pytest.mark.skipif(
        not any(one.exists() for one in MODULES), reason="run: sh deploy/system-packages.sh nginx"
    ),
    pytest.mark.allow_logs("reading without a shared cache"),
]
long = pytest.mark.long

SMALL = {f"{n:02}": random.Random(n).randbytes(20_000) for n in range(20)}
FILES = SMALL | {"large": random.Random(0).randbytes(8 << 20)}
OBJECTS = 3

until = partial(waiting.until, within_s=60)


@pytest.fixture(scope="module")
def cluster(shared_s3):
    with volume_on(shared_s3, {}) as made:
        yield made


class Site:
    def __init__(self, cluster, stack, tmp_path, monkeypatch):
        self.cluster, self.stack, self.folder, self.patch = cluster, stack, tmp_path, monkeypatch
        self.top, self.files = f"/{secrets.token_hex(4)}", dict(FILES)
        self.admin = self.connect(token=cluster.folder.token, caller=Caller())
        self.admin.workspaces.create(self.top)
        self.admin.publish(self.top, FILES, "merge")
        monkeypatch.setattr(shared_cache, "SILENT_S", 60)

    def serve(self, count=1, **how):
        running = serving(self.folder, self.cluster.addresses, count, **how)
        self.caches = self.stack.enter_context(running)
        for name, value in environment_of(self.caches).items():
            self.patch.setenv(name, value)
        return self.caches[0]

    def connect(self, **how):
        config = nokv.ClientConfig(cache_bytes=0)
        return self.stack.enter_context(
            nokv.connect_sync(self.cluster.addresses, config=config, **how)
        )

    def token(self, name="a"):
        return self.admin.tokens.create(name + self.top[1:], read=self.top, user=1000).secret

    def read(self, token=""):
        """Read all files with a new client, and return its counts."""
        fs = self.connect(token=token)
        found = [data for _, data in fs.read_many(f"{self.top}/{one}" for one in self.files)]
        assert found == list(self.files.values())
        return counts_of(fs)

    def fills(self):
        return sum(one.metric("fills_total") for one in self.caches)

    def request_for(self, fs, name):
        """Return the object of a small file, and the headers that read it."""

        async def find(fs):
            at, _ = await fs.locate(f"{self.top}/{name}")
            chunk = (await fetch_map(fs.core, fs.core.options, at, 0, 1)).chunks[0]
            (extent,), reader = chunk.extents, await fs.core.reader()
            part = Part(chunk.objects[0], extent.object_offset, extent.length, ticket_of(extent))
            return reader.name(part.object), await reader._shared._headers(part)

        return run_with(fs, find)

    def get(self, name, headers, *more):
        trusted = ssl.create_default_context(cafile=(cache := self.caches[0]).certificate.ca)
        with closing(http.client.HTTPSConnection(cache.address, context=trusted)) as connection:
            connection.putrequest("GET", f"/{name}")
            for header in *headers.items(), *more:
                connection.putheader(*header)
            connection.endheaders()
            answer = connection.getresponse()
            return answer.status, answer.read()


@pytest.fixture
def site(cluster, tmp_path, monkeypatch):
    with ExitStack() as stack:
        yield Site(cluster, stack, tmp_path, monkeypatch)


def counts_of(fs):
    return run_with(fs, lambda one: asyncio.sleep(0, one.core.storage.shared_counts))


def leaks(site):
    """Return the requests of a token that get other bytes than those of their tickets."""
    fs, other = (site.connect(token=site.token(one)) for one in "ab")
    (name, own), (_, third) = (site.request_for(fs, one) for one in ("01", "03"))
    expiry, rest = own["x-pass"].split(" ", 1)
    changes = [
        *({"range": f"bytes={one}"} for one in ("19999-20000", "39999-40000", "20000-", "-1")),
        *({"range": one} for one in ("bytes=20000-20001,0-9", "bytes=30000-20000", "")),
        {"range": "bytes=20000-79999", "x-tickets": f"{own['x-tickets']},{third['x-tickets']}"},
        {"range": "bytes=0-9", "x-tickets": own["x-tickets"].replace("20000", "0", 1)},
        {"x-pass": site.request_for(other, "01")[1]["x-pass"]},
        *({"x-pass": one} for one in ("", f"{int(expiry) + 1} {rest}")),
        *({"x-tickets": ""}, {"x-shape": "1:00"}, {"if-range": '"x"'}),
    ]
    refused = [(name, own | one) for one in changes] + [(name, own, ("range", "bytes=0-9"))]
    refused += [(one, own) for one in ("cache.key", "volume.json", f"{name[:-1]}1")]
    refused += [(one[0], one[1] | {"x-verify": "1"}, *one[2:]) for one in refused]
    found = []
    for request in own, own, own | {"x-refill": "1"}:
        found += [one for one in refused if site.get(*one)[0] not in (400, 403)]
        found += [request] * (site.get(name, request) != (206, SMALL["01"]))
    return found


@pytest.mark.more
def test_clients_fetch_each_object_once_and_tokens_get_only_their_bytes(site):
    cache = site.serve()
    assert leaks(site) == []
    with ThreadPoolExecutor(6) as pool:
        counts = list(pool.map(site.read, ["", site.token("c")] * 3))
    assert not any(one.bypassed or one.failures for one in counts)
    assert site.fills() == OBJECTS + 1  # one refill
    until(lambda: cache.metric("hit_bytes_total") >= sum(one.hit_bytes for one in counts) > 0)


def cut_files(site):
    """Let each file share its checksums with bytes that a token may not read."""
    for name, data in FILES.items():
        site.admin.truncate(f"{site.top}/{name}", len(data) - 1)
        site.files[name] = data[:-1]


@pytest.mark.more
def test_a_cache_verifies_what_a_token_cannot(site):
    cut_files(site)
    cache, token = site.serve(), site.token()
    assert site.connect().warm(site.top) == 0
    until(lambda: len(cache.entries()) == OBJECTS)
    with counting() as sent:
        counts = site.read(token)
    assert (counts.hit_bytes, counts.bypassed) == (sum(map(len, site.files.values())), 0)
    assert (sent["GetObject"], site.fills()) == (0, OBJECTS)
    until(lambda: cache.metric("hit_bytes_total") == counts.hit_bytes)
    name, headers = site.request_for(site.connect(token=token), "01")
    assert site.get(name, headers | {"x-verify": "1"})[1][:-8] == site.files["01"]
    assert site.get(f"verify/{name}", headers)[0] == 404
    for damage in lambda data: data[:-9] + bytes(9), lambda data: data[:999]:
        for entry in cache.entries():
            entry.write_bytes(damage(entry.read_bytes()))
        counts = site.read(token)
        assert (counts.refills > 0, counts.bypassed) == (True, 0)
        until(lambda: not [*cache.folder.glob("objects/*/*/*.*")])


@long
def test_a_cache_that_cannot_verify_is_bypassed(site):
    cut_files(site)
    as_released = """
from nokv.cache_server.nginx import _Template as T
T.substitute = lambda *a, f=T.substitute: f(*a).replace("x_verify", "x_unknown")
from nokv.cli.main import main
main()"""
    site.serve(nokv=[sys.executable, "-c", as_released])
    assert site.read(site.token()).bypassed == len(FILES)


@long
def test_warm_fills_the_disk_for_a_token_and_counts_what_bypasses(site):
    cut_files(site)
    token, how = site.token(), {"cache_dir": site.folder / "disk"}
    site.patch.setattr("nokv.objects.cache.disk.SLOW_S", 60)
    site.patch.setattr("nokv.objects.cache.files_eviction.FREE_SHARE", 10_000)
    assert site.connect(token=token, **how).warm(site.top) == 0
    fs = site.connect(token=token, **how)
    with counting() as sent:
        assert {one: fs.read_bytes(f"{site.top}/{one}") for one in FILES} == site.files
    assert (sent["GetObject"], sent["SignReads"]) == (0, 0)
    site.patch.setattr("nokv.client.files.cache_warming.SPANS_MAX", 0)
    assert fs.warm(f"{site.top}/01") == 1


PLANTED = {
    "if-range": """
from nokv.cache_server.nginx import _Template as T
T.substitute = lambda *a, f=T.substitute: f(*a).replace("(if-)?range", "range")""",
    "no length": """
from nokv.cache_server.nginx import _Template as T
T.substitute = lambda *a, f=T.substitute: f(*a).replace("js_header_filter", "#")
from aiohttp.web import Response as R
R.prepare = lambda self, request, f=R.prepare: (
    setattr(R, "content_length", None), setattr(R, "_start", R.__base__._start), f(self, request)
)[2]""",
}


@long
@pytest.mark.parametrize("bug", PLANTED)
def test_a_cache_that_ignores_a_range_is_caught(site, bug):
    site.serve(
        nokv=[sys.executable, "-c", f"{PLANTED[bug]}\nfrom nokv.cli.main import main\nmain()"]
    )
    assert leaks(site)


@long
def test_no_flipped_bit_in_a_header_gives_other_bytes(site):
    cache = site.serve()
    request = site.request_for(site.connect(token=site.token()), "01")
    site.get(*request)
    until(cache.entries)
    whole = (entry := cache.entries()[0]).read_bytes()
    for place in *range(64), *range(whole.index(b"KEY"), whole.index(SMALL["00"])):
        until(lambda: [*entry.parent.iterdir()] == [entry])
        entry.write_bytes(b"%b%c%b" % (whole[:place], whole[place] ^ 1, whole[place + 1 :]))
        if place == 57:  # the start of the body, which nginx remembers
            cache.stop()
            cache.start()
            cache.wait()
        with suppress(OSError):
            status, data = site.get(*request)
            assert data == SMALL["01"] or (status >= 400 and len(data) < 500), place


@long
def test_a_cache_outlives_its_objects_but_not_its_folder(site):
    cache = site.serve()
    shutil.rmtree(cache.folder / "objects")
    until((cache.folder / "objects").exists)
    assert site.read().bypassed == 0
    cache.folder.rename(site.folder / "removed")
    assert cache.process.wait(60) == 1


@long
def test_a_loader_with_a_token_needs_one_pass_and_no_signature(site):
    site.serve()
    site.admin.snapshots.create(site.top, name := site.top[1:])
    fs = site.connect(token=site.token())
    loader = pickle.loads(pickle.dumps(DatasetFiles(fs, fs.snapshots.get(name), site.top, "??")))
    site.stack.callback(loader._fs.close)
    with counting() as sent:
        assert dict(one for at in range(len(SMALL)) for one in loader.read([at])) == SMALL
    assert (sent["GetCachePass"], sent["SignReads"], sent["GetObject"]) == (1, 0, 0)


@long
def test_passes_end_with_their_time_their_token_and_their_key(site):
    async def renew(fs, life_s=0):
        reads = (await fs.core.reader())._shared
        own = Passes(await fs.core.object_store(), life_s)
        return (await (own.make(reads._own_key) if life_s else reads._get_pass()))[0]

    site.serve()
    name, headers = site.request_for(fs := site.connect(), "01")
    for life_s, status in (100, 206), (-1, 403):
        text = run_with(fs, lambda one, life_s=life_s: renew(one, life_s))
        assert site.get(name, headers | {"x-pass": text})[0] == status
    (agent := site.connect(token=site.token())).read_bytes(path := f"{site.top}/01")
    subprocess.run([*NOKV, "cache", "rotate-key", "--cluster", site.cluster.addresses], check=True)
    until(lambda: site.get(name, headers)[0] == 403)
    until(lambda: agent.read_bytes(path) == SMALL["01"] and counts_of(agent).failures)
    hits = counts_of(agent).hits
    until(lambda: agent.read_bytes(path) == SMALL["01"] and counts_of(agent).hits > hits)
    site.admin.tokens.revoke(f"a{site.top[1:]}")
    with pytest.raises(TokenRefused):
        until(lambda: not run_with(agent, renew))


@long
def test_a_restart_keeps_entries_and_a_read_repairs_damaged_ones(site):
    cache = site.serve()
    site.connect(token=site.token()).warm(site.top)
    until(lambda: len(cache.entries()) == OBJECTS)
    cache.stop()
    with pytest.raises(Unavailable):
        site.connect().warm(site.top)
    cache.start()
    cache.wait()
    assert (site.read().bypassed, site.fills()) == (0, 0)
    for damage in bytes.upper, lambda data: data[:-9] + bytes(9), lambda data: data[:999]:
        before = site.fills()
        for entry in cache.entries():
            entry.write_bytes(damage(entry.read_bytes()))
        assert site.read().bypassed == 0
        assert site.fills() == before + OBJECTS
        until(lambda: not [*cache.folder.glob("objects/*/*/*.*")])


@long
def test_checks_of_the_bucket_bypass_the_cache_which_keeps_no_error(site):
    async def main(fs):
        store, path = await fs.core.object_store(), f"{site.top}/01"
        data = bytes(await store.get(name))
        await store.delete([name])
        with pytest.raises(ObjectMissing):
            await fs.read_bytes(path)
        await store.put(name, bytes(len(data)))
        with pytest.raises(ObjectCorrupt):
            await fs.read_bytes(path)
        await store.put(name, data)
        assert await fs.read_bytes(path) == SMALL["01"]
        await store.delete([name])
        chunks = (
            await fetch_map(fs.core, fs.core.options, (await fs.locate(path))[0], 0, 1)
        ).chunks
        with pytest.raises(ObjectMissing):
            await (await fs.core.reader()).check_stored([plan_read(chunks, 0, 1)], ())

    site.serve()
    name, _ = site.request_for(fs := site.connect(), "01")
    run_with(fs, main)
    assert not counts_of(fs).failures


@long
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_the_objects_of_a_lost_cache_go_to_the_next_one(site, number):
    for name, data in SMALL.items():
        site.admin.write_bytes(f"{site.top}/{name}", data)
    site.serve(3)
    site.read()
    site.caches.sort(key=lambda one: one.metric("fills_total"))
    objects = site.fills()
    (lost := site.caches.pop()).signal_nginx(number)
    site.patch.setattr(shared_cache, "SILENT_S", 8)
    counts = site.read()
    assert (counts.failures, counts.bypassed, site.fills()) == (1, 0, objects)
    site.connect().warm(site.top)
    for one in lost, *site.caches:
        one.stop()
    assert site.read().bypassed


@long
def test_each_copy_is_warmed(site):
    site.serve(3)
    site.patch.setenv("NOKV_SHARED_CACHE_COPIES", "2")
    subprocess.run([*NOKV, "warm", site.top, "--cluster", site.cluster.addresses], check=True)
    assert (site.read().bypassed, site.fills()) == (0, 2 * OBJECTS)


@long
def test_a_full_cache_does_not_fetch_an_object_for_each_sample(site):
    site.admin.write_bytes(path := f"{site.top}/huge", data := FILES["large"] * 6)
    site.serve(size="8MiB")
    with pytest.raises(NoSpace):
        (fs := site.connect()).warm(path)
    for offset in range(0, len(data), 4 << 20):
        assert fs.read(path, offset, 10) == data[offset : offset + 10]
    assert 2 <= site.fills() <= 3
    assert fs.read_bytes(path) == data
    assert site.fills() >= 12
    until(lambda: len(site.caches[0].entries()) <= 2)


@long
@pytest.mark.fuse
@pytest.mark.parametrize("has_readers", [False, True])
def test_a_mount_shows_its_hits(site, has_readers):
    site.serve()
    site.read()
    site.admin.snapshots.create(site.top, name := site.top[1:])
    options = ("--snapshot", name, "--readers=2") if has_readers else ("--subdir", site.top)
    with Namespace(site.cluster.addresses, site.folder) as machine:
        machine.mount(*options)
        assert int(machine.shell("cat $M/* | wc -c")) == sum(map(len, FILES.values()))
        counts = json.loads(machine.shell(f"{' '.join(NOKV)} stats --json $M"))["shared_cache"]
        machine.unmount()
    assert (counts["hits"] > 0, counts["bypassed"], site.fills()) == (True, 0, OBJECTS)


@long
def test_wrong_certificates_and_second_caches_are_refused(site):
    cache = site.serve()
    certs.make_authority(site.folder, "0" * 32)
    node, other = certs.make_node(site.folder, 1), f"--dir={site.folder}/other"
    for options in (
        (other, "--listen=127.0.0.1:0", f"--cert={node.cert}", f"--key={node.key}"),
        (other, "--listen=127.0.0.1:0", f"--key={node.key}"),
        (other, f"--listen={cache.address}"),
        (other, "--listen=nonsense"),
        ("--listen=127.0.0.1:0",),
    ):
        done = subprocess.run(
            [*cache.command, *options], capture_output=True, timeout=60, check=False
        )
        assert (done.returncode > 0, b"Traceback" in done.stderr) == (True, False)
    site.patch.setenv("NOKV_SHARED_CACHE_CA", str(node.ca))
    assert (site.read().failures, site.fills()) == (1, 0)
    site.patch.setenv("NOKV_SHARED_CACHE_CA", f"{site.folder}/missing")
    assert (site.read().failures, site.fills()) == (2, 0)


def test_each_spelling_of_the_list_names_the_same_caches(monkeypatch):
    monkeypatch.setenv("NOKV_SHARED_CACHE", " A, https://a:7401/ ,[::1]:9,\r\n")
    assert sorted(find_shared().addresses) == ["[::1]:9", "a:7401"]
    for text in "http://a", "a:99999", "a/b":
        monkeypatch.setenv("NOKV_SHARED_CACHE", text)
        with pytest.raises(ConfigError):
            find_shared()
