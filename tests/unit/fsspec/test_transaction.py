"""`fs.transaction`: all files become visible at once, or none."""

from __future__ import annotations

import asyncio
import gc
import signal
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import fsspec
import pytest
from fsspec.asyn import sync

import nokv
from nokv import errors
from nokv.fsspec import NokvFileSystem
from nokv.fsspec.writer import Held, Writer
from nokv.types.commands import Atomic, LeaseUploads, Op
from nokv.types.limits import ATOMIC_MAX

pytestmark = pytest.mark.more


def test_all_writes_are_one_command(fs: NokvFileSystem, sent: list[Op], tmp_path: Path) -> None:
    (tmp_path / "local" / "empty").mkdir(parents=True)
    (tmp_path / "local" / "f").write_bytes(b"put" * 10_000)
    fs.pipe("/old/f", b"old")
    sent.clear()
    with fs.transaction:
        fs.pipe("/old/f", b"new")
        fs.pipe({f"/d/{number}": bytes(10_000) for number in range(20)})
        fs.put(str(tmp_path / "local"), "/put", recursive=True)
        fs.makedirs("/old", exist_ok=True)
        fs.touch("/touched")
        with fs.open("/text", "w") as file:
            file.write("text")
        with fsspec.open("nokv:///e/x", "wb") as file:
            file.write(bytes(5_000_000))
        assert fs.find("/", withdirs=True) == ["/", "/old", "/old/f"]
        assert fs.cat("/old/f") == b"old"
    assert [type(op) for op in sent if not isinstance(op, LeaseUploads)] == [Atomic]
    assert fs.cat("/old/f") == b"new"
    assert len(fs.find("/d")) == 20
    assert fs.isdir("/put/empty")
    assert fs.cat("/put/f") == b"put" * 10_000
    assert fs.sizes(["/touched", "/text", "/e/x"]) == [0, 4, 5_000_000]
    fs.pipe("/after", b"")
    assert fs.exists("/after")


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")  # fsspec makes all at once
def test_nothing_goes_on_after_ctrl_c(fs: NokvFileSystem, tmp_path: Path) -> None:
    (tmp_path / "new").mkdir()
    for number in range(50):
        (tmp_path / "new" / str(number)).write_bytes(b"new")
    old = {f"/d/{number}": b"old" for number in range(50)}
    fs.pipe(old)
    tasks = set()

    class Interrupting(fsspec.Callback):
        def branched(self, *_, **__) -> fsspec.Callback:
            tasks.add(asyncio.current_task())
            if len(tasks) == 10:
                signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            return fsspec.Callback()

    with pytest.raises(KeyboardInterrupt), fs.transaction:
        fs.put(f"{tmp_path}/new/", "/d", recursive=True, batch_size=2, callback=Interrupting())
    assert all(task.done() for task in tasks)
    assert len(tasks) < 50
    assert fs.cat("/d", recursive=True) == old
    gc.collect()


def test_ctrl_c_during_the_commit_leaves_the_old_file(fs: NokvFileSystem, monkeypatch) -> None:
    missing, release, deleted = Writer._missing, Held.release, asyncio.Event()
    commits = []

    async def interrupted(writer: Writer, directories):
        commits.append(asyncio.current_task())
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        await deleted.wait()
        return await missing(writer, directories)

    async def releasing(held: Held) -> None:
        await release(held)
        deleted.set()

    fs.pipe("/checkpoint", b"old")
    monkeypatch.setattr(Writer, "_missing", interrupted)
    monkeypatch.setattr(Held, "release", releasing)
    with pytest.raises(KeyboardInterrupt), fs.transaction:
        fs.pipe("/checkpoint", b"new" * 100_000)
    fs.owner.run(asyncio.wait(commits))
    assert commits[0].cancelled()
    assert fs.cat("/checkpoint") == b"old"


def test_an_exception_discards_everything(fs: NokvFileSystem) -> None:
    def write() -> None:
        with fs.transaction:
            fs.pipe("/d/a", bytes(10_000))
            fs.open("/d/b", "wb").write(b"half")
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        write()
    assert fs.ls("/") == []
    fs.pipe("/d/a", b"")
    assert fs.find("/") == ["/d/a"]


@pytest.mark.parametrize(
    ("last", "error"),
    [
        (lambda fs: fs.open("/d/b", "wb").write(b"half"), errors.InvalidArgument),  # still open
        (lambda fs: fs.pipe_file("/taken", b"new", mode="create"), errors.AlreadyExists),
        (lambda fs: fs.pipe("/taken/b", b""), errors.NotADirectory),
        (lambda fs: fs.open("/taken", "ab"), errors.NotSupported),
        (lambda fs: fs.rm("/taken"), errors.NotSupported),
        (lambda fs: fs.rm("/", recursive=True), errors.NotSupported),
        (lambda fs: fs.rm_file("/taken"), errors.NotSupported),
        (lambda fs: fs.rmdir("/d"), errors.NotSupported),
        (lambda fs: fs.mv("/d/a", "/taken"), errors.NotSupported),
        (lambda fs: fs.rename("/taken", "/moved"), errors.NotSupported),
        (lambda fs: fs.cp("/taken", "/copy"), errors.NotSupported),
        (lambda fs: fs.cp_file("/taken", "/copy"), errors.NotSupported),
    ],
)
def test_one_bad_write_discards_everything(
    fs: NokvFileSystem, last: Callable[[NokvFileSystem], object], error: type[Exception]
) -> None:
    def write() -> None:
        with fs.transaction:
            fs.pipe({"/d/a": bytes(10_000), "/taken": b"new"})
            kept.append(last(fs))

    kept: list[object] = []
    fs.pipe("/taken", b"old")
    with pytest.raises(error):
        write()
    assert fs.find("/") == ["/taken"]
    assert fs.cat("/taken") == b"old"


