"""The manifests of datasets, on a real node and S3 server. A machine is a temporary directory."""

import asyncio
import os
import pickle
import random
import secrets
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from functools import partial

import pytest
from msgspec.structs import replace
from tests.stores.buckets import Bucket, volume_on

import nokv
from nokv.client.cluster import node_routing
from nokv.client.datasets import dataset_files, local_manifests, manifest
from nokv.client.datasets.dataset_files import DatasetFiles
from nokv.client.sync import run_with
from nokv.client.training import leases
from nokv.errors import Overloaded, PermissionDenied, SnapshotGone, TokenRefused, VersionNotPinned
from nokv.server.worker.expired_copies import PrivateCopies
from nokv.testing.request_counts import counting
from nokv.types.values import Caller

pytestmark = [pytest.mark.cluster, pytest.mark.s3, pytest.mark.usefixtures("s3")]
long = pytest.mark.long

FILES = {f"{n:03}": random.Random(n).randbytes(5000) for n in range(200)}
ITEMS = list(FILES.items())


@pytest.fixture(scope="module")
def cluster(shared_s3):
    with volume_on(shared_s3, {}) as made:
        yield made


class Job:
    def __init__(self, cluster, stack, tmp_path):
        self.cluster, self.stack, self.tmp_path = cluster, stack, tmp_path
        self.name = f"job-{secrets.token_hex(4)}"
        self.top, self.walks = f"/{self.name}", 0
        self.admin = self.connect(token=cluster.folder.token, caller=Caller())
        self.admin.workspaces.create(self.top)
        self.admin.publish(self.top, FILES, "merge")
        self.admin.snapshots.create(self.top, self.name, hold=True)

    def connect(self, **how):
        return self.stack.enter_context(nokv.connect_sync(self.cluster.addresses, **how))

    def token(self, suffix="", clients=100):
        how = {"snapshots": self.name, "user": 1000, "clients": clients}
        return self.admin.tokens.create(self.name + suffix, **how).secret

    def rank(self, pattern="*", **how):
        fs = self.connect(**how)
        return DatasetFiles(fs, fs.snapshots.get(self.name), self.top, pattern)

    def loader(self, rank):
        copy = pickle.loads(pickle.dumps(rank))
        self.stack.callback(copy._fs.close)
        return copy

    def new_machine(self):
        tempfile.tempdir = tempfile.mkdtemp(dir=self.tmp_path)

    def snapshot_again(self):
        self.admin.snapshots.delete(self.name)
        self.admin.snapshots.create(self.top, self.name, hold=True)

    def stored(self, key=""):
        return list(self.admin.glob(f"/.nokv/**/{key}*-{self.name}/manifest"))


@pytest.fixture
def job(cluster, tmp_path, monkeypatch):
    def counted(*arguments, build=manifest.build, **options):
        made.walks += 1
        return build(*arguments, **options)

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(manifest, "build", counted)
    with ExitStack() as stack:
        yield (made := Job(cluster, stack, tmp_path))


def requests_of(job, rank, items):
    """Return what a new loader sends for two batches with gaps, after all others have closed."""
    job.stack.close()
    loader = job.loader(rank)
    with counting() as sent:
        for first in range(2):
            assert loader.read(range(first, len(items), 3)) == items[first::3]
    return sent


SIGNED = {"Hello": 1, "OpenStore": 1, "SignReads": 2}


@pytest.mark.more
@long(keep=1)
@pytest.mark.parametrize("has_token", [True, False])
@pytest.mark.parametrize("kind", ["packed", "placed", "imported"])
def test_loaders_ask_only_for_signatures(job, s3, kind, has_token, monkeypatch):
    monkeypatch.setattr(node_routing, "RECONNECT_S", 0.01)
    items = ITEMS
    if kind == "placed":
        job.top += "-far"
        job.admin.shards.mkdir(job.top, job.admin.shards.add())
        job.admin.publish(job.top, FILES, "merge")
    if kind == "imported":
        bucket, items = Bucket(s3, versions=False), [*ITEMS[:9], ("tiny", b"x")]
        bucket.change(dict(items))
        job.admin.sources.import_tree(bucket.url, bucket.path)
        job.top = bucket.path
    job.snapshot_again()
    rank = job.rank(token=job.token() if has_token else "")
    found = (local_manifests.folder() / rank._key).stat()
    assert found.st_mode & 0o777 == 0o600
    assert found.st_size < 200 * len(items)
    assert requests_of(job, rank, items) == (SIGNED if has_token else {})


def start_machines(job, monkeypatch, **how):
    """Start six ranks at once, on three machines."""
    threads = {}

    def folder():
        number = threads.setdefault(threading.get_ident(), len(threads))
        (path := job.tmp_path / str(number % 3)).mkdir(exist_ok=True)
        return path

    monkeypatch.setattr(local_manifests, "folder", folder)
    with ThreadPoolExecutor(6) as pool:
        for rank in pool.map(lambda _: job.rank(**how), range(6)):
            assert rank.read([-1, "007"]) == [ITEMS[-1], ITEMS[7]]


