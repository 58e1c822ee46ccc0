"""Standard input and output, and signals while a command waits for them."""

from __future__ import annotations

import asyncio
import os
import select
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.unit.cli.conftest import Done

from nokv import connect_sync
from nokv.cli.streams import _read_pipe, write_out
from nokv.errors import InvalidArgument


def test_get_writes_into_streams(nokv, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A FIFO, or another name of an open file, is written to and never replaced."""
    monkeypatch.chdir(tmp_path)
    Path("f").write_text("hello")
    nokv("put", "f", "/stream")
    os.mkfifo("fifo")
    with open(os.open("fifo", os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        assert nokv("get", "/stream", "fifo").code == 0
        assert reader.read(100) == b"hello"
    assert Path("fifo").is_fifo()
    with Path("opened").open("wb") as opened:
        Path("link").symlink_to(f"/proc/self/fd/{opened.fileno()}")
        assert nokv("get", "/stream", "link").code == 0
    assert Path("link").is_symlink()
    assert Path("opened").read_text() == "hello"


def test_a_pipe_without_bytes_does_not_hold_the_loop() -> None:
    """A writer that is slow, and one that stays: the loop goes on, and can be cancelled."""

    async def run(read_fd: int, write_fd: int) -> None:
        pipe = _read_pipe(read_fd)
        for data in (b"one", b"two", b"three"):
            os.write(write_fd, data)
            assert await anext(pipe) == data
            await asyncio.sleep(0)
        waiting = asyncio.ensure_future(anext(pipe))
        for _ in range(5):
            await asyncio.sleep(0)
        assert not waiting.done()
        os.write(write_fd, b"four")
        assert await waiting == b"four"
        waiting = asyncio.ensure_future(anext(pipe))
        await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.wait([waiting])
        assert waiting.cancelled()

    read_fd, write_fd = os.pipe()
    try:
        asyncio.run(run(read_fd, write_fd))
    finally:
        os.close(read_fd)
        os.close(write_fd)


@pytest.mark.long(keep=1)
@pytest.mark.usefixtures("nokv")
@pytest.mark.parametrize(
    ("line", "number", "early"),
    [
        ("ls -l /wide", signal.SIGTERM, False),
        ("ls -l /wide", signal.SIGTERM, True),
        ("ls -l /wide", signal.SIGINT, True),
        ("cat /long", signal.SIGINT, False),
    ],
)
def test_signals_end_a_command_whose_reader_pauses(line: str, number: int, early: bool) -> None:
    with connect_sync() as fs:
        if not fs.exists("/wide"):
            fs.mkdir("/wide")
            fs.bulk_create("/wide", [f"{name:0200}" for name in range(1000)])
            fs.write_bytes("/long", bytes(1 << 20))
    reading, writing = os.pipe()
    command = [sys.executable, "-m", "nokv", *line.split()]
    with subprocess.Popen(command, stdout=writing, stderr=subprocess.PIPE) as process:
        try:
            assert select.select((reading,), (), (), 60)[0]
            while not early and select.select((), (writing,), (), 0)[1]:
                assert process.poll() is None
            process.send_signal(number)
            assert process.wait(60) == (130 if number == signal.SIGINT else -number)
        finally:
            os.close(reading)
            os.close(writing)
        assert process.communicate()[1] == b""


def test_a_full_disk_is_named(nokv: Callable[..., Done], tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(bytes(10_000))
    assert nokv("put", tmp_path / "f", "/full").code == 0
    with Path("/dev/full").open("wb") as full:
        done = subprocess.run(
            [sys.executable, "-m", "nokv", "cat", "/full"],
            stdout=full,
            stderr=subprocess.PIPE,
            check=False,
        )
    assert (done.returncode, done.stderr) == (
        1,
        b"nokv: standard output: no space left on device\n",
    )


@pytest.mark.more(keep=1)
@pytest.mark.long(keep=2)
@pytest.mark.parametrize(
    "line", ["cat /cut", pytest.param("get /cut -", marks=pytest.mark.long), "config example"]
)
@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_output_that_is_cut_short_is_an_error(
    nokv: Callable[..., Done], tmp_path: Path, line: str, unbuffered: str
) -> None:
    (tmp_path / "f").write_bytes(bytes(100_000))
    assert nokv("put", tmp_path / "f", "/cut").code == 0
    # Without -B, the limit would also cut the bytecode files that other tests load.
    limited = f"ulimit -f 1; exec {sys.executable} -B -m nokv {line} > {tmp_path}/out"
    environment = {**os.environ, "PYTHONUNBUFFERED": unbuffered}
    done = subprocess.run(["sh", "-c", limited], env=environment, capture_output=True, check=False)
    assert done.returncode == 1, done.stderr


@pytest.mark.usefixtures("nokv")
def test_a_pause_in_a_non_blocking_pipe_is_not_its_end() -> None:
    reading, writing = os.pipe()
    os.write(writing, b"the first part")
    os.set_blocking(reading, False)
    with connect_sync() as fs, open(reading, "rb") as source, open(writing, "wb"):
        with pytest.raises(InvalidArgument):
            fs.write_bytes("/paused", source)
        assert not fs.exists("/paused")


@pytest.mark.parametrize("blocking", [True, False])
def test_a_reader_that_pauses_does_not_hold_the_loop(monkeypatch, blocking: bool) -> None:
    """The same loop reads the pipe here, so a blocked write would never end."""
    data, (reading, writing) = os.urandom(1 << 20), os.pipe()
    os.set_blocking(writing, blocking)

    async def run() -> bytes:
        sending, found = asyncio.create_task(write_out(data)), b""
        while len(found) < len(data):
            found += await anext(_read_pipe(reading))
        await sending
        return found

    with open(writing, "w", encoding="utf-8") as out:
        monkeypatch.setattr(sys, "stdout", out)
        assert asyncio.run(run()) == data
    os.close(reading)
