"""A call that has used a wrong path is refused, however long its requests take."""

from __future__ import annotations

import asyncio
import os
import time

import pytest
from tests.unit.fuse.calls import ROOT, run

from nokv.errors import Stale
from nokv_fuse.handover import rows
from nokv_fuse.handover.ledger import Ledger, new_file
from nokv_fuse.handover.recording import Recorder
from nokv_fuse.handover.restoring import Restorer
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.metadata.moves import TICKS
from nokv_fuse.modes import Mount


async def look_up_after_a_move(other, fs):
    """Begin a call with the outdated path `tmp/x`, and return both nodes."""
    await other.mkdir("/tmp")
    await other.write_bytes("/tmp/x", b"")
    directory = (await fs.lookup(ROOT, 1, b"tmp")).node
    await other.rename("/tmp", "/final")
    return directory, (await fs.lookup(ROOT, directory, b"x")).node


@pytest.fixture
def pass_time(monkeypatch):
    """Return a function that sets the clocks forward in steps, and runs the timers after each."""
    real_ns, skipped_ns = time.monotonic_ns, 0
    monkeypatch.setattr(time, "monotonic_ns", lambda: real_ns() + skipped_ns)
    monkeypatch.setattr(time, "monotonic", lambda: time.monotonic_ns() / 1e9)

    async def skip(seconds, steps):
        nonlocal skipped_ns
        for _ in range(steps):
            skipped_ns += int(seconds / steps * 1e9)
            await asyncio.sleep(1e-9)

    return skip


@pytest.mark.parametrize(
    ("steps", "running"), [(1, set()), (2 * TICKS, {7})], ids=["paused mount", "stalled request"]
)
def test_a_move_outlasts_a_stall(pass_time, steps, running):
    async def test(_, other, fs):
        fs.moves.unanswered = lambda: running
        directory, _ = await look_up_after_a_move(other, fs)
        await pass_time(5, steps)
        with pytest.raises(Stale):
            await fs.unlink(ROOT, directory, b"x")
        assert await other.listdir("/final") == ["x"]

    run(test)


def test_a_move_expires_on_a_busy_mount(pass_time):
    async def test(_, other, fs):
        fs.moves.unanswered = lambda: {time.monotonic_ns()}
        directory, _ = await look_up_after_a_move(other, fs)
        await pass_time(5, 2 * TICKS)
        await fs.unlink(ROOT, directory, b"x")
        assert await other.listdir("/final") == []

    run(test)


@pytest.mark.parametrize(
    "rest_of_call",
    [
        lambda fs, directory, _: fs.mkdir(ROOT, directory, b"new", 0o755, 0),
        lambda fs, _, file: fs.getattr(ROOT, file, None),
    ],
    ids=["mkdir", "stat"],
)
def test_a_move_outlasts_the_process(rest_of_call):
    touched, files = set(), (new_file(), new_file())

    async def test(_, other, fs):
        start = rows.Start("{}", "cluster", [], (), None)
        recorder = Recorder(Ledger(files), lambda: start, touched, Mount(fs, fs))
        recorder.checkpoint()
        nodes = await look_up_after_a_move(other, fs)
        recorder.record()
        successor = LiveFilesystem(other)
        restorer = Restorer(Ledger(files).read(), {0: other.core}, is_reload=False)
        restorer.restore(Mount(successor, successor))
        with pytest.raises(Stale):
            await rest_of_call(successor, *nodes)
        await successor.close()

    run(test, touch=touched.add)
    for fd in files:
        os.close(fd)
