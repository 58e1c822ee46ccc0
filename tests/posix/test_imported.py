"""Imported files through a mount."""

from __future__ import annotations

import random
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from tests.posix.conftest import RELEASE, Namespace
from tests.stores.buckets import Bucket

import nokv
from nokv.local.cluster import LocalCluster
from nokv.testing.s3server import S3Server

pytestmark = [pytest.mark.fuse, pytest.mark.mount, pytest.mark.s3]

LARGE = random.Random(1).randbytes(70_000_000)
"""It has two chunks."""
FILES = {"large": LARGE, "medium": LARGE[:9_000_000], "d/small": b"one\n", "empty": b""}

SESSION = """
import mmap, os, random, sys, time
from pathlib import Path
os.chdir(os.environ["M"])
LARGE = random.Random(1).randbytes(70_000_000)

def until(condition):
    end = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.02)

for line in sys.stdin:
    try:
        exec(eval(line))
        print("done", flush=True)
    except Exception as error:
        print(repr(error), flush=True)
"""

READ_ALL = """
assert Path("d/small").read_bytes() + Path("empty").read_bytes() == b"one\\n"
with open("large", "rb") as file:
    for at in [2**26 - 9, *random.Random(2).sample(range(len(LARGE)), 20)]:
        assert os.pread(file.fileno(), 5000, at) == LARGE[at : at + 5000]
    assert file.read() == LARGE
with open("medium", "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as pages:
    assert pages[:] == LARGE[:9_000_000]
"""

PATCHED = 'LARGE[:4_194_303] + b"new" + LARGE[4_194_306:8_000_000] + b"end"'
EIO = "OSError(5, 'Input/output error')"


class Imported:
    """An imported directory, and a program that works in its mount."""

    def __init__(self, space: Namespace, bucket: Bucket, path: str) -> None:
        self.space, self.bucket, self.path = space, bucket, path
        self._program: subprocess.Popen[str] | None = None

    def mount(self, *options: str) -> None:
        self.space.mount(*(() if "--snapshot" in options else ("--subdir", self.path)), *options)
        pipe = subprocess.PIPE
        self._program = self.space.start(sys.executable, "-c", SESSION, stdin=pipe, stdout=pipe)

    def unmount(self) -> None:
        if self._program is not None:
            self._program.communicate()
            self._program = None
            self.space.unmount()

    def do(self, code: str, outcome: str = "done") -> None:
        assert self._program is not None
        print(repr(code), file=self._program.stdin, flush=True)
        assert self._program.stdout.readline().strip() == outcome, self.space.log.read_text()

    def again(self, *options: str) -> None:
        self.space.nokv("import", self.bucket.url, self.path, *options)


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster.start(1) as found:
        yield found


@pytest.fixture
def data(
    request: pytest.FixtureRequest,
    cluster: LocalCluster,
    s3: S3Server,
    tmp_path: Path,
    check_log: Callable[..., None],
) -> Iterator[Imported]:
    bucket = Bucket(s3, versions=getattr(request, "param", False))
    bucket.change({**FILES})
    path = f"/{tmp_path.name}"
    with nokv.connect_sync(cluster.addresses, token=cluster.folder.token) as fs:
        fs.sources.import_tree(bucket.url, path, endpoint=bucket.s3.meta.endpoint_url)
    with Namespace(cluster.addresses, tmp_path) as space:
        check_log(space.log)
        found = Imported(space, bucket, path)
        yield found
        found.unmount()
    bucket.check()


