"""The standard streams of a confined command.

It gets a pseudo-terminal instead of the user's terminal, into which it could type. It gets a pipe
instead of a file, which it could open again through /proc with other rights.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import select
import signal
import stat
import sys
import termios
import threading
import tty
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

CHUNK_BYTES: Final = 64 * 1024
FOREGROUND_S: Final = 0.2
"""How often a background job checks for `fg`, which sends no signal to a running job."""


class Streams:
    """Relays between the streams of this process and those of the command."""

    def __init__(self) -> None:
        self.inner: Final[list[int]] = []
        """The command's three streams, and then its terminal if it has one."""
        self.outer: Final[dict[int, int]] = {}
        """The other ends of these, each with the stream of this process that it belongs to."""
        self._master = slave = -1
        self._modes: list[Any] | None = None
        while (spare := os.open(os.devnull, os.O_RDWR)) < 3:
            pass  # it has replaced a closed stream
        os.close(spare)
        if terminals := [fd for fd in (1, 2, 0) if os.isatty(fd)]:
            self._master, slave = os.openpty()
            self.outer[self._master] = terminals[0]
            self._resize()
            modes = termios.tcgetattr(terminals[0])
            if modes[tty.LFLAG] & termios.ICANON:  # or they are those of another running program
                termios.tcsetattr(slave, termios.TCSANOW, modes)
        for fd in range(3):
            self.inner.append(os.dup(slave) if fd in terminals else self._pipe(fd))
        self.inner.extend([slave] if terminals else [])

    def _pipe(self, fd: int) -> int:
        if stat.S_IFMT(os.fstat(fd).st_mode) in {stat.S_IFIFO, stat.S_IFSOCK}:
            return os.dup(fd)
        if fd == 2 and os.path.sameopenfile(1, 2):  # one pipe keeps the order
            return os.dup(self.inner[1])
        read, write = os.pipe()
        self.outer[read if fd else write] = fd
        return write if fd else read

    @property
    def newline(self) -> str:
        """The end of a line that this process prints to standard error now."""
        return "\r\n" if self._modes and os.isatty(2) else "\n"

    @asynccontextmanager
    async def relaying(self) -> AsyncIterator[None]:
        """Relay during the block, then wait for the rest of the output and restore the terminal."""
        loop, outputs = asyncio.get_running_loop(), []
        for end, fd in self.outer.items():
            if end == self._master:
                outputs.append(_thread(_copy_and_drain, end, fd))
                loop.add_signal_handler(signal.SIGWINCH, self._resize)
            elif fd:
                outputs.append(_thread(_copy_and_close, end, fd, end))
            else:
                _thread(_copy_and_close, fd, end, end)
        typing = asyncio.create_task(self._pass_keys())
        try:
            yield
            for thread in outputs:
                await asyncio.to_thread(thread.join)
        finally:
            typing.cancel()
            await asyncio.wait([typing])
            loop.remove_signal_handler(signal.SIGWINCH)
            if self._modes and _is_foreground():
                with suppress(termios.error):  # the terminal has hung up
                    # Unread input may be the terminal's answer to the command.
                    termios.tcsetattr(0, termios.TCSAFLUSH, self._modes)

    async def _pass_keys(self) -> None:
        if not os.isatty(0):
            return
        while not _is_foreground():  # noqa: ASYNC110
            await asyncio.sleep(FOREGROUND_S)
        self._resize()
        modes = termios.tcgetattr(0)
        if modes[tty.LFLAG] & termios.ISIG:  # or another program has made it raw, and restores it
            self._modes = modes
            tty.setraw(0, termios.TCSANOW)
            if not (os.isatty(1) and os.isatty(2)):  # the rest of a pipeline prints there too
                raw = termios.tcgetattr(0)
                raw[tty.OFLAG] = modes[tty.OFLAG]
                termios.tcsetattr(0, termios.TCSANOW, raw)
        _thread(_copy, 0, self._master)

    def _resize(self) -> None:
        with suppress(OSError):
            size = fcntl.ioctl(self.outer[self._master], termios.TIOCGWINSZ, bytes(8))
            fcntl.ioctl(self._master, termios.TIOCSWINSZ, size)


def _is_foreground() -> bool:
    with suppress(OSError):  # only the controlling terminal has job control
        return os.tcgetpgrp(0) == os.getpgrp()
    return True


def _thread(work: Callable[..., object], *fds: int) -> threading.Thread:
    """Start a relay. The event loop would make the streams non-blocking for other programs too."""
    thread = threading.Thread(target=work, args=fds, daemon=True)
    thread.start()
    return thread


def _copy(source: int, target: int) -> OSError | None:
    """Copy until the end, or return the error. A terminal ends with EIO."""
    data = b""
    try:
        while True:
            select.select([] if data else [source], [target] if data else [], [])
            with suppress(BlockingIOError):
                if data:
                    data = data[os.write(target, data) :]
                elif not (data := os.read(source, CHUNK_BYTES)):
                    return None
    except OSError as error:
        return error


def _copy_and_close(source: int, target: int, own: int) -> None:
    error = _copy(source, target)
    os.close(own)
    if error and own == source:
        with suppress(OSError):
            sys.stderr.write(f"nokv: cannot write the command's output: {error.strerror}\n")


def _copy_and_drain(master: int, terminal: int) -> None:
    """Copy the output. After a hangup, discard it so that the command does not block."""
    _copy(master, terminal)
    with open(os.devnull, "wb") as nowhere:
        _copy(master, nowhere.fileno())
