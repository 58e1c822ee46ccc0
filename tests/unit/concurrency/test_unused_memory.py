"""A server frees reference cycles after some time, however few objects it creates."""

import asyncio
import gc
import platform
import subprocess
import sys
import weakref
from types import SimpleNamespace

import pytest

from nokv.concurrency.unused_memory import free_regularly


class Cycle:
    def __init__(self):
        self.own = self


@pytest.mark.parametrize(("blocks_max", "is_freed"), [(sys.maxsize, True), (-1, False)])
def test_each_round_frees_old_cycles_unless_the_heap_is_large(monkeypatch, blocks_max, is_freed):
    due = []
    loop = SimpleNamespace(call_later=lambda _, call: due.append(call))
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "get_running_loop", lambda: loop)
        free_regularly(blocks_max)
    gc.disable()
    try:
        cycle = Cycle()
        due.pop()()  # it survives into the oldest generation
        cycle = weakref.ref(cycle)
        due.pop()()
        assert (cycle() is None) == is_freed
    finally:
        gc.enable()


THREAD = """
import ctypes, threading
from nokv.concurrency.unused_memory import share_heap
share_heap()
thread = threading.Thread(target=bytearray, args=(10_000,))
thread.start()
thread.join()
ctypes.CDLL(None).malloc_stats()
"""
CONSOLE = """
import asyncio, ctypes
from nokv.cli import console, main
console._serve = lambda _: asyncio.to_thread(bytearray, 10_000)
assert main.main(["console", "--cluster", "127.0.0.1:1"]) == 0
ctypes.CDLL(None).malloc_stats()
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has such heaps")
@pytest.mark.parametrize("program", [THREAD, CONSOLE], ids=["thread", "console"])
def test_threads_share_one_heap(program):
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert done.stderr.count(b"Arena ") == 1