@pytest.mark.parametrize("options", [(), ("--cache-metadata",), ("--write-back",)], ids=str)
@pytest.mark.allow_logs("after it was imported")
def test_reads_writes_refresh_and_copy(data: Imported, options: tuple[str, ...]) -> None:
    bucket = data.bucket
    more = dict.fromkeys(("changed", "patched", "idle", "open"), FILES["medium"])
    bucket.change({**more})
    data.again("--refresh")
    data.mount(*options)
    data.do(READ_ALL)
    data.do("""
with open("patched", "r+b") as file:
    os.pwrite(file.fileno(), b"new", 4_194_303)
    file.truncate(8_000_000)
with open("patched", "ab") as file:
    file.write(b"end")
    file.flush()
    os.fsync(file.fileno())
""")
    data.do(f'assert Path("patched").read_bytes() == {PATCHED}')

    bucket.change({"changed": b"other" + FILES["medium"][5:]})
    data.do('Path("changed").read_bytes()', EIO)
    assert "nokv import --refresh" in data.space.log.read_text()
    bucket.change({"d/small": b"two\n", "d/new": b"new\n", "empty": None})
    data.again("--refresh")
    data.do("""
assert Path("changed").read_bytes() == b"other" + LARGE[5:9_000_000]
assert Path("d/small").read_bytes() + Path("d/new").read_bytes() == b"two\\nnew\\n"
until(lambda: not Path("empty").exists())
held, idle = open("open", "rb", buffering=0), open("idle", "rb").close()
assert held.read(10) == LARGE[:10]
""")

    data.again("--copy")
    bucket.change(dict.fromkeys([*FILES, *more, "d/new"]))
    data.do("""
assert Path("idle").read_bytes() == LARGE[:9_000_000]
assert held.readall() == LARGE[10:9_000_000]
held.close()
""")
    data.unmount()
    data.mount()
    data.do(f'assert Path("patched").read_bytes() == {PATCHED}')


@pytest.mark.parametrize("data", [True], ids=["versions"], indirect=True)
@pytest.mark.parametrize("options", [(), ("--copy",)])
def test_a_reader_never_mixes_two_versions_of_an_object(data: Imported, options) -> None:
    data.bucket.change({"open": LARGE})
    data.again("--refresh", *options)
    data.mount()
    data.do('held = open("open", "rb", buffering=0); assert held.read(10) == LARGE[:10]')
    data.do('tail = open("d/small", "rb", buffering=0); assert tail.read() == b"one\\n"')
    data.do(f'import nokv; nokv.connect_sync().append("{data.path}/d/small", b"2")')
    data.do('until(lambda: os.fstat(tail.fileno()).st_size == 5); assert tail.read() == b"2"')
    data.bucket.change({"open": LARGE[::-1]})
    data.again("--refresh", *options)
    data.do('assert Path("open").read_bytes() == LARGE[::-1]')
    data.do("assert held.readall() == LARGE[10:]")


@pytest.mark.allow_logs("after it was imported")
def test_the_disk_cache_and_a_mounted_snapshot(data: Imported, tmp_path: Path) -> None:
    cache = tmp_path / "cache"
    data.space.set_variable("NOKV_CACHE_DIR", str(cache))
    data.space.nokv("snapshot", "create", data.path, "--name", "imported")
    data.space.nokv("warm", data.path)
    entries = [one for one in cache.rglob("*") if "foreign-" in one.name]
    assert entries
    for entry in entries:
        with entry.open("r+b") as file:
            file.write(b"damaged")
    data.mount("--snapshot", "imported")
    data.do(READ_ALL)
    data.unmount()

    data.space.nokv("warm", data.path)
    data.bucket.change(dict.fromkeys(FILES))
    for options in ((), ("--snapshot", "imported")):
        data.mount(*options)
        data.do(READ_ALL)
        data.unmount()
    shutil.rmtree(cache)
    data.mount("--snapshot", "imported")
    data.do('Path("medium").read_bytes()', EIO)
    assert "nokv import --refresh" in data.space.log.read_text()


@pytest.mark.parametrize(
    "options", [("--merge-if-ok",), ("--accept-if-ok", "--write-back")], ids=str
)
def test_a_directory_can_be_refreshed_after_a_run(data: Imported, options: tuple[str, ...]) -> None:
    place = ("--from", data.path, "--on", str(data.space.directory))
    data.space.nokv(
        "run", *place, *options, "--", "sh", "-ec", "echo two >>d/small; mv medium moved"
    )
    data.bucket.change({"new": b"new"})
    data.again("--refresh")
    data.mount()
    data.do("""
assert sorted(os.listdir()) == ["d", "empty", "large", "moved", "new"]
assert Path("d/small").read_bytes() == b"one\\ntwo\\n"
assert Path("moved").read_bytes() == LARGE[:9_000_000]
""")


@pytest.mark.skipif(RELEASE < (6, 9), reason="the kernel cannot resend requests")
def test_an_open_file_survives_a_reload(data: Imported) -> None:
    data.mount()
    data.do('held = open("large", "rb", buffering=0); assert held.read(10) == LARGE[:10]')
    data.space.nokv("mount", "--reload", str(data.space.directory))
    data.do("assert held.readall() == LARGE[10:]")
