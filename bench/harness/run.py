"""The options of a run, and the clusters and stores that its groups start."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import obstore.store

from bench.harness.builds import NOKV, Build
from bench.harness.charts import draw
from bench.harness.comparison import Line
from bench.harness.report import Row, save, show
from nokv.errors import ConfigError
from nokv.host import mounts
from nokv.local.cluster import LocalCluster, Settings
from nokv.local.folder import Store
from nokv.testing.minio import MinIO
from nokv.testing.s3server import REGION, S3Server

SHM = Path("/dev/shm")
SYNC = "fdatasync"
NO_SYNC = "no: tmpfs"


def can_mount() -> bool:
    """Return whether this machine can mount, and print the reason if not."""
    try:
        mounts.check()
    except ConfigError as error:
        print(f"NOT MEASURED: {error}")
        return False
    return True


@dataclass(frozen=True)
class Bench:
    """The run of one group: where its data are, and how long and how often it measures a row."""

    directory: Path
    seconds: float
    repeats: int
    facts: dict[str, Any]
    builds: Sequence[Build]
    """This checkout, and then that of `--against`."""
    works: Sequence[str]
    """The chosen lines of a group on mounts; empty: all."""
    places: Sequence[str]
    """The chosen columns of a group on mounts; empty: all."""
    charts: Path | None
    """The directory for charts; None: draw none."""
    cold: bool = False
    """Whether the group `scale` drops the page cache before each command."""
    model: tuple[str, str] | None = None
    """The name and URL of the language model for the group `agent`; None: scripts play it."""
    mounts: Sequence[int] = ()
    """The numbers of mounts that fill one file in the group `mappings`; empty: its defaults."""

    def wants(self, place: str) -> bool:
        """Return whether a column is chosen."""
        return not self.places or place in self.places

    def scaled(self, size: int) -> int:
        """Return a size that is given for `--seconds 1`, for this run."""
        return max(1, round(size * self.seconds))

    def scratch(self, stack: ExitStack, *, synced: bool = True) -> Path:
        """Return a new directory on the disk, or on tmpfs, which the stack removes."""
        path = tempfile.mkdtemp(prefix="nokv-bench-", dir=self.directory if synced else SHM)
        stack.callback(subprocess.run, ["rm", "-rf", "--one-file-system", path], check=False)
        return Path(path)

    def cluster(
        self,
        stack: ExitStack,
        nodes: int,
        *,
        synced: bool = True,
        store: Store | None = None,
        settings: Settings | None = None,
    ) -> LocalCluster:
        """Start a cluster on the disk, or on tmpfs."""
        directory = self.scratch(stack, synced=synced) / "cluster"
        return stack.enter_context(
            LocalCluster.start(
                nodes, history=True, directory=directory, store=store, settings=settings
            )
        )

    def minio(self, stack: ExitStack) -> S3Server:
        """Start MinIO, and give its keys to this process and its children."""
        server = stack.enter_context(MinIO(self.scratch(stack)))
        os.environ.update(server.environment)
        return server

    def show(self, name: str, title: str, rows: list[Row]) -> None:
        """Print a table and save its JSON."""
        show(title, self.facts, rows)
        save(name, self.facts, rows)

    def chart(
        self, name: str, title: str, note: str, lines: Sequence[Line], peers: Sequence[str]
    ) -> None:
        """Draw this checkout beside its peers, if the run asks for charts."""
        if self.charts:
            note += f" Medians of {self.repeats} turns; all processes share {os.cpu_count()} cores."
            if delay := self.facts.get("round_trip_ms"):
                name, title = f"{name}-delayed", f"{title}, round trip in ms: {delay}"
            self.charts.mkdir(parents=True, exist_ok=True)
            (self.charts / f"{name}.svg").write_text(draw(title, note, lines, [NOKV, *peers]))


def store_on(server: S3Server) -> Store:
    """Return the store of a cluster that keeps its file bodies on a server."""
    return Store("s3", "bench", server.endpoint, region=REGION)


def raw_bucket(server: S3Server) -> obstore.store.S3Store:
    """Return a new bucket of the server for plain PUTs and GETs."""
    (server.directory / "raw").mkdir()
    return obstore.store.S3Store(
        "raw",
        endpoint=server.endpoint,
        region=REGION,
        access_key_id=server.access_key,
        secret_access_key=server.secret_key,
        virtual_hosted_style_request=False,
        client_options={"allow_http": True},
    )
