"""A mount of JuiceFS over a Redis that syncs every write, all on loopback.

The environment variable JUICEFS names the program. Its caches and its trash have their defaults.
As root, JuiceFS raises its own priority, and adds itself to /etc/updatedb.conf if that exists.
"""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from nokv.local.ports import free_ports
from nokv.testing.programs import program
from nokv.testing.s3server import S3Server

JUICEFS: Final = "JuiceFS"
TIMEOUT_S: Final = 60.0
UPLOADS_S: Final = 600.0


def version(juicefs: str) -> str:
    """Return the version of the program."""
    return subprocess.check_output([juicefs, "--version"], text=True).split()[2]


@contextmanager
def mounted(juicefs: str, directory: Path, server: S3Server, *options: str) -> Iterator[Path]:
    """Mount a new volume during a block. Metadata, cache and logs are in the new `directory`."""
    directory.mkdir()
    top, log = directory / "mount", directory / "redis.log"
    port, metrics_port = free_ports(2)
    redis = [str(program("redis")), "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    redis += ["--dir", str(directory), "--appendonly", "yes", "--appendfsync", "always"]
    with _running(redis, log, lambda: "Ready to accept connections" in log.read_text()):
        command, metadata = [juicefs, "--no-agent"], f"redis://127.0.0.1:{port}/0"
        bucket = ["--storage", "minio", "--bucket", f"{server.endpoint}/juicefs"]
        keys = {"ACCESS_KEY": server.access_key, "SECRET_KEY": server.secret_key}
        subprocess.run(
            [*command, "--quiet", "format", *bucket, metadata, "bench"],
            env=os.environ | server.environment | keys,
            check=True,
        )
        mount = [*command, "mount", "--no-usage-report", "--no-syslog"]
        mount += ["--metrics", f"127.0.0.1:{metrics_port}", "--cache-dir", str(directory / "cache")]
        mount += ["--log", str(directory / "mount.log"), *options, metadata, str(top)]
        with _running(mount, directory / "mount.log", top.is_mount):
            try:
                yield top
            finally:
                subprocess.run([*command, "--quiet", "umount", top], check=True)


def wait_for_uploads(directory: Path) -> None:
    """Wait until the mount in `directory` has uploaded the blocks that `--writeback` staged."""
    staging = list(directory.glob("cache/*/rawstaging"))
    assert staging, "JuiceFS has staged nothing"
    end_s = time.monotonic() + UPLOADS_S
    while any(names for top in staging for _, _, names in os.walk(top)):
        assert time.monotonic() < end_s, "the uploads of JuiceFS do not end"
        time.sleep(0.02)


@contextmanager
def _running(command: Sequence[str], log: Path, is_ready: Callable[[], bool]) -> Iterator[None]:
    """Run a server during a block, which begins when it is ready."""
    with log.open("ab") as out, subprocess.Popen(command, stdout=out, stderr=out) as process:
        try:
            end_s = time.monotonic() + TIMEOUT_S
            while not is_ready():
                if process.poll() is not None or time.monotonic() > end_s:
                    raise RuntimeError(f"{command[0]} did not start:\n{log.read_text()}")
                time.sleep(0.05)
            yield
        finally:
            process.terminate()
