"""A real S3 server on loopback: rclone on a local directory.

`s3_server(directory)` runs one for the duration of a block and puts its keys into the environment,
so that `S3Store("bucket", endpoint=server.endpoint)` works.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import subprocess
import sysconfig
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType
from typing import BinaryIO, Self

from nokv.local.ports import free_ports

START_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 10.0
REGION = "us-east-1"

POLL_S = 0.01
"""How often to check the log until the server is ready."""

_READY = b"/]\n"
"""The end of the line with the server's address."""


class S3ServerError(RuntimeError):
    """The server is not installed or did not start. The message contains its output."""


def find_rclone() -> str:
    """Return the path of rclone, next to this interpreter or in PATH.

    Raises:
        S3ServerError: rclone is not installed.
    """
    beside = Path(sysconfig.get_path("scripts")) / "rclone"
    found = str(beside) if beside.exists() else shutil.which("rclone")
    if found is None:
        raise S3ServerError("rclone is not installed: see https://rclone.org/install/")
    return found


class S3Server:
    """An S3 server whose buckets are the directories below `directory`.

    It has its own keys (`environment`) and listens on a free port of 127.0.0.1 (`endpoint`). It
    ignores conditional headers, so it cannot test If-None-Match. It answers ranged reads with
    status 200, which obstore refuses and `S3Store` works around.

    Args:
        directory: contains the buckets; it must exist.
        port: 0 for a free port, reserved while this process lives.
        keys: (access key, secret key); default: new ones.
        log: the server's log is appended to this file; default: a temporary file.
        detached: run in a new session, so that the server survives this process and a Ctrl-C at its
            terminal. Use `pid` to stop it later.
    """

    region = REGION

    def __init__(
        self,
        directory: str | os.PathLike[str],
        *,
        port: int = 0,
        keys: tuple[str, str] | None = None,
        log: str | os.PathLike[str] | None = None,
        detached: bool = False,
    ) -> None:
        self.directory = Path(directory)
        self.access_key, self.secret_key = keys or (
            "NOKV" + secrets.token_hex(8).upper(),
            secrets.token_urlsafe(30),
        )
        self.endpoint = ""
        """The URL, once the server was started. It remains the same after a restart."""
        self._port = port or free_ports(1)[0]
        self._log = log
        self._detached = detached
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that clients of this server need."""
        return {
            "AWS_ACCESS_KEY_ID": self.access_key,
            "AWS_SECRET_ACCESS_KEY": self.secret_key,
            "AWS_DEFAULT_REGION": self.region,
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    @property
    def pid(self) -> int:
        """The process id of the server."""
        assert self._process is not None
        return self._process.pid

    def start(self) -> None:
        """Start the server and wait until it listens.

        Raises:
            S3ServerError: it exited, or was not ready in time.
        """
        assert self._process is None
        with tempfile.TemporaryFile("a+b") if self._log is None else open(self._log, "a+b") as log:
            begun = log.seek(0, os.SEEK_END)
            self._process = subprocess.Popen(
                self._command(),
                # Pass the keys in the environment, because other users can read the arguments.
                env=os.environ | self._variables(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=self._detached,
            )
            printed = self._await_ready(log, begun)
        if not self._is_ready(printed):
            self.stop()
            raise S3ServerError(f"the S3 server did not start:\n{printed.decode(errors='replace')}")
        self.endpoint = f"http://127.0.0.1:{self._port}"

    def _command(self) -> list[str]:
        return [
            *(find_rclone(), "serve", "s3", str(self.directory)),
            *("--addr", f"127.0.0.1:{self._port}", "--vfs-cache-mode", "off"),
            *("--config", os.devnull, "--log-level", "NOTICE"),
        ]

    def _variables(self) -> dict[str, str]:
        return {"RCLONE_AUTH_KEY": f'"{self.access_key},{self.secret_key}"'}

    def _is_ready(self, printed: bytes) -> bool:
        return _READY in printed

    def _await_ready(self, log: BinaryIO, begun: int) -> bytes:
        """Return the server's output when it listens, has exited or has run out of time."""
        assert self._process is not None
        end = time.monotonic() + START_TIMEOUT_S
        ended = False
        while True:
            log.seek(begun)
            printed = log.read()
            if ended or self._is_ready(printed) or time.monotonic() > end:
                return printed
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(POLL_S)
                ended = True

    def stop(self) -> None:
        """Stop the server if it runs, and wait for its end."""
        process, self._process = self._process, None
        if process is None:
            return
        process.terminate()
        try:
            process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()


@contextlib.contextmanager
def s3_server(directory: str | os.PathLike[str]) -> Iterator[S3Server]:
    """Run a server for the duration of a block, with its keys in the environment."""
    with S3Server(directory) as server:
        before = {name: os.environ.get(name) for name in server.environment}
        os.environ.update(server.environment)
        try:
            yield server
        finally:
            for name, value in before.items():
                if value is None:
                    os.environ.pop(name, None)
                else:
                    os.environ[name] = value