@pytest.mark.long
def test_what_does_not_fit_one_log_entry_fails_before_anything_is_visible(
    fs: NokvFileSystem,
) -> None:
    with pytest.raises(errors.TooLarge, match="one log entry"), fs.transaction:
        fs.pipe({f"/d/{number}": b"" for number in range(ATOMIC_MAX)})
    assert fs.ls("/") == []
    with pytest.raises(errors.TooLarge, match="one log entry"), fs.transaction:
        fs.pipe({f"/d/{number}": bytes(4096) for number in range(1100)})
    assert fs.ls("/") == []
    with fs.transaction:
        fs.pipe({f"/d/{number}": bytes(4096) for number in range(900)})
    assert len(fs.ls("/d")) == 900


def test_a_second_transaction_is_refused(fs: NokvFileSystem) -> None:
    with fs.transaction:
        fs.pipe("/first", b"")
        with pytest.raises(errors.InvalidArgument, match="already"), fs.transaction:
            pass
    assert fs.find("/") == ["/first"]


def test_without_a_block(fs: NokvFileSystem) -> None:
    fs.start_transaction()
    fs.pipe("/d/a", b"1")
    assert not fs.exists("/d")
    fs.end_transaction()
    assert fs.cat("/d/a") == b"1"


def test_directories_that_appear_meanwhile(fs: NokvFileSystem, served: str) -> None:
    with nokv.connect_sync(served) as other, fs.transaction:
        fs.pipe("/a/b/c", b"1")
        other.mkdir("/a/b", parents=True)
    assert fs.cat("/a/b/c") == b"1"


def test_a_write_that_outlasts_its_transaction_is_refused(fs: NokvFileSystem) -> None:
    with fs.transaction:
        writer = fs.writer
        fs.pipe("/d/a", b"1")
    with pytest.raises(errors.InvalidArgument, match="ended before"):
        sync(fs.loop, writer.write_bytes, "/d/b", bytes(10_000))
    assert fs.find("/") == ["/d/a"]


def test_a_move_publishes_what_another_instance_wrote(fs: NokvFileSystem) -> None:
    """As zarr does, which makes an asynchronous instance and reads what it wrote."""
    other = fsspec.filesystem("nokv", asynchronous=True)
    with fs.transaction:
        sync(other.loop, other._pipe_file, "/array.new/c/0", b"1")
        assert sync(other.loop, other._cat_file, "/array.new/c/0") == b"1"
    other.owner.close()
    fs.mv("/array.new", "/array", recursive=True)
    assert fs.find("/") == ["/array/c/0"]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("is_closed", [False, True])
def test_a_connection_ends_with_its_filesystem_and_files(fs, is_closed: bool) -> None:
    own = fsspec.filesystem("nokv", skip_instance_cache=True)
    with own.transaction:
        own.pipe("/a", b"1")
    thread, file = own.owner._thread, own.open("/b", "wb")
    if is_closed:
        file.close()
        own.close()
        assert own.cat("/a") == b"1"
    del own
    gc.collect()
    if not is_closed:
        file.write(b"2")
        file.close()
        assert fs.cat("/b") == b"2"
    del file
    gc.collect()
    thread.join(60)
    assert not thread.is_alive()


def test_a_transaction_leaves_the_writes_of_other_threads_alone(fs: NokvFileSystem) -> None:
    """As Lightning saves a checkpoint in a thread, while its logger writes."""
    with ThreadPoolExecutor(1) as pool:
        saver = pool.submit(fsspec.filesystem, "nokv").result()
        pool.submit(saver.start_transaction).result()
        pool.submit(saver.pipe, "/checkpoint", b"weights").result()
        fs.pipe("/log", b"1")
        with fsspec.open("nokv:///log", "ab") as log:
            log.write(b"2")
        assert fs.cat("/*") == {"/log": b"12"}
        with fs.open("/still-open", "wb"):
            pool.submit(saver.end_transaction).result()
    assert fs.find("/") == ["/checkpoint", "/log", "/still-open"]
    assert saver.owner is fs.owner


def test_threads_take_part_through_the_object(fs: NokvFileSystem) -> None:
    with ThreadPoolExecutor(1) as pool, fs.transaction:
        pool.submit(fs.pipe, "/part", b"1").result()
        assert not fs.exists("/part")
    assert fs.cat("/part") == b"1"


def test_a_transaction_whose_connection_was_closed_fails(fs: NokvFileSystem) -> None:
    own = fsspec.filesystem("nokv", skip_instance_cache=True)
    own.start_transaction()
    own.pipe("/a", b"1")
    own.close()
    with pytest.raises(errors.InvalidArgument):
        own.end_transaction()
    own.pipe("/b", b"")
    assert fs.find("/") == ["/b"]
