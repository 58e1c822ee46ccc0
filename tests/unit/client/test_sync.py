"""The synchronous client: the same names, from any thread, over a fork, as files."""

from __future__ import annotations

import asyncio
import gc
import inspect
import io
import itertools
import os
import pickle
import random
import signal
import subprocess
import sys
import tempfile
import threading
import traceback
import tracemalloc
import zipfile
from collections.abc import Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

import pytest
from tests.unit.client.loopback import ROOT, Cluster, cluster
from tests.unit.objects.faults import flip_bit

import nokv
from nokv.agent import Verbs
from nokv.client import AsyncClient, ClientConfig, PinnedView, SnapshotView
from nokv.client.buckets.sources import Sources
from nokv.client.files.file_objects import AsyncReader
from nokv.client.readonly import CHANGES
from nokv.client.reads import ReadHandle
from nokv.client.shard_placement import ShardSet
from nokv.client.sync import (
    Client,
    SyncCheckpoints,
    SyncDrafts,
    SyncPinnedView,
    SyncReadHandle,
    SyncRuns,
    SyncSchedules,
    SyncShardSet,
    SyncSnapshots,
    SyncSnapshotView,
    SyncSources,
    SyncTokens,
    SyncTrashCan,
    SyncWorkspaces,
    connect_sync,
)
from nokv.client.tokens import Tokens
from nokv.client.training.checkpoints import Checkpoints
from nokv.client.training.drafts import Drafts
from nokv.client.trash import TrashCan
from nokv.client.versions.clones_workspaces import Workspaces
from nokv.client.versions.private_copies import Runs
from nokv.client.versions.schedules import Schedules
from nokv.client.versions.snapshots import Snapshots
from nokv.errors import (
    AlreadyExists,
    InvalidArgument,
    LockHeld,
    NotFound,
    ObjectCorrupt,
    ReadOnly,
    Stale,
    Unavailable,
)
from nokv.objects.stores.memory import MemoryStore

T = TypeVar("T")