@pytest.mark.more
@long(keep=1)
@pytest.mark.parametrize("kind", ["token", "confined"])
def test_a_job_walks_once_and_its_manifest_ends_with_the_snapshot(job, monkeypatch, kind):
    async def sweep(fs):
        worker = PrivateCopies(lambda: nullcontext(fs))
        await worker.remove()
        await worker.remove()

    how = {"token": job.token()} if kind == "token" else {"root": job.top}
    start_machines(job, monkeypatch, **how)
    run_with(job.admin, sweep)
    assert job.walks == len(job.stored()) == 1
    job.snapshot_again()
    run_with(job.admin, sweep)
    assert not job.stored()


@long
@pytest.mark.allow_logs(".*")
def test_ranks_that_cannot_store_the_manifest_build_their_own(job, monkeypatch):
    token = job.token()
    label = job.connect(token=token).tokens.own().label
    job.admin.set_quota(f"/.nokv/token-{label}", size_bytes=1)
    start_machines(job, monkeypatch, token=token)
    assert not job.stored()


@long
def test_holders_of_an_ordinary_token_share_no_manifest(job):
    token = job.token(clients=None)
    job.rank(token=token)
    job.new_machine()
    assert job.rank(token=token).read([0]) == ITEMS[:1]
    assert (job.walks, job.stored()) == (2, [])


@long
def test_a_waiting_rank_replaces_a_dead_builder(job, monkeypatch):
    job.rank()
    (path,), waiting = job.stored(), threading.Event()
    (builder := job.connect()).unlink(path)
    builder.lock(path.rpartition("/")[0]).acquire()
    job.new_machine()

    async def ask(*arguments, original=dataset_files.stored_manifests.ask):
        reply = await original(*arguments)
        waiting.set()
        return reply

    monkeypatch.setattr(dataset_files.stored_manifests, "ask", ask)
    with ThreadPoolExecutor() as pool:
        rank = pool.submit(job.rank)
        assert waiting.wait(60)
        assert job.walks == 1
        builder.close()
        assert rank.result().read([0]) == ITEMS[:1]
    assert job.stored() == [path]


@long
def test_callers_share_no_manifest(job):
    job.admin.chown(f"{job.top}/000", 0, 7)
    job.admin.chmod(f"{job.top}/000", 0o640)
    job.snapshot_again()
    assert job.rank(caller=Caller(1000, 1000, (7,))).read([0]) == ITEMS[:1]
    for how in {"caller": Caller(1000, 1000)}, {"token": job.token()}, {"token": job.token("b")}:
        rank = job.rank(**how)
        assert rank.read([1]) == ITEMS[1:2]
        with pytest.raises(PermissionDenied):
            rank.read([0])
    assert job.walks == 4


@long
@pytest.mark.parametrize("fault", ["changed", "short", "empty", "foreign"])
def test_a_damaged_or_foreign_manifest_is_replaced(job, fault):
    rank, other = job.rank(), bytes(job.rank("1*")._copy.manifest.data)
    good = (path := local_manifests.folder() / rank._key).read_bytes()
    bad = {"changed": good.replace(b"007", b"008"), "short": good[:99], "foreign": other}
    path.write_bytes(bad.get(fault, b""))
    assert (rank.read(range(200)), job.walks) == (ITEMS, 2)
    job.admin.write_bytes(*job.stored(rank._key), bad.get(fault, b""))
    for _ in range(2):
        job.new_machine()
        assert (job.loader(rank).read(range(200)), job.walks) == (ITEMS, 3)


@long
@pytest.mark.allow_logs(".*")
def test_a_manifest_that_others_can_write_is_ignored(job):
    job.rank()
    local_manifests.folder().chmod(0o777)
    job.admin.chown(*job.stored(), 4321, 4321)
    assert (job.rank().read([0]), job.walks) == (ITEMS[:1], 2)


@long
@pytest.mark.parametrize("has_token", [False, True])
def test_nodes_replace_maps_that_fail_until_the_next_job(job, monkeypatch, has_token):
    def moved(writer, found, number_of=manifest._Writer._number_of):
        return number_of(writer, replace(found, upload=found.upload + 999))

    start = partial(job.rank, token=job.token() if has_token else "")
    with monkeypatch.context() as patch:
        patch.setattr(manifest._Writer, "_number_of", moved)
        assert job.loader(start()).read([0, 2]) == ITEMS[:3:2]
    assert requests_of(job, start(), ITEMS) == (SIGNED if has_token else {})


@long
def test_files_of_all_kinds(job):
    files = {"x-empty": b"", "x-inline": b"secret", "x-large\udcff": os.urandom(5 << 20)}
    job.admin.publish(job.top, files, "merge")
    job.admin.symlink("007", f"{job.top}/x-link")
    job.admin.symlink("missing", f"{job.top}/x-none")
    job.snapshot_again()
    rank = job.rank("x*", token=job.token())
    assert b"secret" not in bytes(rank._copy.manifest.data)
    assert dict(job.loader(rank).read(rank.names())) == files | {"x-link": FILES["007"]}
    assert job.rank("none").names() == []


