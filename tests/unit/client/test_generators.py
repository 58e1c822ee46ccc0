"""Blocks of the synchronous client in generators, which only the garbage collector ends."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest
from tests.unit.client.loopback import served

from nokv import connect_sync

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
