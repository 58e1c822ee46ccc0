"""How many readers start under load."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from nokv_fuse.readers.limits import automatic_count


@pytest.mark.parametrize(
    ("cores", "memory_mib", "files", "expected"),
    [
        (96, 256, {"a/b/cpu.max": "max 100000", "a/b/memory.max": "max"}, 4),
        (96, 1024, {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100"}, 8),
        (96, 32, {}, 0),
        (3, 256, {}, 0),
        (96, 256, {"a/cpu.max": "650000 100000"}, 3),
        (96, 256, {"cpu/cpu.cfs_quota_us": "200", "cpu/cpu.cfs_period_us": "100"}, 0),
        (96, 256, {"a/b/memory.max": str(1 << 30)}, 1),
        (96, 256, {"memory/c/memory.limit_in_bytes": str(1 << 29)}, 0),
    ],
)
def test_each_limit_counts(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    cores: int,
    memory_mib: int,
    files: dict[str, str],
    expected: int,
) -> None:
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (files | {"proc/self/cgroup": "2:memory:/c\n1:cpu:/c\n0::/a/b"}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    with monkeypatch.context() as patch:
        patch.setattr(os, "sched_getaffinity", lambda _: range(cores))
        patch.setattr(os, "sysconf", lambda _: 1 << 20)
        assert automatic_count(memory_mib << 20, tmp_path) == expected
