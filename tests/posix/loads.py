"""Measures a mount under large loads. Those that take minutes have their own test files."""

from __future__ import annotations

import sys
from typing import Final

import pytest
from tests.posix.conftest import Namespace

import nokv

LARGE: Final = (pytest.mark.mount, pytest.mark.timeout(1800))

MIB: Final = 1024


def memory_kib(mount: Namespace) -> int:
    """Return the most memory that the process of the mount has used."""
    script = """
import os, sys
pid = os.getxattr(sys.argv[1], "system.nokv.process").decode()
print(next(line.split()[1] for line in open(f"/proc/{pid}/status") if line.startswith("VmHWM")))"""
    return int(mount.run(sys.executable, "-c", script, str(mount.directory)).stdout)


def walk_a_million_files(space: Namespace, address: str, kind: str, *, each: int) -> None:
    """Check that a walk needs bounded memory, with `each` files in a directory."""
    if "direct" not in space.binding:
        pytest.skip("pyfuse3 cannot make the kernel forget directories")
    name = f"walk-{kind}-{each}"
    with nokv.connect_sync(address) as fs:
        fs.mkdir(f"/{name}/0", parents=True)
        for number in range(10_000 // each):
            fs.mkdir(f"/{name}/0/{number}")
            fs.bulk_create(f"/{name}/0/{number}", [f"sample-{n:07}" for n in range(each)])
        for number in range(1, 100):
            fs.clone(f"/{name}/0", f"/{name}/{number}")
        fs.snapshots.create(f"/{name}", name)
    live = ("--subdir", f"/{name}", "--cache-metadata")
    space.mount(*(live if kind == "live" else ("--snapshot", name)), "--memory", "64MiB")
    assert space.shell("find $M -type f -size 0 | wc -l", timeout_s=1500) == "1000000\n"
    assert memory_kib(space) < (64 + 150) * 1024
    space.unmount()
