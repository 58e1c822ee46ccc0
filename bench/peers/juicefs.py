"""JuiceFS over a Redis that syncs every write, or over three nodes of etcd, all on loopback.

The environment variable JUICEFS names the program. Its caches and its trash have their defaults.
As root, JuiceFS raises its own priority, and adds itself to /etc/updatedb.conf if that exists.
"""

from __future__ import annotations

import os
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from nokv.local.ports import free_ports
from nokv.testing.programs import program
from nokv.testing.s3server import S3Server

JUICEFS: Final = "JuiceFS"
ON_ETCD: Final = "JuiceFS, etcd"
VERSITYGW: Final = "versitygw on JuiceFS"
TIMEOUT_S: Final = 60.0
UPLOADS_S: Final = 600.0


def find(facts: dict[str, Any]) -> str | None:
    """Return the program and add its version to the facts, or report that it is missing."""
    if not (juicefs := os.environ.get("JUICEFS")):
        print("JuiceFS: NOT MEASURED: set JUICEFS to its program")
        return None
    facts["juicefs"] = subprocess.check_output([juicefs, "--version"], text=True).split()[2]
    return juicefs


@contextmanager
def redis(directory: Path) -> Iterator[str]:
    """Run Redis in a new directory during a block, and yield its URL."""
    directory.mkdir()
    log, (port,) = directory / "redis.log", free_ports(1)
    command = [str(program("redis")), "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    command += ["--dir", str(directory), "--appendonly", "yes", "--appendfsync", "always"]
    with _running(command, log, lambda: "Ready to accept connections" in log.read_text()):
        yield f"redis://127.0.0.1:{port}/0"


class Volume:
    """A new volume with its metadata at a URL. It reaches the server at `endpoint`, if given."""

    def __init__(self, juicefs: str, metadata: str, server: S3Server, endpoint: str = "") -> None:
        self._command, self._metadata = [juicefs, "--no-agent"], metadata
        self.pid = 0
        """The process of the last mount."""
        bucket = ["--storage", "minio", "--bucket", f"{endpoint or server.endpoint}/juicefs"]
        keys = {"ACCESS_KEY": server.access_key, "SECRET_KEY": server.secret_key}
        subprocess.run(
            [*self._command, "--quiet", "format", *bucket, metadata, metadata.partition(":")[0]],
            env=os.environ | server.environment | keys,
            check=True,
        )

    @contextmanager
    def mounted(self, directory: Path, *options: str) -> Iterator[Path]:
        """Mount it during a block. Mount point, cache and log are in `directory`."""
        top, log, (port,) = directory / "mount", directory / "mount.log", free_ports(1)
        mount = [*self._command, "mount", "--no-usage-report", "--no-syslog"]
        mount += ["--metrics", f"127.0.0.1:{port}", "--cache-dir", str(directory / "cache")]
        mount += ["--log", str(log), *options, self._metadata, str(top)]
        with _running(mount, log, top.is_mount) as self.pid:
            try:
                yield top
            finally:
                subprocess.run([*self._command, "--quiet", "umount", top], check=True)


@contextmanager
def mounted(juicefs: str, directory: Path, server: S3Server, *options: str) -> Iterator[Path]:
    """Mount a new volume during a block. Redis, cache and logs are in the new `directory`."""
    with redis(directory) as url, Volume(juicefs, url, server).mounted(directory, *options) as top:
        yield top


def wait_for_uploads(directory: Path) -> None:
    """Wait until the mount in `directory` has uploaded the blocks that `--writeback` staged."""
    staging = list(directory.glob("cache/*/rawstaging"))
    assert staging, "JuiceFS has staged nothing"
    end_s = time.monotonic() + UPLOADS_S
    while any(names for top in staging for _, _, names in os.walk(top)):
        assert time.monotonic() < end_s, "the uploads of JuiceFS do not end"
        time.sleep(0.02)


@contextmanager
def _running(command: Sequence[str], log: Path, is_ready: Callable[[], bool]) -> Iterator[int]:
    """Run a server during a block, which begins when it is ready. Yield its process."""
    with log.open("ab") as out, subprocess.Popen(command, stdout=out, stderr=out) as process:
        try:
            end_s = time.monotonic() + TIMEOUT_S
            while not is_ready():
                if process.poll() is not None or time.monotonic() > end_s:
                    raise RuntimeError(f"{command[0]} did not start:\n{log.read_text()}")
                time.sleep(0.05)
            yield process.pid
        finally:
            process.terminate()


@contextmanager
def behind_versitygw(juicefs: str, directory: Path, server: S3Server) -> Iterator[dict[str, str]]:
    """Serve `bucket` of a new mount over S3 during a block, and yield the variables of a client.

    The mount has no disk cache, like NoKV's gateway.
    """
    log, (port,), key = directory / "versitygw.log", free_ports(1), os.urandom(8).hex()
    with mounted(juicefs, directory, server, "--enable-xattr", "--cache-size", "0") as top:
        (top / "s3" / "bucket").mkdir(parents=True)
        command = [str(program("versitygw")), "--quiet", "--keep-alive", "--access", key]
        command += ["--secret", key, "--port", f"127.0.0.1:{port}", "posix"]
        command += ["--disableotmp", str(top / "s3")]  # with O_TMPFILE, its files lose their bytes
        with _running(command, log, lambda: _accepts(port)):
            keys = dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), key)
            yield keys | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}"}


def _accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
