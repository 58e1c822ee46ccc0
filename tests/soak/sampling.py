"""Measure the processes, the database, the log and the bucket from outside."""

from __future__ import annotations

import os
import sqlite3
from collections import Counter, defaultdict
from contextlib import closing, suppress
from pathlib import Path

from tests.soak.records import FIXED, Census
from tests.soak.startup.sitecustomize import LEAK_SIGNAL
from tests.soak.system import BUCKET

from nokv.kv.lmdb_store import open_reader

CYCLING = {
    "snapshots": "meta snapshot",
    "scheduled snapshots": "scheduled",
    "views": "view",
    "lasting sessions": "meta live",
    "packs": "meta pack",
    "history rows": "history",
    "events": "event",
    "backups": "meta backup",
    "objects of files": "blocks",
    "segments of the continuous backup": "streams log",
    "images of the continuous backup": "streams image",
    "files of the log": "log 1",
}
"""The things that the cluster must be seen to remove, and their kind of row, object or file."""


def _processes(name: str, pid: int):
    """Yield the names and ids of a process, and of the children of a node or a mount's keeper.

    All other processes end after a moment, such as a shard's scan or the console's git.
    """
    yield name, pid
    if not name.startswith("node ") and not name.endswith(" mount"):
        return
    for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        role = Path(f"/proc/{child}/cmdline").read_text().partition("\0nokv.server.launch\0")[2]
        role = role.strip("\0").removeprefix("nokv.server.")
        yield f"{name} {role or 'child'}", int(child)


def _sizes(folder: Path) -> dict[Path, int]:
    sizes = {}
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):
            sizes[path] = path.stat().st_blocks * 512 * path.is_file()
    return sizes


class Sampler:
    """Takes samples whose keys are `unit: subject`, and counts what disappears between them."""

    def __init__(self, system) -> None:
        self._system = system
        self._pids = {}
        self._before = defaultdict(dict)
        self.removed = Counter()
        self.census = None

    def take(self) -> dict[str, int]:
        sample, present = Counter(), defaultdict(dict)
        self._of_processes(sample)
        self._of_disks(sample, present)
        self._of_bucket(sample, present)
        for name, kind in CYCLING.items():
            self.removed[name] += len(self._before[kind].keys() - present[kind].keys())
        self._before = present
        return dict(sample)

    def leak(self, name: str) -> None:
        """Make a process of the last sample leak a little memory."""
        # The keeper of a mount ignores PYTHONPATH, so the signal would end it.
        pids = {one: pid for pid, one in self._pids.items() if not one.endswith("mount")}
        assert name in pids, f"--leak must be one of {sorted(pids)}, got {name!r}"
        os.kill(pids[name], LEAK_SIGNAL)

    def _of_processes(self, sample) -> None:
        pids = {pid: name for top in self._system.pids.items() for name, pid in _processes(*top)}
        ended = [name for pid, name in self._pids.items() if pid not in pids]
        assert not ended, f"these processes have ended: {ended}"
        self._pids = pids
        for pid, name in pids.items():
            lines = Path(f"/proc/{pid}/status").read_text().splitlines()
            status = {line.split()[0]: line.split()[1:] for line in lines}
            assert status["State:"][0] != "Z", f"{name} has ended"
            # The kernel may evict the pages of files at any time, so these do not count.
            for field in ("RssAnon:", "RssShmem:", "VmSwap:"):
                sample[f"memory: {name}"] += int(status[field][0]) * 1024
            sample[f"threads: {name}"] += int(status["Threads:"][0])
            sample[f"descriptors: {name}"] += len(list(Path(f"/proc/{pid}/fd").iterdir()))

    def _of_disks(self, sample, present) -> None:
        system = self._system
        for node in system.cluster.nodes:
            file = system.cluster.folder.node_path(node) / "data/shard-0/state/data.mdb"
            with open_reader(file.parent) as reader:
                sample[f"bytes: database {node}, used"] = reader.used_bytes()
                if node == 1:
                    self.census = Census(reader)
            sample[f"bytes: database {node}, file"] = file.stat().st_size
            present[f"log {node}"] = _sizes(file.parent.parent / "log")
            sample[f"bytes: log {node}"] = sum(present[f"log {node}"].values())
        sample["bytes: disk cache"] = sum(_sizes(system.folder / "cache").values())
        for index in (system.folder / "user-cache").rglob("*.sqlite"):
            with closing(sqlite3.connect(f"{index.as_uri()}?mode=ro", uri=True)) as db:
                query = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
                sample["bytes: index of the console"] += db.execute(query).fetchone()[0]
        for kind, rows in self.census.rows.items():
            present[kind] = rows
            if kind in FIXED:
                sample[f"fixed: {kind}"] = self.census.records[kind]
                sample[f"fixed: {kind}, rows"] = len(rows)
                sample["fixed: bytes"] += sum(map(len, (*rows, *rows.values())))
            else:
                sample[f"rows: {kind}"] = len(rows)
        present["scheduled"] = {key: 0 for key in present["meta snapshot"] if b"auto-" in key}

    def _of_bucket(self, sample, present) -> None:
        for page in self._system.bucket.get_paginator("list_objects_v2").paginate(Bucket=BUCKET):
            for one in page.get("Contents", ()):
                kind, *names = one["Key"].split("/")
                sample[f"objects: bucket {kind}"] += 1
                sample[f"bytes: bucket {kind}"] += one["Size"]
                if kind == "streams":
                    kind += " " + names[-1].partition("-")[0]
                present[kind][one["Key"]] = one["Size"]
