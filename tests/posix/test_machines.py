"""Two mounts of one cluster, as on two machines."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests.posix.conftest import NOKV, Namespace

from nokv.host.mounts import PROCESS_XATTR
from nokv.local.cluster import LocalCluster

pytestmark = pytest.mark.fuse

SYNC = """
import os, sys

def sync():
    for top in sys.argv[1:3]:
        fd = os.open(top, os.O_RDONLY)
        os.fsync(fd)
        os.close(fd)
"""
"""Commits what write-back has in memory. A plain mount ignores it."""

READER = """
import os, sys
fd = os.open(sys.argv[1], os.O_RDONLY)
print(os.pread(fd, 9, 0), flush=True)
while os.pread(fd, 9, 0) == b"old":
    os.fstat(fd)
print(os.pread(fd, 9, 0))
"""

REPLACED = """
import concurrent.futures, mmap, os, sys, nokv
path, stored = sys.argv[1] + "/weights", os.environ["TOP"] + "/weights"

def contents(number):
    return bytes([number]) * (300_000 + 5000 * (number % 7))

def read_again():
    while True:
        with open(path, "rb", buffering=0) as file:
            data = b""
            while piece := file.read(100_000):
                data += piece
                os.stat(path)
        assert data == contents(data[0]), (len(data), set(data))
        if data[0] == 60:
            return

with nokv.connect_sync() as fs, concurrent.futures.ThreadPoolExecutor() as pool:
    fs.write_bytes(stored, contents(0))
    with open(path, "rb") as file:
        mapped = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
    readers = [pool.submit(read_again) for _ in range(3)]
    for number in range(1, 61):
        fs.write_bytes(stored, contents(number))
        with open(path, "rb") as file:
            print(file.read() == contents(number))
    for one in readers:
        one.result()
    print(mapped[:] == contents(0))
"""

LOCKED = """
import fcntl, itertools, os, pathlib, shutil, struct, sys

def by_description(fd, command):
    fcntl.fcntl(fd, command, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0))

LOCKS = {
    "flock": lambda fd: fcntl.flock(fd, fcntl.LOCK_EX),
    "flock at once": lambda fd: fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB),
    "fcntl": lambda fd: fcntl.lockf(fd, fcntl.LOCK_EX),
    "description": lambda fd: by_description(fd, fcntl.F_OFD_SETLK),
}

def make(path):
    path.parent.mkdir(exist_ok=True)
    path.write_text("new")
    return path

CHANGES = {
    "append": lambda path: open(path, "ab", 0).write(b"more"),
    "chmod": lambda path: path.chmod(0o600),
    "chown": lambda path: os.chown(path, 7, 8),
    "utime": lambda path: os.utime(path, (5, 6)),
    "link": lambda path: os.link(path, f"{path}.2"),
    "unlink": lambda path: path.unlink(),
    "rename": lambda path: path.rename(f"{path}.2"),
    "rename over": lambda path: make(path.with_name("new")).rename(path),
    "again": lambda path: (path.unlink(), make(path)),
    "directory moved": lambda path: (path.parent.rename(f"{path.parent}.2"), make(path)),
    "directory removed": lambda path: (shutil.rmtree(path.parent), make(path)),
}

def attributes(place):
    try:
        found = os.stat(place)
    except FileNotFoundError:
        return None
    return found[:2], found[3:7], found.st_atime_ns, found.st_mtime_ns

for number, (lock, change) in enumerate(itertools.product(LOCKS, CHANGES)):
    here, there = (pathlib.Path(one, f"locked-{number}", "file") for one in sys.argv[1:])
    here.parent.mkdir()
    fd = os.open(here, os.O_RDWR | os.O_CREAT)
    sync()
    other = os.open(there, os.O_RDONLY)
    for place in (here, here, here, fd):  # the kernel keeps the name and the attributes
        attributes(place)
    CHANGES[change](there)
    sync()
    LOCKS[lock](fd)
    if (attributes(fd), attributes(here)) != (attributes(other), attributes(there)):
        print(lock, change, *map(attributes, (fd, other, here, there)))
    os.close(fd)
    os.close(other)
