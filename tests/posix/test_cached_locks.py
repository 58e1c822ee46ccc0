"""SQLite on mounts of real nodes, while the mount with a cached lock runs, stops or dies."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from tests.cluster.builds import released_before, unpack_released
from tests.posix.conftest import NOKV, RELEASE, Namespace

from nokv.host.mounts import KEEPER_XATTR, PROCESS_XATTR
from nokv.local.cluster import LocalCluster
from nokv.types.formats import CACHED_LOCKS_FORMAT

pytestmark = [pytest.mark.fuse, pytest.mark.cluster, pytest.mark.mount, pytest.mark.timeout(400)]

PRELUDE = f"""
import fcntl, os, signal, sqlite3, struct, subprocess, sys
from concurrent.futures import ThreadPoolExecutor

server, keeper = (int(os.getxattr("/mnt/holder", x)) for x in {(PROCESS_XATTR, KEEPER_XATTR)})

def connect(mount, name, timeout=0):
    path = f"/mnt/{{mount}}/{{name}}"
    return sqlite3.connect(path, timeout, isolation_level=None, check_same_thread=False)

def create(name):
    db = connect("holder", name)
    db.execute("create table t(n)")
    return db

def insert(db):
    db.execute("insert into t select count(*) from t")

def count(db):
    assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
    rows = [n for n, in db.execute("select n from t")]
    assert rows == [*range(len(rows))]
    return len(rows)

def is_refused(db):
    try:
        insert(db)
    except sqlite3.OperationalError as error:
        assert error.sqlite_errorcode == sqlite3.SQLITE_BUSY
        return True
    return False

def is_free(fd):
    asked = struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0)
    return fcntl.fcntl(fd, fcntl.F_GETLK, asked)[0] == fcntl.F_UNLCK

def use(fd):
    for _ in range(4):
        fcntl.lockf(fd, fcntl.LOCK_EX)
        fcntl.lockf(fd, fcntl.LOCK_UN)

def open_(mount, name):
    return os.open(f"/mnt/{{mount}}/{{name}}", os.O_RDWR | os.O_CREAT)
"""

RUNNING = """
for mount in "new", "old":
    for is_held in False, True:
        name = f"{mount}-{is_held}"
        own, other = create(name), connect(mount, name)
        insert(own), insert(own)
        if is_held:
            own.execute("begin immediate")
        assert is_refused(other) == is_held
        own.commit()
        assert count(own) == 3 - is_held

        own, other = open_("holder", f"{name}.lock"), open_(mount, f"{name}.lock")
        use(own)
        if is_held:
            fcntl.lockf(own, fcntl.LOCK_SH)
        assert is_free(other) != is_held

def work(mount):
    db = connect(mount, "all", timeout=200)
    for _ in range(30):
        insert(db)

own = create("all")
list(ThreadPoolExecutor().map(work, ("holder", "new", "old")))
assert count(own) == 90
"""

RELOADED = """
own, other = open_("holder", "f"), open_("new", "f")
with subprocess.Popen([sys.executable, "-m", "nokv", "mount", "--reload", "/mnt/holder"]) as reload:
    use(own)
    fcntl.lockf(own, fcntl.LOCK_EX, 1, 0)
    while reload.poll() is None:
        fcntl.lockf(own, fcntl.LOCK_EX, 1, 5)
        fcntl.lockf(own, fcntl.LOCK_UN, 1, 5)
assert reload.returncode == 0 and not is_free(other)
fcntl.lockf(own, fcntl.LOCK_UN)
assert is_free(other)
"""

STALLED = """
own = {mount: create(mount) for mount in ("new", "old")}
others = [connect(mount, mount) for mount in own]
fd, tested = open_("holder", "f"), [open_(mount, "f") for mount in own]
for db in own.values():
    insert(db), insert(db)
for db in own.values():
    db.executescript("begin immediate; commit; begin immediate; commit")
use(fd)
is_killed = sys.argv[1] == "killed"
os.kill(*((keeper, signal.SIGKILL) if is_killed else (server, signal.SIGSTOP)))

signal.signal(signal.SIGALRM, signal.default_int_handler)
try:
    signal.setitimer(signal.ITIMER_REAL, 0.5)
    fcntl.lockf(tested[0], fcntl.LOCK_EX | fcntl.LOCK_NB)
except KeyboardInterrupt:
    pass

pool = ThreadPoolExecutor(4)
inserts = [pool.submit(insert, db) for db in others]
tests = [pool.submit(is_free, one) for one in tested]
for mount in own:
    os.mkdir(f"/mnt/{mount}/passes-{mount}")
assert not any(one.done() for one in tests)
print(flush=True)
assert [one.result() for one in inserts + tests] == [None, None, True, True]
if not is_killed:
    os.kill(server, signal.SIGCONT)
    for db in own.values():
        insert(db)
assert [count(db) for db in others] == [4 - is_killed] * 2
"""


@pytest.fixture
def cluster():
    with LocalCluster.start(3) as found:
        yield found


@pytest.fixture
def space(cluster: LocalCluster, tmp_path: Path):
    """Two mounts of this build, and one of the last release without cached locks."""
    build = unpack_released(tmp_path / "released", released_before(CACHED_LOCKS_FORMAT)[-1])
    with Namespace(cluster.addresses, tmp_path) as found:
        mount = f"{' '.join(NOKV)} mount --daemon --log {found.log}"
        found.shell(f"""mkdir /mnt/holder /mnt/new /mnt/old
            {mount} /mnt/holder --cache-locks
            {mount} /mnt/new --cache-locks --wait 15
            PYTHONPATH={build["PYTHONPATH"]} {mount} /mnt/old""")
        yield found


def test_a_running_holder_refuses_only_for_its_programs(space: Namespace) -> None:
    for script in (RUNNING, RELOADED) if RELEASE >= (6, 9) else (RUNNING,):
        done = space.run(sys.executable, "-c", PRELUDE + script)
        assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("fate", ["paused", "killed"])
def test_others_wait_for_a_stalled_holder(
    cluster: LocalCluster, space: Namespace, fate: str
) -> None:
    command = sys.executable, "-c", PRELUDE + STALLED, fate
    with space.start(*command, stdout=subprocess.PIPE) as program:
        if program.stdout.readline() and fate == "killed":
            cluster.kill(cluster.leader())
    assert program.returncode == 0
