"""Many programs, files and names on one mount. `make test-mount` runs the large numbers."""

from __future__ import annotations

import asyncio
import sys
from typing import Final

import pytest
from tests.posix.conftest import Namespace
from tests.posix.loads import LARGE, MIB, memory_kib

import nokv

pytestmark = pytest.mark.fuse

OPENING: Final = """
import os, resource, sys
top, count, each = sys.argv[1], int(sys.argv[2]), 1000
resource.setrlimit(resource.RLIMIT_NOFILE, (each + 100, each + 100))
names = [f"{top}/{number}" for number in range(count // 20)]
for name in names:
    with open(name, "w") as file:
        file.write(name)
for first in range(0, count, each):  # a process may have few files open, so each gets a child
    own = [names[number % len(names)] for number in range(first, first + each)]
    opened = [os.open(name, os.O_RDONLY) for name in own]
    assert all(os.pread(fd, 99, 0).decode() == name for fd, name in zip(opened, own))
    if os.fork():
        sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
    os.closerange(3, each + 100)
"""

FORKING: Final = """
import os, sys
os.chdir(sys.argv[1])
with open("shared", "ab", buffering=0) as shared:
    children = []
    for number in range(64):
        if pid := os.fork():
            children.append(pid)
            continue
        grandchild = os.fork()
        name = f"{number}.{bool(grandchild)}"
        with open(name, "w") as file:
            file.write(name)
        os.rename(name, f"{name}.done")
        shared.write(f"{name}\\n".encode())
        os._exit(os.waitpid(grandchild, 0)[1] if grandchild else 0)
    assert [os.waitpid(pid, 0)[1] for pid in children] == [0] * 64
assert len(os.listdir()) == len(set(open("shared"))) + 1 == 129
assert all(open(name).read() + ".done" == name for name in os.listdir() if name != "shared")
"""


@pytest.mark.mount
@pytest.mark.parametrize("count", [3_000, pytest.param(30_000, marks=LARGE)])
def test_a_directory_of_many_entries(address: str, mount: Namespace, count: int) -> None:
    async def fill() -> None:
        async with nokv.connect(address) as fs:
            await fs.mkdir(f"{mount.top}/many-{count}")
            for start in range(0, count, 1000):
                names = range(start, min(start + 1000, count))
                await asyncio.gather(
                    *(fs.symlink("t", f"{mount.top}/many-{count}/{name:07}") for name in names)
                )

    asyncio.run(fill())
    before = memory_kib(mount)
    script = f"cd $M/many-{count}; ls -f | sort -u | wc -l; find . -type l -size -2 | wc -l"
    assert mount.shell(script, timeout_s=1000).split() == [str(count + 2), str(count)]
    assert memory_kib(mount) - before < 50 * MIB + count
    last = f"{count - 1:07}"
    assert mount.shell(
        f"cd $M/many-{count}; readlink {last}; rm {last}; ls -f | wc -l", timeout_s=600
    ) == (f"t\n{count + 1}\n")


@pytest.mark.mount
@pytest.mark.parametrize("count", [1_000, pytest.param(100_000, marks=LARGE)])
def test_many_open_files(mount: Namespace, count: int) -> None:
    mount.shell(f"mkdir $M/opened-{count}")
    before = memory_kib(mount)
    command = (sys.executable, "-c", OPENING, f"{mount.directory}/opened-{count}", str(count))
    done = mount.run(*command, timeout_s=1500)
    assert done.returncode == 0, done.stderr
    assert memory_kib(mount) - before < 50 * MIB + count


@pytest.mark.mount
def test_processes_that_fork(mount: Namespace) -> None:
    mount.shell("mkdir $M/forked")
    done = mount.run(sys.executable, "-c", FORKING, f"{mount.directory}/forked")
    assert done.returncode == 0, done.stderr


@pytest.mark.mount
def test_a_tree_is_removed_while_files_are_created(mount: Namespace) -> None:
    """`rm` may find a directory not empty, and `sh` a directory gone. Nothing else goes wrong."""
    script = """mkdir -p $M/tree
        for i in $(seq 100); do mkdir -p $M/tree/$((i % 5)); echo $i > $M/tree/$((i % 5))/$i
        done 2>/mnt/created &
        for i in 1 2 3 4 5; do rm -rf $M/tree/*; done 2>/mnt/removed
        wait; rm -r $M/tree; test ! -e $M/tree
        grep -v 'No such file\\|nonexistent' /mnt/created; grep -v 'not empty' /mnt/removed"""
    done = mount.run("sh", "-c", script)
    assert (done.stdout, done.stderr) == ("", "")