@long
@pytest.mark.parametrize("is_rank_alive", [True, False])
def test_loaders_notice_that_the_snapshot_was_replaced(job, monkeypatch, is_rank_alive):
    monkeypatch.setattr(dataset_files, "CHECK_S" if is_rank_alive else "TRUST_S", 0.001)
    loader = job.loader(rank := job.rank())
    if not is_rank_alive:
        rank._fs.close()
    job.snapshot_again()
    if is_rank_alive:
        run_with(rank._fs, lambda _: asyncio.wait_for(rank._keeper, 60))
    with pytest.raises(SnapshotGone):
        loader.read([0])


@long
def test_a_loader_with_a_revoked_token_is_refused(job):
    loader = job.loader(job.rank(token=job.token(), config=nokv.ClientConfig(cache_bytes=0)))
    job.admin.tokens.revoke(job.name)
    with pytest.raises(TokenRefused):
        all(loader.read([0, 2]) for _ in range(100_000))


@long
def test_a_loader_waits_for_a_full_signer(job, monkeypatch):
    rank, refusals = job.rank(token=job.token()), [Overloaded("full")] * 4

    async def connect(router, node, original=node_routing.Router.connect_signer):
        if refusals:
            raise refusals.pop()
        return await original(router, node)

    monkeypatch.setattr(node_routing.Router, "connect_signer", connect)
    assert (requests_of(job, rank, ITEMS), refusals) == (SIGNED, [])


@long
def test_only_unused_copies_are_evicted(job, monkeypatch):
    monkeypatch.setattr(local_manifests, "UNUSED_BYTES_MAX", 0)
    first = job.rank()
    job.rank("0*")
    assert local_manifests.find(first._key)
    monkeypatch.setattr(local_manifests, "IDLE_S", 0.0)
    job.rank("1*")
    assert not local_manifests.find(first._key)
    assert first.read([0]) == job.loader(first).read([0]) == ITEMS[:1]


@long
def test_ranks_without_a_group_share_their_snapshots(job):
    async def start(fs):
        each = (leases.snapshot_dataset(fs.core, fs.core.options, job.top) for _ in range(600))
        return set(await asyncio.gather(*each))

    fs = job.connect(token=job.admin.tokens.create(job.name, read=job.top, user=1000).secret)
    for text in "ab":
        job.admin.write_text(f"{job.top}/new", text)
        names = run_with(fs, start)
        assert len(names) <= 3
        assert {fs.at(one).read_text(f"{job.top}/new") for one in names} == {text}


@long
def test_a_manifest_does_not_change_a_dataset_of_the_root(job):
    def take(fs):
        return leases.snapshot_dataset(fs.core, fs.core.options, "/")

    name = run_with(job.admin, take)
    job.rank()
    assert run_with(job.admin, take) == name


def test_linked_folders_are_reported_or_followed(job):
    def opened(fs, **how):
        return DatasetFiles(fs, fs.snapshots.get(job.name), f"{job.top}/a", "*.jpg", **how)

    job.admin.publish(job.top, {"a/0.jpg": b"0", "b/1.jpg": b"1"}, "merge")
    for link, target in {"a/b": "../b", "b/loop": "../a", "a/broken": "nowhere"}.items():
        job.admin.symlink(target, f"{job.top}/{link}")
    job.snapshot_again()
    assert opened(job.admin).facts.left_out == (b"b", b"broken")
    assert opened(job.admin, follow_links=True).names() == ["0.jpg", "b/1.jpg"]
    job.admin.snapshots.delete(job.name)
    job.admin.snapshots.create(f"{job.top}/a", job.name)
    narrow = job.connect(token=job.admin.tokens.create(job.name, read=job.top, user=1000).secret)
    assert opened(narrow).names() == ["0.jpg"]
    with pytest.raises(VersionNotPinned, match="/a/b"):
        opened(narrow, follow_links=True)


@long
@pytest.mark.parametrize("has_token", [False, True])
def test_a_read_outlasts_the_deadlines_of_its_client(job, monkeypatch, has_token):
    config = nokv.ClientConfig(deadline_s=2, store_deadline_s=2)
    job.rank(token=(token := job.token() * has_token))  # the manifest may need more than that
    rank, gave_up = job.rank(token=token, config=config), threading.Event()
    monkeypatch.setattr(dataset_files, "TRUST_S", 1000 * has_token)
    monkeypatch.setattr(dataset_files.log, "warning", lambda *_: gave_up.set())
    job.cluster.kill(node := job.cluster.nodes[0])
    with ThreadPoolExecutor() as pool:
        reading = pool.submit(rank.read, [0])
        assert gave_up.wait(60)
        job.cluster.start_node(node)
        assert reading.result() == ITEMS[:1]
