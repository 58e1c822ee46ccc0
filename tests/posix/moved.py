"""System calls right after another machine has changed their file or moved its directory.

Arguments: a directory in a mount, its path in the volume, and the uid that makes the calls.
"""

# ruff: noqa: PTH101, PTH102, PTH103, PTH104, PTH106, PTH108, PTH115, PTH116, PTH208, PTH211
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir, suppress
from itertools import count

import nokv
from nokv.types.values import Caller

CHANGES = {
    "unlink": lambda d: os.unlink(f"{d}/x"),
    "rmdir": lambda d: os.rmdir(f"{d}/sub"),
    "rename": lambda d: os.rename(f"{d}/x", f"{d}/y"),
    "rename out": lambda d: os.rename(f"{d}/x", f"{d}/../../y"),
    "rename over": lambda d: os.rename(f"{d}/../../other", f"{d}/x"),
    "rename down": lambda d: os.rename(f"{d}/x", f"{d}/unseen/y"),
    "link out": lambda d: os.link(f"{d}/x", f"{d}/../../y"),
    "link in": lambda d: os.link(f"{d}/../../other", f"{d}/y"),
    "create": lambda d: os.close(os.open(f"{d}/y", os.O_CREAT)),
    "empty": lambda d: os.close(os.open(f"{d}/link", os.O_WRONLY | os.O_TRUNC)),
    "mkdir": lambda d: os.mkdir(f"{d}/y"),
    "mknod": lambda d: os.mkfifo(f"{d}/y"),
    "symlink": lambda d: os.symlink("x", f"{d}/y"),
    "truncate": lambda d: os.truncate(f"{d}/x", 0),
    "chmod": lambda d: os.chmod(f"{d}/x", 0o600),
    "chmod of a directory": lambda d: os.chmod(d, 0o700),
    "chown": lambda d: os.chown(f"{d}/x", UID, -1),
    "lchown": lambda d: os.lchown(f"{d}/link", UID, -1),
    "utime": lambda d: os.utime(f"{d}/x", (1, 1)),
    "setxattr": lambda d: os.setxattr(f"{d}/sub", "user.b", b"1"),
    "removexattr": lambda d: os.removexattr(f"{d}/x", "user.a"),
}
HERE, THERE, UID = sys.argv[1], sys.argv[2], int(sys.argv[3])
NUMBERS = count()


def fill(path, data):
    fs.mkdir(f"{path}/d/sub", parents=True)
    fs.write_bytes(f"{path}/d/x", data)
    fs.setxattr(f"{path}/d/x", "user.a", b"1")
    fs.symlink("x", f"{path}/d/link")


class Site:
    """A directory `tmp/d`, whose names the kernel knows."""

    def __init__(self):
        number = next(NUMBERS)
        self.there, self.here = f"{THERE}/{number}", f"{HERE}/{number}"
        self.d = f"{self.here}/tmp/d"
        fill(f"{self.there}/tmp", b"old")
        fill(f"{self.there}/new", b"longer")
        fs.write_bytes(f"{self.there}/other", b"")
        for name in os.listdir(self.d) * 3:
            os.lstat(f"{self.d}/{name}")
        os.stat(f"{self.here}/new")
        for name in "tmp", "new":
            fs.mkdir(f"{self.there}/{name}/d/unseen")

    def move(self, *, replaces=False):
        """Return once the move is visible. Its answer would wait until the names have expired."""
        for old, new in [("tmp", "final"), ("new", "tmp")][: 1 + replaces]:
            answer = movers.submit(fs.rename, f"{self.there}/{old}", f"{self.there}/{new}")
            while not fs.exists(f"{self.there}/{new}"):
                assert not (answer.done() and answer.exception())

    def state(self, name):
        path = f"{self.there}/{name}/d"
        return [fs.lstat(f"{path}/{one}").ctime_ns for one in (".", *fs.listdir(path))]


def is_absent(call, *arguments):
    with suppress(FileNotFoundError):
        call(*arguments)
        return False
    return True


def stat():
    site = Site()
    fs.append(f"{site.there}/tmp/d/x", b"!")
    assert os.stat(f"{site.d}/x").st_size == 4
    site.move(replaces=True)
    assert os.stat(f"{site.d}/x").st_size == 6
    site = Site()
    site.move(replaces=True)
    fs.unlink(f"{site.there}/final/d/x")
    assert os.stat(f"{site.d}/x").st_size == 6
    site = Site()
    site.move()
    assert not os.access(f"{site.d}/x", os.R_OK)


def wrong_paths():
    for title, change in CHANGES.items():
        for replaces in False, True:
            site = Site()
            held = [os.open(f"{site.d}/{one}", os.O_RDONLY) for one in (".", "x") if replaces]
            before, new = site.state("tmp"), site.state("new")
            site.move(replaces=replaces)
            assert is_absent(change, site.d) != replaces, (title, replaces)
            for fd in held:
                os.close(fd)
            assert site.state("final") == before, title
            assert not replaces or site.state("tmp") != new, title


def removed():
    site = Site()
    fs.remove_tree(f"{site.there}/tmp")
    os.makedirs(f"{site.d}/sub", exist_ok=True)
    for _ in range(3):
        os.stat(f"{site.d}/sub")
    fs.rmdir(f"{site.there}/tmp/d/sub")
    fs.write_bytes(f"{site.there}/tmp/d/sub", b"")
    os.close(os.open(f"{site.d}/sub", os.O_WRONLY))


def entering():
    site = Site()
    fs.rename(f"{site.there}/tmp", f"{site.there}/final")
    assert is_absent(os.chdir, site.d)
    site = Site()
    os.rename(site.d, own := f"{site.here}/new/own")
    fs.rename(f"{site.there}/new/own", f"{site.there}/final")
    assert is_absent(os.chdir, own)


def leaving():
    with chdir((site := Site()).d):
        fs.rename(f"{site.there}/tmp/d", f"{site.there}/final")
        os.stat("x")
        assert os.readlink("/proc/self/cwd") == f"{site.here}/final"
        os.unlink("../other")


def descriptors():
    for name in ".", "x":
        site = Site()
        fd = os.open(f"{site.d}/{name}", os.O_RDONLY)
        site.move()
        os.fchmod(fd, 0o700)
        os.setxattr(fd, "user.b", b"1")
        os.utime(fd, (1, 1))
        assert os.fstat(fd).st_mtime == 1
        os.close(fd)


def working_directories():
    preparing = threading.Lock()

    def work(title):
        with preparing:
            site = Site()
            fd, before = os.open(site.d, os.O_PATH), site.state("tmp")
            site.move()
        CHANGES[title](f"/proc/self/fd/{fd}")
        assert is_absent(os.unlink, f"{site.d}/link"), title
        assert site.state("final") != before, title

    with ThreadPoolExecutor(len(CHANGES)) as pool:  # each waits for the end of the old name
        list(pool.map(work, CHANGES))
    with chdir((site := Site()).d):
        site.move()
        assert os.fstat(os.open("x", os.O_PATH)).st_size == os.stat("x").st_size == 3


with (
    nokv.connect_sync() as root,
    nokv.connect_sync(caller=Caller(UID, UID)) as fs,
    ThreadPoolExecutor(32) as movers,
):
    root.mkdir(THERE)
    root.chown(THERE, UID, UID)
    fill(f"{THERE}/imports", b"")
    os.seteuid(UID)
    for case in stat, wrong_paths, removed, entering, leaving, descriptors, working_directories:
        case()
