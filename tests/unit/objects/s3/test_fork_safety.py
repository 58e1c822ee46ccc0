"""obstore works in a process whose parent used it, which its own threads do not allow."""

from __future__ import annotations

import asyncio
import multiprocessing
from importlib import import_module

import pytest

from nokv.objects.s3.fork_safety import import_obstore

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")


def store_and_read() -> None:
    """Use the Rust runtime, which would wait for ever for threads of another process."""
    obstore = import_obstore()
    store = import_module("obstore.store").MemoryStore()

    async def run() -> None:
        await obstore.put_async(store, "a", b"bytes")
        found = await obstore.get_async(store, "a")
        assert bytes(await found.bytes_async()) == b"bytes"

    asyncio.run(asyncio.wait_for(run(), 30))


def in_forks(depth: int) -> None:
    store_and_read()
    if depth:
        child = multiprocessing.get_context("fork").Process(target=in_forks, args=(depth - 1,))
        child.start()
        child.join()
        assert child.exitcode == 0
    store_and_read()


def test_children_and_grandchildren_can_use_obstore() -> None:
    in_forks(2)
