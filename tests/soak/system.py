"""Start the processes of a soak on loopback, with short lifetimes and small caches."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import boto3
from botocore.config import Config

import nokv
from nokv.client.versions.moments import set_history
from nokv.local.cluster import LocalCluster
from nokv.local.folder import Store
from nokv.testing.gateway import LocalGateway
from nokv.testing.minio import MinIO
from nokv.types.values import Caller

STARTUP = Path(__file__).with_name("startup")
BUCKET = "soak"
USER = "1000:1000"
KEEP_S = 15
"""The life of snapshots, of the trash and of the undo of a merge."""
START_S, STOP_S = 120, 10
SETTINGS = {
    "log.segment_bytes": 8 << 20,
    "log.keep_bytes": 1 << 20,
    "sessions.events_keep_ms": 30_000,
    "worker.grace_ms": 30_000,  # with less, the signers presign no URLs
    "worker.sweep_interval_ms": 10_000,
    "worker.interval_ms": 3_000,
    "backup.every_ms": 60_000,
    "backup.keep_ms": 30_000,
}
WORKSPACES = ("files", "packs", "project", "runs", "clients", "objects", "cached", "write-back")


def s3_client(environment):
    """Return a client that reports each failure instead of repeating the request."""
    return boto3.Session().client(
        "s3",
        endpoint_url=environment["AWS_ENDPOINT_URL"],
        aws_access_key_id=environment["AWS_ACCESS_KEY_ID"],
        aws_secret_access_key=environment["AWS_SECRET_ACCESS_KEY"],
        region_name=environment["AWS_DEFAULT_REGION"],
        config=Config(retries={"total_max_attempts": 1}, proxies={}),
    )


def _end(process) -> None:
    """End a process. A mount needs a second signal if another mount namespace has copied it."""
    with process:
        for send in (process.terminate, process.terminate, process.kill):
            send()
            with suppress(subprocess.TimeoutExpired):
                process.wait(STOP_S)


async def _shorten_history(cluster) -> None:
    async with nokv.connect(token=cluster.folder.token, caller=Caller()) as fs:
        await set_history(fs.core, is_on=True, minute_s=1, hour_s=2)


class System:
    """Three nodes with TLS, MinIO, two mounts, a gateway and the console. `stack` ends them."""

    def __init__(self, stack: ExitStack, folder: Path, logs: Path) -> None:
        self._stack, self.folder, self.logs = stack, folder, logs
        self.progress = 0.0
        """The share of the run that has passed."""
        for name in [name for name in os.environ if name.startswith(("NOKV_", "AWS_"))]:
            del os.environ[name]
        os.environ.update(PYTHONPATH=str(STARTUP), NOKV_CACHE_DIR="")
        (folder / "minio").mkdir()
        minio = stack.enter_context(MinIO(folder / "minio", log=logs / "minio.log"))
        os.environ.update(minio.environment, XDG_CACHE_HOME=str(folder / "user-cache"))
        keys = minio.environment | {"AWS_ENDPOINT_URL": minio.endpoint}
        self.bucket = stack.enter_context(closing(s3_client(keys)))
        self.bucket.create_bucket(Bucket=BUCKET)

        store = Store("s3", BUCKET, minio.endpoint)
        self.cluster = cluster = stack.enter_context(
            LocalCluster.start(
                directory=folder / "nodes", store=store, settings=SETTINGS, tls=True, history=True
            )
        )
        os.environ.update(cluster.folder.environment)
        self.pids = {f"node {node}": cluster.folder.pid(node) for node in cluster.nodes}
        for node in cluster.nodes:
            (logs / f"node-{node}.log").hardlink_to(cluster.folder.log_path(node))
        self.fs = stack.enter_context(
            nokv.connect_sync(token=cluster.folder.token, caller=Caller())
        )
        asyncio.run(_shorten_history(cluster))
        self.fs.trash.keep(KEEP_S)
        for name in WORKSPACES:
            self.fs.workspaces.create(f"/{name}", mode=0o777)
            self.fs.chown(f"/{name}", 1000, 1000)

        self.gateway = stack.enter_context(LocalGateway(cluster.addresses, folder))
        self.pids["gateway"] = self.gateway.process.pid
        (logs / "gateway.log").hardlink_to(self.gateway.log)
        options = "console", "--listen", "127.0.0.1:0", "--operator"
        console = self._start("console", *options, NOKV_TOKEN=cluster.folder.token)
        self.link = console.stdout.readline().strip()
        token = self.fs.tokens.create("mount", write="/cached", user=USER, expires_s=None)
        cache = "--cache-dir", folder / "cache", "--cache-size", "8MiB", "--cache-metadata"
        self._mount("cached", *cache, NOKV_TOKEN=token.secret)
        self._mount("write-back", "--write-back")

    def _start(self, name, *arguments, **variables):
        with (self.logs / f"{name.replace(' ', '-')}.log").open("w") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "nokv", *arguments],
                env=os.environ | variables,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        self._stack.callback(_end, process)
        self.pids[name] = process.pid
        return process

    def _mount(self, name, *options, **variables):
        (path := self.folder / name).mkdir()
        arguments = "mount", path, "--subdir", f"/{name}", *options
        process = self._start(f"{name} mount", *arguments, **variables)
        end_s = time.monotonic() + START_S
        while not path.is_mount():
            assert process.poll() is None, f"the {name} mount has ended: see {self.logs}"
            assert time.monotonic() < end_s, f"the {name} mount is not ready: see {self.logs}"
            time.sleep(0.1)
