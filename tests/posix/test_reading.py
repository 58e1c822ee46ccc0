"""How much programs read from the object store through a mount."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from tests.posix.conftest import Namespace

from nokv.host.mounts import PROCESS_XATTR

pytestmark = [pytest.mark.fuse, pytest.mark.mount]

MIB = 1 << 20
SIZE_MIB = 64

NO_HEDGING = "from nokv.objects.transfer import hedging; hedging.CREDIT_MAX *= 0"

MAPPING = """
import hashlib, mmap, os, random, sys
path, size, xattr = sys.argv[1], int(sys.argv[2]), sys.argv[3]
mount = os.getxattr(os.path.dirname(path), xattr).decode()

def read_bytes():  # what the mount has read, also from the kernel
    with open(f"/proc/{mount}/io") as file:
        return int(file.readline().split()[1])

before, children = read_bytes(), []
for number in range(8):
    child = os.fork()
    if not child:
        with open(path, "rb") as file:
            data = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
        tensors = list(range(0, size, 1 << 20))
        if number % 2:
            random.Random(number).shuffle(tensors)
        for offset in tensors:
            assert data[offset : offset + 8] == offset.to_bytes(8, "big")
            hashlib.sha256(data[offset : offset + (1 << 20)])
        os._exit(0)
    children.append(child)
assert not any(os.waitpid(child, 0)[1] for child in children)
print(read_bytes() - before)
"""


def reclaimed_pages() -> int:
    """Return how many pages of files the kernel has evicted. Invalidations do not count."""
    counters = dict(line.split() for line in Path("/proc/vmstat").read_text().splitlines())
    return int(counters.get("pgsteal_file", 0))


@pytest.fixture
def mount(
    namespace: Namespace, check_log: Callable[..., None], tmp_path: Path
) -> Iterator[Namespace]:
    """A mount without the disk cache, whose misses also count as bytes that were read.

    It repeats no late GET, because those depend on the load of this machine.
    """
    (tmp_path / "sitecustomize.py").write_text(NO_HEDGING)
    namespace.set_variable("PYTHONPATH", f"{tmp_path}:{os.environ.get('PYTHONPATH', tmp_path)}")
    check_log(namespace.log)
    namespace.mount("--cache-dir", "")
    yield namespace
    namespace.unmount()


def test_processes_that_map_one_file_read_it_once(mount: Namespace, tmp_path: Path) -> None:
    local = tmp_path / "model.safetensors"
    with local.open("wb") as file:
        for number in range(SIZE_MIB):
            file.write((number * MIB).to_bytes(8, "big") + os.urandom(MIB - 8))
    mount.nokv("put", str(local), "/model.safetensors")
    path = str(mount.directory / "model.safetensors")
    arguments = (path, str(SIZE_MIB * MIB), PROCESS_XATTR)
    before = reclaimed_pages()
    done = mount.run(sys.executable, "-c", MAPPING, *arguments)
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) >= SIZE_MIB * MIB
    if int(done.stdout) >= SIZE_MIB * MIB * 1.1:
        assert reclaimed_pages() > before, f"the mount read {done.stdout.strip()} bytes"
        pytest.skip("the kernel evicted cached pages meanwhile, which had to be read again")
