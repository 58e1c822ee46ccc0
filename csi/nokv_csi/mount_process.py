"""One `nokv mount` as a child process of the mounter."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
import sys
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from typing import Final

from nokv.host.mounts import PATH_XATTR
from nokv_csi import bind_mounts
from nokv_csi.errors import Code, Refusal
from nokv_csi.threads import in_thread

READY: Final = " is ready; "
"""In the line that `nokv mount` prints when programs can use it."""
LINES_KEPT: Final = 3
"""How many of its last lines explain why it ended."""
LINGER_S: Final = 0.5
"""How long a mount gets to notice by itself that it was unmounted."""
ANSWER_S: Final = 5.0
"""How long it gets to send its metrics, or to store what is mapped into memory."""

_LOG: Final = logging.getLogger("nokv.csi")


class Child:
    """A process, from before its start until after its end."""

    def __init__(self, volume: str, directory: str) -> None:
        self._volume = volume
        self._directory = directory
        self._reserved = _reserve_port()
        self._port: int = self._reserved.getsockname()[1]
        self._lines: deque[str] = deque(maxlen=LINES_KEPT)
        self._ready = asyncio.Event()
        self._process: asyncio.subprocess.Process | None = None
        self._running: asyncio.Task[None] | None = None
        self._is_signalled = False
        self.device = ""
        """Of its mount, once that is ready."""

    @property
    def pid(self) -> int:
        """The id of the process; 0 before its start."""
        return self._process.pid if self._process else 0

    @property
    def is_running(self) -> bool:
        """Whether the process has started and not ended."""
        return self._process is not None and self._process.returncode is None

    @property
    def last_words(self) -> str:
        """How the process has ended."""
        assert self._process is not None
        return "; ".join([f"nokv mount ended with code {self._process.returncode}", *self._lines])

    async def start(self, arguments: Sequence[str], environment: Mapping[str, str]) -> None:
        """Return when programs can use the mount. After an error or cancellation, call `stop`."""
        reading, writing = os.pipe()
        output = asyncio.StreamReader()
        pipe, _ = await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(output), os.fdopen(reading, "rb")
        )
        try:
            self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "nokv", *arguments, self._directory),
                f"--metrics=127.0.0.1:{self._port}",
                stdin=asyncio.subprocess.DEVNULL,
                stdout=writing,
                stderr=writing,
                env=environment,
                start_new_session=True,
            )
        finally:
            os.close(writing)
        self._running = asyncio.create_task(self._run(output, pipe))
        await self._ready.wait()
        mounted = bind_mounts.mount_at(self._directory)
        if not self.is_running or mounted is None:
            raise Refusal(Code.INTERNAL, self.last_words)
        self.device = mounted.device

    async def _run(self, output: asyncio.StreamReader, pipe: asyncio.BaseTransport) -> None:
        assert self._process is not None
        logging_lines = asyncio.create_task(self._log(output))
        await self._process.wait()
        await asyncio.wait([logging_lines], timeout=LINGER_S)  # its children may have the pipe
        pipe.close()
        self._reserved.close()
        self._ready.set()

    async def _log(self, output: asyncio.StreamReader) -> None:
        while not output.at_eof():
            with suppress(ValueError):  # a line of over 64 KiB
                line = (await output.readline()).decode(errors="replace").rstrip()
                if READY in line:
                    self._ready.set()
                elif line:
                    self._lines.append(line[:1000])
                    sys.stderr.write(f"{self._volume}: {line}\n")  # it has its time and level

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait until the process has ended, or the time is over."""
        if self._running is not None:
            await asyncio.wait([self._running], timeout=timeout_s)

    async def flush(self) -> None:
        """Make the kernel pass on what running programs have written through mmap(2)."""
        path = self._directory
        if self.is_running and bind_mounts.has_device(path, self.device):
            with suppress(OSError, Refusal):
                await in_thread(f"sync of {path}", lambda: os.getxattr(path, PATH_XATTR), ANSWER_S)

    async def stop(self) -> None:
        """Unmount, and wait until the process has stored everything and ended."""
        bind_mounts.detach(self._directory)
        if self._process is None:
            self._reserved.close()
            return
        was_running = self.is_running
        if self.device:
            await self.wait(LINGER_S)
        with suppress(ProcessLookupError):
            if self.is_running and not self.device:  # no program has written to it
                os.killpg(self.pid, signal.SIGKILL)
            elif self.is_running and not self._is_signalled:  # a pod still has a bind
                self._is_signalled = True
                self._process.terminate()
        await self.wait()
        bind_mounts.detach(self._directory)
        if was_running and self.device and self._process.returncode:
            _LOG.error("%s: %s", self._volume, self.last_words)

    async def metrics(self) -> str:
        """Return its page for Prometheus; an empty one if it does not answer."""
        with suppress(OSError):
            async with asyncio.timeout(ANSWER_S):
                reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
                with closing(writer):
                    writer.write(b"GET /metrics HTTP/1.0\r\n\r\n")
                    head, _, page = (await reader.read()).partition(b"\r\n\r\n")
            if head.startswith(b"HTTP/1.1 200") and b"Content-Length: %d\r" % len(page) in head:
                return page.decode()
        return ""


def _reserve_port() -> socket.socket:
    """Return a socket that holds a port of loopback, but does not listen.

    Linux picks that port for no other socket, yet each process of the mount can bind it.
    """
    reserved = socket.socket()
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("127.0.0.1", 0))
    return reserved
