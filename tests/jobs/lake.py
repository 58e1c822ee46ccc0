"""The tables of docs/guides/engines.md on a real cluster, and the code of that guide."""

from __future__ import annotations

import io
import os
import re
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from tests.merging.together.rights import ACCESS, AUDITOR, DEFAULT, acl

import nokv
from nokv.local.cluster import LocalCluster
from nokv.types.values import Caller

ROOT = Path(__file__).parents[2]
TABLE, OWNER = "/lake/clean", 2000
EVENTS = [[n, n % 5 - 1, n % 3] for n in range(600)]
"""Number, score and day."""
OLD = [[n, 1, n % 4] for n in range(8)]
NEW = [row for row in EVENTS if row[1] > 0]


def block(heading: str, language: str = "sh") -> str:
    text = (ROOT / "docs/guides/engines.md").read_text().split(f"\n## {heading}\n")[1]
    return re.search(rf"(?s)```{language}\n(.*?)```", text)[1]


def parquet(rows, names=("n", "score", "day")) -> bytes:
    table = pa.table(dict(zip(names, zip(*rows, strict=True), strict=False)))
    pq.write_table(table, file := io.BytesIO())
    return file.getvalue()


class Lake:
    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self.folder, self.enter = folder, stack.enter_context
        cluster = self.enter(LocalCluster.start(1))
        self.address, secret = cluster.addresses, cluster.folder.token
        self.environment = {
            "AWS_EC2_METADATA_DISABLED": "true",
            "HOME": str(folder),
            "NOKV_CLUSTER": self.address,
            "NOKV_TOKEN_FILE": str(folder / "admin.token"),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": f"{ROOT}:{os.environ.get('PYTHONPATH', ROOT)}",
        }
        (folder / "admin.token").write_text(secret)
        self.fs = self.enter(nokv.connect_sync(self.address, token=secret))
        self.fs.workspaces.create("/lake", 0o777)
        with nokv.connect_sync(self.address, caller=Caller(OWNER, OWNER)) as fs:
            fs.publish("/lake/events", {f"{n}.parquet": parquet(EVENTS[n::4]) for n in range(4)})
            parts = {
                f"day={n}/part-0.parquet": parquet(OLD[n::4], ("n", "score")) for n in range(4)
            }
            fs.publish(TABLE, parts | {"_JOB": b"job-0\n"})
            fs.setxattr(TABLE, ACCESS, acl(0o700, AUDITOR, 5))
            fs.setxattr(TABLE, DEFAULT, acl(0o755, AUDITOR, 5))
        self.fs.set_quota(TABLE, size_bytes=10**8)
        self.fs.schedules.set(TABLE, daily=7)

    def run(self, *command, **variables: str) -> str:
        environment = self.environment | variables
        return subprocess.check_output(command, cwd=self.folder, env=environment, text=True)

    def shell(self, script: str, **variables: str) -> str:
        return self.run("sh", "-ec", script, **variables)

    def settings(self) -> tuple:
        attr, quota = self.fs.stat(TABLE), self.fs.quota(TABLE)
        acls = [self.fs.getxattr(TABLE, name) for name in (ACCESS, DEFAULT)]
        schedules = [(one.path_text, one.state, one.daily) for one in self.fs.schedules.list()]
        return attr.mode, attr.uid, acls, quota.size_bytes_max, schedules

    def files(self, top: str = TABLE) -> dict[str, bytes]:
        paths = [one.path for _, _, entries in self.fs.walk(top) for one in entries]
        return {path.removeprefix(top): self.fs.read_bytes(path) for path in paths}

    def rows(self) -> list[list[int]]:
        """Read all files, so that the remains of a killed worker would count too."""
        return sorted(
            [row["n"], row["score"], int(re.match(r"/day=(\d)/", path)[1])]
            for path, data in self.files().items()
            if path not in ("/_JOB", "/_SUCCESS")
            for row in pq.read_table(pa.BufferReader(data)).to_pylist()
        )

    @contextmanager
    def job(self, program: str):
        """Follow the guide around a block that runs `job.py`, while the input changes."""
        before = self.settings()
        (self.folder / "job.py").write_text(program)
        self.shell(block("Prepare"))
        self.fs.write_bytes("/lake/events/0.parquet", late := parquet([[-1, 1, 0]]))
        cursor = self.fs.stat("/lake/events/0.parquet").version
        yield
        assert self.rows() == OLD
        self.shell(block("Publish"))
        events = self.fs.read_events(cursor, path=TABLE).events
        assert len({(one.session, one.seq) for one in events if one.name}) == 1, (
            f"not one command: {events}"
        )
        self.shell(block("Clean up"))
        assert self.rows() == NEW
        assert self.fs.read_bytes("/lake/events/0.parquet") == late
        assert self.settings() == before


@pytest.fixture
def lake(tmp_path: Path):
    with ExitStack() as stack:
        yield Lake(stack, tmp_path)
