"""The synchronous client at the end of a program, and in generators that the collector ends."""

from __future__ import annotations

import gc
import itertools
import pickle
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest
from tests.unit.client.loopback import served

from nokv import connect_sync
from nokv.client import sync_files
from nokv.errors import CursorTooOld

pytestmark = pytest.mark.more

SUSPENDED = """
import sys
import nokv

fs = nokv.connect_sync(sys.argv[1])
fs.write_bytes("/f", b"old")

def inside(block):
    with block:
        yield

blocks = fs.pinned(), fs.lock("/f"), fs.watch("/"), fs.open("/f", "wb"), fs.open("/f", "w"), fs
suspended = [inside(block) for block in blocks]
for one in suspended:
    next(one)
"""


LATE = """
import atexit, sys, threading
import nokv

fs = nokv.connect_sync(sys.argv[1])

def save(path):
    fs.write_bytes(path, bytes(5_000_000))
    fs.publish(f"{path}.d", {"w": bytes(1_000_000), "epoch": b"1"}, "replace")
    assert fs.read_bytes(path) == bytes(5_000_000)

save("/early")  # starts the threads, which Python stops at the end

threading.Thread(target=lambda: (threading.main_thread().join(), save("/thread"))).start()
atexit.register(fs.close)
atexit.register(save, "/atexit")
"""


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with served(tmp_path_factory.mktemp("bucket")) as found:
        yield found


def test_a_program_ends_with_suspended_blocks(address: str) -> None:
    command = [sys.executable, "-c", SUSPENDED, address]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    with connect_sync(address) as fs:
        assert fs.read_bytes("/f") == b"old"


def test_files_are_saved_after_the_main_thread_has_returned(address: str) -> None:
    command = [sys.executable, "-c", LATE, address]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    with connect_sync(address) as fs:
        assert fs.stat("/thread").size == fs.stat("/atexit").size == 5_000_000


def test_an_old_cursor_crosses_processes() -> None:
    error = CursorTooOld("trimmed")
    error.oldest = 214
    assert pickle.loads(pickle.dumps(error)).oldest == 214


def test_a_lock_is_released_in_the_thread_of_its_client(address: str) -> None:
    with connect_sync(address) as fs, connect_sync(address) as other:
        fs.write_bytes("/locked", b"")

        def holding() -> Iterator[None]:
            with fs.lock("/locked"):
                yield

        held, ended = holding(), threading.Event()
        next(held)
        fs._owner.loop.call_soon_threadsafe(lambda: (held.close(), ended.set()))
        assert ended.wait(60)
        with other.lock("/locked", timeout_s=60) as lock:
            assert lock.held


def interrupted(work, step: int) -> bool:
    """Raise KeyboardInterrupt at a call or return within `work`. Return whether it has so many."""
    steps = itertools.count()

    def profile(frame, event, argument) -> None:
        del frame, argument
        if event in {"call", "c_return"} and next(steps) == step:
            raise KeyboardInterrupt

    gc.disable()  # finalizers ignore exceptions
    try:
        sys.setprofile(profile)
        work()
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
        gc.enable()
    return False


@pytest.mark.filterwarnings("ignore::RuntimeWarning")  # a coroutine that was never started
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_signal_at_any_time_leaves_no_lock_behind(address: str) -> None:
    with connect_sync(address) as fs, connect_sync(address) as other:
        fs.write_bytes("/signalled", b"")

        def work() -> None:
            with fs.lock("/signalled"):
                pass

        step = 0
        while interrupted(work, step):
            fs.stat("/")
            gc.collect(0)
            with other.lock("/signalled", timeout_s=20):
                step += 1
        assert step > 20


@pytest.mark.parametrize("mode", ["w", "wb"])
def test_a_closed_writer_is_collected_after_its_module(address: str, mode, monkeypatch) -> None:
    with connect_sync(address) as fs, fs.open("/collected", mode) as file:
        pass
    for name in [one for one in vars(sync_files) if not one.startswith("__")]:
        monkeypatch.setattr(sync_files, name, None)  # as Python does at exit
    file.__del__()
    assert file.closed


def test_a_thread_connects_after_the_main_thread_has_returned(address: str) -> None:
    program = """
import sys, threading
import nokv

def work():
    threading.main_thread().join()
    with nokv.connect_sync(sys.argv[1]) as fs:
        fs.write_bytes("/unjoined", bytes(5_000_000))

threading.Thread(target=work).start()
"""
    command = [sys.executable, "-c", program, address]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    with connect_sync(address) as fs:
        assert fs.stat("/unjoined").size == 5_000_000


def test_a_large_writer_that_is_left_open_ends_with_one_line(address: str) -> None:
    program = """
import sys
import nokv

file = nokv.connect_sync(sys.argv[1]).open("/left", "wb")
file.write(bytes(9 << 20))
"""
    command = [sys.executable, "-c", program, address]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, sync_files.LOST % "/left" + "\n")
