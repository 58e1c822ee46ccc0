"""`nokv gateway serve` on loopback, for tests, campaigns and benchmarks."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path
from typing import Final, Self

from nokv.local.ports import free_ports
from nokv.testing.s3server import POLL_S, REGION, S3ServerError

START_S: Final = 60.0
_PROGRAM: Final = """
import os, sys, threading
from nokv.cli.main import main
threading.Thread(target=lambda: (os.read(0, 1), os._exit(1)), daemon=True).start()
sys.exit(main())
"""
"""It ends with the process that started it."""


class LocalGateway:
    """A gateway with further `options`. Those with the same `folder` share their key."""

    def __init__(self, cluster: str, folder: Path, *options: str) -> None:
        self.port: Final = free_ports(1)[0]
        scheme = "https" if "--tls-cert" in options else "http"
        self.endpoint: Final = f"{scheme}://127.0.0.1:{self.port}"
        self.log: Final = folder / f"gateway-{self.port}.log"
        self._key = folder / "gateway.key"
        self._options = ["--cluster", cluster, "--key-file", str(self._key), *options]
        self.process: subprocess.Popen[bytes]

    def start(self) -> None:
        """Start it, and wait until it listens. Raises S3ServerError."""
        command = [sys.executable, "-c", _PROGRAM, "gateway", "serve", *self._options]
        command += ["--listen", f"127.0.0.1:{self.port}"]
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log)
        end_s = time.monotonic() + START_S
        while "serving http" not in self.log.read_text():
            if self.process.poll() is not None or time.monotonic() > end_s:
                self.kill()
                raise S3ServerError(f"the gateway did not start:\n{self.log.read_text()}")
            time.sleep(POLL_S)

    def kill(self) -> None:
        """End it at once."""
        with self.process:
            self.process.kill()

    def environment(self, token: str) -> dict[str, str]:
        """Return the variables of an S3 client with the rights of a token."""
        from nokv.gateway.credentials import Credentials, load_key

        credentials = Credentials(load_key(self._key))
        access_key = credentials.access_key_of(token)
        return {
            "AWS_ACCESS_KEY_ID": access_key,
            "AWS_SECRET_ACCESS_KEY": credentials.secret_of(access_key),
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_DEFAULT_REGION": REGION,
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