class Served:
    """A cluster whose event loop runs in a thread, as another process's would."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever)
        self.thread.start()
        self._block = cluster()
        self.cluster: Cluster = self.run(self._block.__aenter__())

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(30)

    def stop(self) -> None:
        self.run(self._block.__aexit__(None, None, None))
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.loop.close()

    def connect(self) -> Client:
        config = ClientConfig(deadline_s=20.0)
        store = self.cluster.store
        return connect_sync(self.cluster.addresses, config=config, caller=ROOT, store=store)


@pytest.fixture
def served() -> Iterator[Served]:
    running = Served()
    yield running
    running.stop()


@pytest.fixture
def fs(served: Served) -> Iterator[Client]:
    with served.connect() as client:
        yield client


def noise(n_bytes: int, seed: int = 1) -> bytes:
    return random.Random(seed).randbytes(n_bytes)


def test_the_same_names() -> None:
    def names(cls: type) -> set[str]:
        return {name for name in dir(cls) if not name.startswith("_")}

    assert names(ReadHandle) == names(SyncReadHandle)
    # What an administration tool builds on belongs to the loop of its owner.
    assert names(AsyncClient) - {"core"} == names(Client)
    assert names(PinnedView) == names(SyncPinnedView)
    assert names(SnapshotView) == names(SyncSnapshotView)
    assert names(Snapshots) == names(SyncSnapshots)
    assert names(Schedules) == names(SyncSchedules)
    assert names(Workspaces) == names(SyncWorkspaces)
    assert names(TrashCan) == names(SyncTrashCan)
    assert names(ShardSet) == names(SyncShardSet)
    assert names(Tokens) == names(SyncTokens)
    assert names(Sources) == names(SyncSources)
    assert names(Runs) == names(SyncRuns)
    assert names(Drafts) == names(SyncDrafts)
    assert names(Checkpoints) == names(SyncCheckpoints)
    changes = names(AsyncClient) - names(ReadHandle)
    changes -= {"core", "close", "session_id", "pinned", "at", "quota", "snapshots", "workspaces"}
    changes -= {
        "trash",
        "shards",
        "runs",
        "diff",
        "history",
        "log",
        "lineage",
        "timeline",
        "losses",
        "tokens",
        "sources",
    }
    changes -= {"status", "backups", "backup_status"}
    assert changes - {"export_tree", "space", "schedules", "drafts", "checkpoints"} == set(CHANGES)
    for name in names(AsyncClient) - {
        "core",
        "open",
        "pinned",
        "volume",
        "within",
        "reading_from",
        "stale",
        "at",
        "snapshots",
        "schedules",
        "workspaces",
        "trash",
        "shards",
        "tokens",
        "sources",
        "runs",
        "drafts",
        "checkpoints",
    }:
        one, other = getattr(AsyncClient, name), getattr(Client, name)
        assert inspect.signature(one).parameters == inspect.signature(other).parameters or (
            name == "close"
        )
        assert one.__doc__


def test_the_package_exports() -> None:
    for name in nokv.__all__:
        assert getattr(nokv, name) is not None
    with pytest.raises(AttributeError):
        nokv.nothing  # noqa: B018


@pytest.mark.parametrize("make", [io.BytesIO, tempfile.TemporaryFile, tempfile.NamedTemporaryFile])
def test_a_buffer_that_was_not_rewound_gets_a_warning(fs: Client, make) -> None:
    with make() as buffer:
        fs.publish("/unwound", {"f": buffer}, "replace")
        buffer.write(b"weights")
        with pytest.warns(UserWarning, match="seek"):
            fs.publish("/unwound", {"f": buffer}, "replace")
        buffer.seek(0)
        fs.publish("/unwound", {"f": buffer}, "replace")
    assert fs.read_bytes("/unwound/f") == b"weights"


def test_errors_of_locks_and_snapshots_name_their_path(fs: Client) -> None:
    fs.write_bytes("/named", b"")
    with pytest.raises(NotADirectoryError, match="/named"):
        fs.snapshots.create("/named", "of-a-file")
    with fs.lock("/named"):
        for timeout_s in (0, 0.01):
            with pytest.raises(LockHeld, match="/named") as caught:
                fs.lock("/named", timeout_s=timeout_s).acquire()
            assert caught.value.filename == "/named"


def test_everyday_work(fs: Client, tmp_path: Path) -> None:
    fs.mkdir("/d/e", parents=True)
    info = fs.put("/d/f", noise(9_000_000))
    assert fs.stat("/d/f").generation == info.generation
    assert fs.read("/d/f", 5, 10) == noise(9_000_000)[5:15]
    assert fs.listdir("/d") == ["e", "f"]
    assert [entry.path for entry in fs.scandir("/d")] == ["/d/e", "/d/f"]
    assert [path for path, _, _ in fs.walk("/")] == ["/", "/d", "/d/e"]
    assert list(fs.glob("/*/f")) == ["/d/f"]
    assert [event.name for event in fs.events()] == [b"d", b"e", b"f"]
    done = fs.publish("/set", {"a": b"1", "b": b"2"})
    assert done.files["a"].size == 1
    assert list(fs.read_many(["/set/b", "/set/a"])) == [("/set/b", b"2"), ("/set/a", b"1")]
    with pytest.raises(AlreadyExists):
        fs.mkdir("/d")
    with pytest.raises(FileNotFoundError):
        fs.stat("/gone")
    fs.get_file("/d/f", tmp_path / "f")
    assert (tmp_path / "f").read_bytes() == noise(9_000_000)
    with fs.pinned() as view:
        fs.unlink("/d/f")
        assert view.exists("/d/f")
        assert not fs.exists("/d/f")
        assert view.version > 0
    assert fs.reading_from(2).within(3.0).exists("/set")
    assert fs.volume.kind == "memory"


def test_iterators_cross_their_batches(fs: Client) -> None:
    names = [f"{number:05}" for number in range(1000)]
    fs.bulk_create("/", names)
    assert [entry.name for entry in fs.scandir("/")] == names
    first = next(iter(fs.scandir("/")))
    assert first.name == names[0]
    with pytest.raises(NotFound):
        list(fs.scandir("/gone"))


def test_get_files_downloads_without_a_loop(fs: Client, tmp_path: Path) -> None:
    fs.put("/f", b"text")
    fs.get_files([("/f", tmp_path / "copy")])
    assert (tmp_path / "copy").read_bytes() == b"text"


def test_an_asynchronous_client_changes_nothing_from_another_loop(fs: Client) -> None:
    fs.mkdir("/before")
    client = fs._owner.client()
    for call in (client.mkdir("/d"), client.write_bytes("/f", bytes(10_000)), client.stat("/")):
        with pytest.raises(InvalidArgument, match="event loop"):
            asyncio.run(call)
    assert fs.listdir("/") == ["before"]


def test_a_closed_watch_is_not_opened_again(fs: Client) -> None:
    with fs.watch("/") as changes:
        fs.mkdir("/d")
    with pytest.raises(InvalidArgument, match="closed"):
        changes.open()
    with fs.watch("/", since=changes.cursor) as again:
        assert next(again).path == "/d"


@pytest.mark.parametrize("take", [next, lambda changes: changes.take()[0]])
def test_an_interrupted_watch_loses_no_change(fs: Client, monkeypatch, take) -> None:
    def interrupted(work) -> None:
        run(work)
        raise KeyboardInterrupt  # just as the result is handed over

    with fs.watch("/") as changes:
        fs.mkdir("/d")
        run, before = fs._owner.run, changes.cursor
        with monkeypatch.context() as patch:
            patch.setattr(fs._owner, "run", interrupted)
            with pytest.raises(KeyboardInterrupt):
                take(changes)
        assert changes.cursor == before
        fs.mkdir("/e")
        assert take(changes).path == "/d"


def test_threads(fs: Client) -> None:
    def work(number: int) -> bytes:
        fs.put(f"/{number}", noise(20_000, number))
        with fs.open(f"/{number}") as file:
            return bytes(file.read())

    with ThreadPoolExecutor(8) as pool:
        assert list(pool.map(work, range(40))) == [noise(20_000, n) for n in range(40)]
    assert len(fs.listdir("/")) == 40


def test_files_behave_like_files(fs: Client) -> None:
    data = b"".join(b"%d\n" % number for number in range(1_000_000))
    with fs.open("/f", "wb") as file:
        for at in range(0, len(data), 100_000):
            assert file.write(data[at : at + 100_000]) == min(100_000, len(data) - at)
        assert not fs.exists("/f")
    assert file.info.size == len(data)
    with fs.open("/f", "rb") as file:
        assert isinstance(file, io.BufferedReader)
        assert file.readable()
        assert file.seekable()
        assert not file.writable()
        assert file.read(10) == data[:10]
        assert file.seek(-7, io.SEEK_END) == len(data) - 7
        assert file.read() == data[-7:]
        assert file.seek(0) == 0
        buffer = bytearray(5000)
        assert file.readinto(buffer) == 5000
        assert bytes(buffer) == data[:5000]
        assert file.readline() == data[5000 : data.index(b"\n", 5000) + 1]
        assert file.raw.attr.size == len(data)
        assert file.name == "/f"
    with pytest.raises(ValueError, match="closed"):
        file.read()
    with fs.open("/f", "rb", buffering=0) as raw:
        assert raw.read(3) == data[:3]
        assert raw.readall() == data[3:]
    with fs.open("/f", "r") as text:
        assert text.readline() == "0\n"
        assert len(text.readlines()) == 999_999
    with fs.open("/t", "w") as text:
        text.write("grüße\n")
    with fs.open("/t", "a") as text:
        print("more", file=text)
    assert fs.read_text("/t") == "grüße\nmore\n"
    with pytest.raises(InvalidArgument):
        fs.open("/f", "r", buffering=0)


def _fail_midway(fs: Client, mode: str) -> None:
    with fs.open("/f", mode) as file:
        file.write("x" if mode == "w" else noise(6_000_000))
        raise RuntimeError("midway")


def _lose_a_writer(fs: Client, mode: str) -> None:
    file = fs.open("/f", mode)
    file.write("x" if mode == "w" else noise(6_000_000))
    del file
    gc.collect()


@pytest.mark.allow_logs("never closed")
def test_a_writer_that_fails_or_is_lost_publishes_nothing(fs: Client, served: Served) -> None:
    for mode in ("wb", "w"):
        with pytest.raises(RuntimeError, match="midway"):
            _fail_midway(fs, mode)
        with pytest.warns(ResourceWarning, match="/f was never closed"):
            _lose_a_writer(fs, mode)
    file = fs.open("/f", "wb")
    file.write(b"x")
    file.abort()
    file.close()
    assert not fs.exists("/f")
    fs.put("/after", noise(10_000))
    memory = served.cluster.store.inner
    assert isinstance(memory, MemoryStore)
    with fs.open("/f", "xb") as file:
        file.write(b"1")
    with pytest.raises(AlreadyExists), fs.open("/f", "xb") as file:
        file.write(b"2")
    assert fs.read("/f") == b"1"


def test_zipfile_and_safetensors(fs: Client, tmp_path: Path) -> None:
    safetensors = pytest.importorskip("safetensors.numpy")
    numpy = pytest.importorskip("numpy")
    with fs.open("/a.zip", "wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("one", noise(100_000))
        archive.writestr("two", b"2")
    with fs.open("/a.zip") as file, zipfile.ZipFile(file) as archive:
        assert archive.namelist() == ["one", "two"]
        assert archive.read("one") == noise(100_000)
    tensors = {"w": numpy.arange(1000.0), "b": numpy.ones((3, 4))}
    fs.put("/t.safetensors", safetensors.save(tensors))
    with fs.open("/t.safetensors") as file:
        loaded = safetensors.load(file.read())
    assert (loaded["w"] == tensors["w"]).all()
    fs.get_file("/t.safetensors", tmp_path / "t")
    assert (safetensors.load_file(tmp_path / "t")["b"] == tensors["b"]).all()


def test_a_flipped_bit_is_an_error_here_too(fs: Client, served: Served) -> None:
    fs.put("/f", noise(600_000))
    memory = served.cluster.store.inner
    assert isinstance(memory, MemoryStore)
    (name,) = [name for name in memory.names if name.startswith("blocks/")]
    served.run(flip_bit(memory, name, 300_000))
    with fs.open("/f", buffering=0) as raw:
        assert raw.read(1) == noise(600_000)[:1]  # its own 256 KiB are whole
    with pytest.raises(ObjectCorrupt, match=name):
        fs.read("/f")
    with fs.open("/f") as file, pytest.raises(ObjectCorrupt, match=name):
        file.read()


def test_after_close(served: Served) -> None:
    client = served.connect()
    client.mkdir("/a")
    client.close()
    client.close()
    with pytest.raises(Unavailable, match="closed"):
        client.stat("/a")


def test_a_final_slash_means_a_directory(fs: Client, tmp_path) -> None:
    fs.publish("/d", {"f": b"old", "sub/g": b""})
    (tmp_path / "local").touch()
    fs.symlink("/d", "/link")
    fs.create("/gone")
    gone = fs.trash.put("/gone")
    refused = [
        (IsADirectoryError, lambda: fs.get_file("/d/f", f"{tmp_path}/local/")),
        (IsADirectoryError, lambda: fs.trash.restore(gone, "/d/new/")),
        (NotADirectoryError, lambda: fs.trash.put("/link/")),
        (IsADirectoryError, lambda: fs.write_bytes("/d/f/", b"new")),
        (NotADirectoryError, lambda: fs.append("/d/f/", b"new")),
        (IsADirectoryError, lambda: fs.open("/d/new/", "wb")),
        (IsADirectoryError, lambda: fs.put_file(tmp_path / "local", "/d/new/")),
        (IsADirectoryError, lambda: fs.put_files([(tmp_path / "local", "/d/new/")])),
        (IsADirectoryError, lambda: fs.copy("/d/f", "/d/new/")),
        (IsADirectoryError, lambda: fs.create("/d/new/")),
        (IsADirectoryError, lambda: fs.link("/d/f", "/d/new/")),
        (IsADirectoryError, lambda: fs.unlink("/d/sub/")),
        (NotADirectoryError, lambda: fs.unlink("/d/f/")),
        (NotADirectoryError, lambda: fs.trash.put("/d/f/")),
        (NotADirectoryError, lambda: fs.rename("/d/f", "/d/new/")),
        (NotADirectoryError, lambda: fs.rename("/d/f/", "/d/new")),
        (InvalidArgument, lambda: fs.remove_tree("/d/sub/.")),
    ]
    for error, call in refused:
        with pytest.raises(error):
            call()
    assert (fs.listdir("/d"), fs.read_bytes("/d/f")) == (["f", "sub"], b"old")
    fs.rename("/d/sub/", "/d/other/")
    fs.remove_tree("/d/other/")


def test_an_iterator_of_the_client_is_an_argument_of_another_call(fs: Client) -> None:
    fs.publish("/d", {"a": b"1", "b": b"2"})
    expected = [("/d/a", b"1"), ("/d/b", b"2")]
    assert list(fs.read_many(fs.glob("/d/*"))) == expected
    assert list(fs.read_many(paths=(one.path for one in fs.scandir("/d")))) == expected
    assert next(fs.read_many(itertools.cycle(fs.glob("/d/*")))) == expected[0]
    fs.bulk_create("/d", names=(f"{one.name}2" for one in fs.scandir("/d")))
    assert fs.listdir("/d") == ["a", "a2", "b", "b2"]
    assert fs.trash.empty(fs.trash.put(path) for path in fs.glob("/d/*2")) == 2


def test_a_call_from_the_clients_own_loop_is_refused(fs: Client) -> None:
    def progress(_: int) -> None:
        fs.stat("/")

    with pytest.raises(InvalidArgument, match="own event loop"):
        fs.put("/f", noise(100), progress=progress)


def test_a_client_that_cannot_connect_leaves_no_thread() -> None:
    before = set(threading.enumerate())
    with pytest.raises(Unavailable):
        connect_sync("127.0.0.1:1", config=ClientConfig(deadline_s=0.2))
    assert not set(threading.enumerate()) - before  # one of another test may end meanwhile


def in_child(work: object) -> None:
    """Run `work` in a fork; fail with its traceback."""
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            work()  # type: ignore[operator]
        except BaseException:  # noqa: BLE001  told to the parent
            os.write(writing, traceback.format_exc().encode()[-4000:])
        finally:
            os._exit(0)
    os.close(writing)
    with os.fdopen(reading, "rb") as pipe:
        said = pipe.read()
    os.waitpid(child, 0)
    assert not said, said.decode()


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")
def test_a_fork_connects_afresh(served: Served) -> None:
    client = served.connect()
    client.put("/f", noise(10_000))
    parent_session = client.session_id()
    file = client.open("/f", buffering=0)
    writer = client.open("/w", "wb")
    writer.write(b"parent")
    view = client.reading_from(2)

    def child() -> None:
        with pytest.raises(Stale, match="fork"):
            file.read(1)
        with pytest.raises(Stale, match="fork"):
            writer.write(b"child")
        assert view.read("/f") == noise(10_000)
        client.put("/child", noise(9_000, 2))
        assert client.session_id() != parent_session
        with client.open("/f") as mine:
            assert mine.read() == noise(10_000)
        del writer.__dict__["_file"]
        client.close()

    in_child(child)
    assert client.session_id() == parent_session
    assert file.read(10) == noise(10_000)[:10]
    writer.close()
    file.close()
    assert client.read("/w") == b"parent"
    assert client.listdir("/") == ["child", "f", "w"]
    client.close()


def test_snapshots_and_clones(fs: Client) -> None:
    fs.mkdir("/d")
    fs.write_bytes("/d/f", b"old")
    fs.snapshots.create("/d", "s", ttl_s=60)
    fs.write_bytes("/d/f", b"new")
    old = fs.at("s")
    assert old.name == "s"
    assert old.info().path == b"/d"
    assert old.read("/d/f") == b"old"
    assert [entry.name for entry in old.within(5).scandir("/d")] == ["f"]
    with old.open("/d/f") as file:
        assert file.read() == b"old"
    with pytest.raises(ReadOnly):
        old.open("/d/f", "wb")
    for name in CHANGES:
        with pytest.raises(ReadOnly, match=name):
            getattr(old, name)("/d")
    fs.clone("/d", "/c", at="s")
    assert fs.read("/c/f") == b"old"
    undo = fs.rollback("/d", "s")
    assert fs.read("/d/f") == b"old"
    assert [row.name for row in fs.snapshots.list()] == [undo, "s"]
    fs.snapshots.renew("s", hold=True)
    assert fs.snapshots.get("s").left_s is None
    fs.snapshots.delete("s")
    fs.workspaces.create("/ws")
    assert [row.path for row in fs.workspaces.list() if row.path] == [b"/c", b"/d", b"/ws"]
    fs.workspaces.delete("/ws")
    with pytest.raises(NotFound):
        fs.stat("/ws")


def test_ctrl_c_ends_a_read_before_its_buffer_is_freed(fs: Client, monkeypatch) -> None:
    ended = threading.Event()

    async def slow(*_: object) -> int:
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        try:
            return await asyncio.Future()
        finally:
            await asyncio.sleep(0.05)  # as long as other blocks take to be copied
            ended.set()

    fs.write_bytes("/interrupted", b"data")
    with fs.open("/interrupted") as file:
        with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt):  # noqa: PT012
            patched.setattr(AsyncReader, "readinto", slow)
            file.read(4)
        assert ended.is_set()
        assert file.read(4) == b"data"


def test_a_large_write_is_not_copied_as_a_whole(fs: Client) -> None:
    data = bytes(64 << 20)
    file = fs.open("/large", "wb")
    tracemalloc.start()
    try:
        assert file.write(data) == len(data) == file.tell()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        file.abort()
    assert peak < 1.5 * len(data)  # the store of this process has one copy


def test_a_log_that_is_open_at_exit_is_reported(served: Served) -> None:
    program = f"""if True:
        import logging, nokv
        fs = nokv.connect_sync({served.cluster.addresses!r})
        logging.basicConfig(stream=fs.open("/open.log", "w"))"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert done.stderr.count(b"/open.log") == 1


def test_verbs_refuse_a_snapshot_for_a_client(fs: Client) -> None:
    with pytest.raises(InvalidArgument):
        Verbs(fs.at("any"))


def test_a_pickled_copy_ends_when_it_is_dropped(fs: Client) -> None:
    fs.put("/f", b"text")
    fs.snapshots.create("/", "one")
    copy = pickle.loads(pickle.dumps(fs.at("one")))
    assert copy.read("/f") == b"text"
    thread = copy._owner._thread
    del copy
    gc.collect()
    thread.join(60)
    assert not thread.is_alive()
