"""A smoke test of each mode of the mount, for `make test-kernels` and `make test-pythons`.

If the kernel is too old for a feature, the mount must refuse it as the manual describes.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
from tests.posix.conftest import NOKV, RELEASE, Namespace
from tests.unit.agent.reserving import served

import nokv
from nokv.client.sync import Client
from nokv.host import mounts

pytestmark = [
    pytest.mark.fuse,
    pytest.mark.kernels,
    pytest.mark.allow_logs(r"cannot be mapped \(Linux 6.6\)"),
]

NUMBERS: Final = b"".join(b"%d\n" % number for number in range(1, 50_001))

READ: Final = """cd $M; seq 50000 | cmp - old/numbers; test "$(ls old)" = numbers; test ! -e new
    tar c old | tar xO | cmp - old/numbers; df ."""

WRITE: Final = f"""cd $M; mkdir -p new/gone; cp old/numbers new/gone/a; mv new/gone/a new/a; cd new
    rmdir gone; ln a hard; ln -s a soft; echo end >> soft; chmod 640 hard
    exec 3<hard; rm hard; cmp a - <&3; flock a sh -c '! flock -n a true'
    cp /bin/true .; ./true; truncate -s 2 true
    {sys.executable} -S - <<'END'
import mmap, os, sqlite3
with open("a", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
    mapped[:1] = b"X"
    mapped.flush()
os.setxattr("a", "user.kind", b"numbers")
assert os.getxattr("soft", "user.kind") == b"numbers"
db = sqlite3.connect("db")
db.executescript("pragma journal_mode=wal; create table t(a); insert into t values (7)")
assert db.execute("select a from t").fetchall() == [(7,)]
db.close()
END
    sync ."""

CRASH: Final = f"""{sys.executable} -S - <<'END'
import ctypes, os, select
server = int(os.getxattr(os.environ["M"], {mounts.PROCESS_XATTR!r}))
ended = ctypes.CDLL(None).syscall(434, server, 0)  # pidfd_open(2), which conda's Python lacks
os.kill(server, 9)
select.select([ended], [], [])
END"""


@pytest.fixture
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with served(tmp_path_factory.mktemp("bucket")) as found:
        yield found


@pytest.fixture(autouse=True)
def fs(address: str) -> Iterator[Client]:
    """A client of a new cluster, which has the workspace /w with one file."""
    with nokv.connect_sync(address) as client:
        client.workspaces.create("/w")
        client.chmod("/w", 0o777)
        client.publish("/w/old", {"numbers": NUMBERS})
        yield client


@pytest.fixture
def namespace(address: str, tmp_path: Path, check_log) -> Iterator[Namespace]:
    with Namespace(address, tmp_path) as found:
        check_log(found.log)
        yield found


def check_written(fs: Client) -> None:
    assert sorted(fs.listdir("/w/new")) == ["a", "db", "soft", "true"]
    assert fs.read_bytes("/w/new/soft") == b"X" + NUMBERS[1:] + b"end\n"
    assert fs.read_bytes("/w/new/true") == b"\x7fE"
    assert fs.stat("/w/new/a").mode & 0o777 == 0o640


@pytest.mark.parametrize(
    "options",
    [
        "--binding direct",
        "--binding pyfuse3",
        "--uncached",
        "--cache-metadata --cache-dir /mnt/cache",
        "--squash all",
        "--write-back",
    ],
)
def test_a_mount_reads_and_writes(namespace: Namespace, fs: Client, options: str) -> None:
    namespace.mount("--subdir", "/w", *options.split())
    namespace.shell(f"{READ}; {WRITE}")
    check_written(fs)
    if options != "--write-back":  # such a mount is the only writer
        fs.write_bytes("/w/old/numbers", b"from elsewhere")
        assert namespace.shell("cat $M/old/numbers") == "from elsewhere"
    namespace.unmount()


@pytest.mark.parametrize("options", ["--read-only --subdir /w", "--snapshot s"])
def test_a_mount_only_reads(namespace: Namespace, fs: Client, options: str) -> None:
    fs.snapshots.create("/w", name="s")
    namespace.mount(*options.split())
    namespace.shell(READ)
    assert "Read-only" in namespace.run("mkdir", f"{namespace.directory}/new").stderr
    namespace.unmount()


def test_absent_names_are_remembered_from_linux_6_6(namespace: Namespace, fs: Client) -> None:
    options = ("--subdir", "/w", "--absent-ttl", "60")
    if RELEASE < (6, 6):
        assert "6.6" in namespace.run(*NOKV, "mount", str(namespace.directory), *options).stderr
        return
    namespace.mount(*options)
    namespace.shell(f"{READ}; {WRITE}")
    check_written(fs)
    namespace.unmount()


def test_a_new_process_takes_over_from_linux_6_9(namespace: Namespace, allow_logs) -> None:
    namespace.mount("--subdir", "/w")
    reload = namespace.run(*NOKV, "mount", "--reload", str(namespace.directory))
    assert (reload.returncode == 0) == (RELEASE >= (6, 9)), reload.stderr
    namespace.shell(READ)
    allow_logs("crashed with signal 9")
    namespace.shell(CRASH)
    if RELEASE < (6, 9):
        assert namespace.run("ls", f"{namespace.directory}/old").returncode
        namespace.mount("--subdir", "/w")
    namespace.shell(READ)
    namespace.unmount()


def test_a_run_in_a_private_copy(namespace: Namespace, fs: Client) -> None:
    options = ("--from", "/w", "--on", str(namespace.directory), "--accept-if-ok")
    namespace.nokv("run", *options, "--", "sh", "-ec", f"M=$PWD; {READ}; {WRITE}")
    check_written(fs)