"""

SENT = """
import ctypes, os, pathlib, sys
from nokv.host.mounts import call as call_c
here, there = (pathlib.Path(one, "log") for one in sys.argv[1:])

def send(source, target):
    return os.sendfile(target, source, None, 1 << 20)

def copy(source, target):
    return call_c("copy_file_range", "", source, None, target, None, ctypes.c_size_t(1 << 20), 0)

for call in (send, copy):
    here.write_bytes(b"a" * 1000)
    here.read_bytes()
    sync()
    with there.open("ab") as file:
        file.write(b"b" * 50_000)
    sync()
    source = os.open(here, os.O_RDONLY)  # Python's `open` would ask for the size
    target = os.open(f"{here}.copy", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    while call(source, target):
        pass
    os.close(source)
    os.close(target)
    print(pathlib.Path(f"{here}.copy").read_bytes() == b"a" * 1000 + b"b" * 50_000)
"""

GROWING = """
import contextlib, pathlib, sys
here, there = (pathlib.Path(one) for one in sys.argv[1:])

def sizes(before, see, after):
    found = set()
    for number in range(5):
        (here / f"gone{number}").write_text("x")
        sync()
        (there / f"gone{number}").stat()
        (here / f"gone{number}").unlink()
        with contextlib.suppress(FileNotFoundError):
            (there / f"gone{number}").read_text()
        (here / "grown").write_bytes(before)
        sync()
        see(there / "grown")
        (here / "grown").write_bytes(after)
        sync()
        found.add(len((there / "grown").read_bytes()))
    print(sorted(found))

sizes(b"", pathlib.Path.stat, bytes(7000))
sizes(b"old", pathlib.Path.read_bytes, bytes(7000))
sizes(b"old", lambda path: list(path.parent.iterdir()), bytes(7000))
sizes(bytes(7000), pathlib.Path.stat, b"new")
"""

REPLACING = """
import os, pathlib, sys
here, there = (pathlib.Path(one) for one in sys.argv[1:])
for number in range(10):
    name = f"v{number}"
    (here / name).mkdir()
    (here / name / name).write_text(name)
    (here / "file").symlink_to(f"{name}/{name}")
    os.rename(here / "file", here / "latest")
    (here / "folder").symlink_to(name)
    os.rename(here / "folder", here / "current")
    if number:
        os.rename(here / "same", here / f"old{number}")
    os.rename(here / name, here / "same")
    (here / name).symlink_to("same")
    sync()
    assert os.readlink(there / "latest") == f"{name}/{name}"
    assert (there / "latest").read_text() == name
    assert os.listdir(there / "current") == os.listdir(there / "same") == [name]
print("right")
"""

PAUSED = """
import os, pathlib, signal, subprocess, sys, time
here, there = (pathlib.Path(one) for one in sys.argv[1:3])
mount = int(os.getxattr(here, sys.argv[3]))
(there / "log").write_text("old")
sync()
for _ in range(6):  # then the kernel uses the name without asking
    (here / "log").stat()
(there / "log").rename(there / "log.1")
(there / "log").write_text("new")
sync()
os.kill(mount, signal.SIGSTOP)
reader = subprocess.Popen(["cat", here / "log"])
time.sleep(2.5)  # longer than the name is valid
os.kill(mount, signal.SIGCONT)
sys.exit(reader.wait())
"""

COUNTER = """
import fcntl, mmap, os, sqlite3, sys
path = sys.argv[1]
with open(path + "/counter", "r+b") as file, open(path + "/mapped", "r+b") as other:
    page = mmap.mmap(other.fileno(), 8)
    for _ in range(40):
        fcntl.lockf(file, fcntl.LOCK_EX)
        number = int(os.pread(file.fileno(), 9, 0))
        os.pwrite(file.fileno(), b"%d" % (number + 1), 0)
        fcntl.lockf(file, fcntl.LOCK_UN)
        fcntl.flock(other, fcntl.LOCK_EX)
        page[:] = (int.from_bytes(page[:], "little") + 1).to_bytes(8, "little")
        fcntl.flock(other, fcntl.LOCK_UN)
database = sqlite3.connect(path + "/db", timeout=200, isolation_level=None)
for _ in range(20):
    database.execute("update t set a = a + 1")
"""

WAITER = """
import fcntl, os, signal, sys
def give_up(*_): raise TimeoutError
signal.signal(signal.SIGALRM, give_up)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
for lock in fcntl.lockf, fcntl.flock:
    file = open(sys.argv[1], "r+b")
    lock(file, fcntl.LOCK_EX)
    child = os.fork()
    if child == 0:
        file = open(sys.argv[1], "r+b")
        signal.setitimer(signal.ITIMER_REAL, 0.1)
        try:
            lock(file, fcntl.LOCK_EX)
        except TimeoutError:
            os.kill(os.getppid(), signal.SIGUSR1)
            lock(file, fcntl.LOCK_EX)
        os._exit(1)
    signal.sigwait([signal.SIGUSR1])
    os.kill(child, signal.SIGKILL)
    os.wait()
    lock(file, fcntl.LOCK_UN)
    with open(sys.argv[1], "r+b") as other:
        lock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
"""


@pytest.mark.more
def test_an_open_file_shows_what_another_machine_writes(mount: Namespace) -> None:
    """Also if the size remains the same, so that the kernel notices nothing by itself."""
    nokv = " ".join(NOKV)
    mount.shell(f"""printf old > $M/f; mkdir /mnt/other
        {nokv} mount /mnt/other $OPTIONS --daemon --log {mount.log}.2""")
    command = (sys.executable, "-c", READER, f"{mount.directory}/f")
    with mount.start(*command, stdout=subprocess.PIPE) as reader:
        assert reader.stdout is not None
        assert reader.stdout.readline() == "b'old'\n"
        mount.shell("printf new | dd of=/mnt/other/f conv=notrunc status=none")
        assert reader.communicate(timeout=60)[0] == "b'new'\n"
    mount.shell(f"{nokv} umount /mnt/other")


@pytest.mark.mount
def test_readers_keep_a_file_that_a_publish_replaces(mount: Namespace) -> None:
    done = mount.run(sys.executable, "-c", REPLACED, str(mount.directory))
    assert done.stdout.split() == ["True"] * 61, done.stderr


def test_a_file_that_has_grown_is_read_whole(mount: Namespace) -> None:
    """Also if the kernel still knows the old size, or the name was missing just before."""
    nokv = " ".join(NOKV)
    mount.shell(f"mkdir /mnt/other; {nokv} mount /mnt/other $OPTIONS --daemon --log {mount.log}.2")
    done = mount.run(sys.executable, "-c", SYNC + GROWING, str(mount.directory), "/mnt/other")
    assert done.stdout.split() == ["[7000]", "[7000]", "[7000]", "[3]"], done.stderr
    done = mount.run(sys.executable, "-c", SYNC + SENT, str(mount.directory), "/mnt/other")
    assert done.stdout.split() == ["True", "True"], done.stderr
    mount.shell(f"{nokv} umount /mnt/other")


@pytest.mark.mount
def test_replaced_links_and_directories_are_seen_at_once(mount: Namespace) -> None:
    """Although the kernel still knows what was there before."""
    nokv = " ".join(NOKV)
    mount.shell(
        f"mkdir -p $M/r /mnt/other; {nokv} mount /mnt/other $OPTIONS --daemon --log {mount.log}.2"
    )
    places = (f"{mount.directory}/r", "/mnt/other/r")
    done = mount.run(sys.executable, "-c", SYNC + REPLACING, *places)
    assert done.stdout == "right\n", done.stderr
    mount.shell(f"{nokv} umount /mnt/other")


@pytest.mark.mount
def test_a_mount_that_stood_still_opens_the_present_file(mount: Namespace) -> None:
    """Although the name in its oldest request is not valid any more."""
    nokv = " ".join(NOKV)
    mount.shell(f"mkdir /mnt/other; {nokv} mount /mnt/other $OPTIONS --daemon --log {mount.log}.2")
    places = (str(mount.directory), "/mnt/other")
    done = mount.run(sys.executable, "-c", SYNC + PAUSED, *places, PROCESS_XATTR)
    assert done.stdout == "new", done.stderr
    mount.shell(f"{nokv} umount /mnt/other")


def test_two_machines_count_under_locks(mount: Namespace) -> None:
    """With write(2), through a mapping, and in a sqlite database."""
    nokv = " ".join(NOKV)
    mount.shell(f"""mkdir $M/locks /mnt/other; cd $M/locks
        printf 0 > counter; head -c 8 /dev/zero > mapped
        {sys.executable} -c 'import sqlite3
database = sqlite3.connect("db", isolation_level=None)
database.execute("create table t(a)"); database.execute("insert into t values (0)")'
        {nokv} mount /mnt/other $OPTIONS --daemon --log {mount.log}.2""")
    places = (f"{mount.directory}/locks", "/mnt/other/locks")
    counting = [mount.start(sys.executable, "-c", COUNTER, place) for place in places]
    assert [one.wait(timeout=200) for one in counting] == [0, 0]
    found = mount.shell(f"""cd /mnt/other/locks; cat counter; od -An -td8 mapped
        {sys.executable} -c 'import sqlite3
database = sqlite3.connect("db")
print(*database.execute("select a from t"), *database.execute("pragma integrity_check"))'""")
    assert found.split() == ["80", "80", "(40,)", "('ok',)"]
    mount.shell(f"{nokv} umount /mnt/other")


@pytest.mark.mount
def test_a_lock_shows_the_present_file_and_path(mount: Namespace) -> None:
    nokv = " ".join(NOKV)
    mount.shell(
        f"mkdir /mnt/other; {nokv} mount /mnt/other $OPTIONS --daemon --uncached"
        f" --log {mount.log}.2"
    )
    done = mount.run(sys.executable, "-c", SYNC + LOCKED, str(mount.directory), "/mnt/other")
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    mount.shell(f"{nokv} umount /mnt/other")


@pytest.mark.more
def test_signals_end_a_wait_for_a_lock(mount: Namespace) -> None:
    """A killed program leaves the queue: otherwise nobody would ever get the lock again."""
    mount.shell("touch $M/waits")
    done = mount.run(sys.executable, "-c", WAITER, f"{mount.directory}/waits")
    assert done.returncode == 0, done.stderr


@pytest.mark.mount
def test_tail_follows_the_log_of_another_machine(mount: Namespace) -> None:
    """Line by line, and also to the next file after the log was rotated."""
    nokv = " ".join(NOKV)
    mount.shell(f"""mkdir /mnt/other; echo 1 > $M/log
        {nokv} mount /mnt/other $OPTIONS --daemon --log {mount.log}.2""")
    # nsenter(1), which starts it, does not pass on signals.
    tail = ("setpriv", "--pdeathsig", "TERM", "tail", "--lines=+1", "--follow=name")
    tail += ("--max-unchanged-stats=1",)
    with mount.start(*tail, f"{mount.directory}/log", stdout=subprocess.PIPE) as reader:
        assert reader.stdout is not None
        assert reader.stdout.readline() == "1\n"
        for script in ("echo 2 >> log", "echo 3 >> log", "mv log old; echo 4 > log"):
            mount.shell(f"cd /mnt/other; {script}")
            assert reader.stdout.readline() == f"{script.partition('echo ')[2][0]}\n"
        reader.terminate()
    mount.shell(f"{nokv} umount /mnt/other")


@pytest.mark.mount
@pytest.mark.skipif(shutil.which("vim") is None, reason="vim is not installed")
def test_vim_asks_before_it_overwrites_what_another_machine_has_saved(mount: Namespace) -> None:
    """If that was a second ago: the kernel may use attributes for so long."""
    nokv = " ".join(NOKV)
    mount.shell(f"""mkdir /mnt/other; echo old > $M/text
        {nokv} mount /mnt/other $OPTIONS --daemon --log {mount.log}.2""")
    edit = """vim -N -u NONE -i NONE -es -c 'normal Gomine' \
        -c 'call system("sleep 1; echo theirs >> /mnt/other/text")' -c w -c q! text"""
    for answer, text in ("n", "old\ntheirs\n"), ("y", "old\ntheirs\nmine\n"):
        mount.shell(f"cd $M; echo {answer} | {edit}")
        assert mount.shell("cat $M/text; cat /mnt/other/text") == text * 2
    mount.shell(f"{nokv} umount /mnt/other")


@pytest.mark.mount
def test_new_names_in_a_directory_that_another_machine_has_replaced(mount: Namespace) -> None:
    """The kernel of the second one still knows the old directory."""
    nokv = " ".join(NOKV)
    script = f"""mkdir /mnt/other $M/out; touch $M/file
        {nokv} mount /mnt/other $OPTIONS --daemon --log {mount.log}.2 {" ".join(mount.binding)} >&2
        cd /mnt/other; n=0
        for remove in "rm -r $M/out" "mv --backup=t -T $M/out $M/old"; do
            for make in mkdir mkfifo touch "ln -s file" "ln file"; do
                stat out > /dev/null; $remove; mkdir $M/out; sync $M
                n=$((n + 1)); $make out/$n; sync .; ls $M/out
            done
        done
        cd /; {nokv} umount /mnt/other"""
    assert mount.shell(script).split() == [str(number) for number in range(1, 11)]


@pytest.mark.more
@pytest.mark.parametrize("user", ["", "setpriv --reuid 1000 --regid 1000 --clear-groups"])
def test_two_machines_remove_one_tree(tmp_path: Path, user: str) -> None:
    script = f"""mkdir /mnt/b; {" ".join(NOKV)} mount /mnt/b --daemon; chmod 777 $M
        for round in 1 2 3; do
            {user} sh -ec 'cd $M; mkdir -p tree/1/2/3/4/5/6; for top in $(find tree); do
                for n in 1 2 3 4; do mkdir $top/d$n; touch $top/d$n/f $top/f$n; done; done'
            {user} rm -rf /mnt/b/tree & {user} rm -rf $M/tree; wait $!
            test ! -e $M/tree
        done"""
    with LocalCluster.start(1) as cluster, Namespace(cluster.addresses, tmp_path) as namespace:
        namespace.mount()
        namespace.shell(script)


SAME_NAME = """
import os, sys
os.chdir(sys.argv[1])
own, data = f"new-{os.getpid()}", b"x" * 9000
for _ in range(int(sys.argv[2])):
    with open(own, "wb") as file:
        file.write(data)
    os.rename(own, "cache")
    os.symlink("cache", own)
    os.rename(own, "latest")
    os.chmod("latest", 0o644)
    os.utime("cache")
    assert os.readlink("latest") == "cache"
    with open("latest", "rb") as file:
        assert file.read() == data
"""


@pytest.mark.mount
def test_ranks_replace_one_file_and_a_link_to_it(tmp_path: Path) -> None:
    with LocalCluster.start(1) as cluster, Namespace(cluster.addresses, tmp_path) as namespace:
        namespace.mount()
        namespace.shell(f"mkdir /mnt/b; {' '.join(NOKV)} mount /mnt/b --daemon")
        places = [str(namespace.directory), "/mnt/b"] * 4
        ranks = [namespace.start(sys.executable, "-c", SAME_NAME, one, "100") for one in places]
        assert [rank.wait(240) for rank in ranks] == [0] * len(ranks)
