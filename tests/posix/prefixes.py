"""Random programs, and the search for the prefixes of a program that explain a tree.

A local directory is the specification: programs are drawn on it, and repeated on it for the search.
"""

from __future__ import annotations

import itertools
import os
import random
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.posix.prefix_calls import Call, Calls, data_of, entries

from nokv.client.sync import Client

KIB: Final = 1024
PAGE: Final = 4096
SET_NS_MAX: Final = 10**18
"""Programs set only times before the year 2001. Later ones come from a clock, and differ."""
IDLE_S: Final = 1.4
"""After this pause, the mount has returned its delegation."""
SLOTS: Final = 5
SYNCS: Final = ("fsync", "sync_directory", "write_synced")

DIRECTORIES: Final = ("old", "old/deep", "old/empty", "other")
FILES: Final = {
    "empty": 0,
    "inline": 100,
    "old/inline": 3000,
    "old/packed": 50 * KIB,
    "old/deep/packed": 200 * KIB,
    "other/large": 1500 * KIB,
}
"""The sizes of the files that each program finds."""

WEIGHTS: Final = {
    "open": 12,
    "write": 20,
    "close": 6,
    "ftruncate": 3,
    "truncate": 2,
    "replace": 4,
    "mkdir": 5,
    "symlink": 2,
    "link": 3,
    "rename": 10,
    "unlink": 6,
    "rmdir": 3,
    "chmod": 3,
    "utime": 3,
    "look": 10,
    "pause": 1,
}
RARE: Final = {"hard": 2, "sync": 2, "large": 1.5, "many": 0.3, "idle": 0.4, "recall": 0.2}
"""Each program lacks some of these, because barriers hide the faults of long batches."""


class Entry(NamedTuple):
    """All of a path that is compared, except for a file's bytes."""

    mode: int
    size: int
    links: int
    first_name: str
    """The first path of the same inode."""
    set_mtime_ns: int | None
    target: str
    xattrs: dict[str, bytes]


class Tree(NamedTuple):
    """The state of a directory."""

    entries: dict[str, Entry]
    data: dict[str, bytes]


def _entry(mode: int, size: int, links: int, first_name: str, mtime_ns: int) -> Entry:
    size, links = (0, 0) if stat.S_ISDIR(mode) else (size, links)
    return Entry(mode, size, links, first_name, mtime_ns if mtime_ns < SET_NS_MAX else None, "", {})


def _local_entries(top: str) -> dict[str, Entry]:
    found, names = {}, dict[int, str]()
    for path, one in entries(top).items():
        at, first = f"{top}/{path}", names.setdefault(one.st_ino, path)
        keys = [key for key in os.listxattr(at, follow_symlinks=False) if key[:8] == "trusted."]
        found[path] = _entry(
            one.st_mode, one.st_size, one.st_nlink, first, one.st_mtime_ns
        )._replace(
            target=os.readlink(at) if stat.S_ISLNK(one.st_mode) else "",
            xattrs={key: os.getxattr(at, key) for key in keys},
        )
    return found


def local_tree(top: str) -> Tree:
    found = _local_entries(top)
    files = [path for path, one in found.items() if stat.S_ISREG(one.mode)]
    return Tree(found, {path: Path(top, path).read_bytes() for path in files})


def stored_tree(fs: Client, top: str) -> Tree:
    """Return what the cluster has below a directory."""
    tree, names = Tree({}, {}), dict[int, str]()

    def add(below: str) -> None:
        for name in sorted(fs.listdir(f"{top}/{below}")):
            path = below + name
            at = f"{top}/{path}"
            one = fs.lstat(at)
            first, is_link = names.setdefault(one.inode, path), stat.S_ISLNK(one.mode)
            tree.entries[path] = _entry(
                one.mode, one.size, one.nlink, first, one.mtime_ns
            )._replace(
                target=fs.readlink(at) if is_link else "",
                xattrs={} if is_link else {key: fs.getxattr(at, key) for key in fs.listxattr(at)},
            )
            if stat.S_ISREG(one.mode):
                tree.data[path] = fs.read_bytes(at)
            elif stat.S_ISDIR(one.mode):
                add(f"{path}/")

    add("")
    return tree


def fill(fs: Client, top: str) -> None:
    """Create the files that each program finds, in the cluster."""
    for path in ("", *DIRECTORIES):
        fs.mkdir(f"{top}/{path}".rstrip("/"))
        fs.chmod(f"{top}/{path}", 0o755)
    for path, size in FILES.items():
        fs.write_bytes(f"{top}/{path}", data_of(size, size))
        fs.chmod(f"{top}/{path}", 0o644)
    fs.link(f"{top}/old/packed", f"{top}/other/link")


class _Local(Calls):
    def pause(self, seconds: float) -> None:
        pass

    def recall(self) -> None:
        pass


@contextmanager
def local() -> Iterator[Calls]:
    """Yield a new local directory with the same files as after `fill`."""
    with tempfile.TemporaryDirectory() as top:
        for path in DIRECTORIES:
            Path(top, path).mkdir()
            Path(top, path).chmod(0o755)
        for path, size in FILES.items():
            Path(top, path).write_bytes(data_of(size, size))
            Path(top, path).chmod(0o644)
        os.link(f"{top}/old/packed", f"{top}/other/link")
        calls = _Local(top)
        try:
            yield calls
        finally:
            calls.close_all()


# ---------------------------------------------------------------- programs


class Program(NamedTuple):
    """Calls, and their results and final tree on a local directory."""

    calls: list[Call]
    results: list[Any]
    tree: Tree


def draw(seed: int, length: int) -> Program:
    """Return a program of at least so many calls, which closes its files at the end."""
    rng, calls, results = random.Random(seed), list[Call](), []
    weights = WEIGHTS | {kind: weight for kind, weight in RARE.items() if rng.random() < 0.6}
    with local() as directory:
        author = _Author(rng, directory)
        while len(calls) < length or directory.files:
            (kind,) = rng.choices(list(weights), list(weights.values()))
            for call in author.calls(kind if len(calls) < length else "close"):
                calls.append(call)
                results.append(directory.make(call))
        return Program(calls, results, local_tree(directory.top))


class _Author:
    """Chooses calls that fit the present state of a directory. Some are meant to fail."""

    def __init__(self, rng: random.Random, directory: Calls) -> None:
        self._rng = rng
        self._directory = directory
        self._numbers = itertools.count()
        self._flags: dict[int, int] = {}
        self._paths: dict[str, os.stat_result] = {}

    def calls(self, kind: str) -> Iterator[Call]:
        """Yield a few calls. The caller makes each one before it asks for the next."""
        self._paths = entries(self._directory.top)
        rng, slots = self._rng, sorted(self._directory.files)
        if kind in {"open", "replace", "many"}:
            yield from getattr(self, f"_{kind}")()
        elif kind in {"write", "large", "close", "ftruncate"} or (
            kind in {"sync", "look"} and rng.random() < 0.4
        ):
            if slots:
                yield self._on_file(kind, rng.choice(slots))
        else:
            yield self._on_names(kind)

    def _old(self, *kinds: int) -> str:
        """Return an existing path, most often one that is not among many of its kind."""
        paths = [
            p for p, one in self._paths.items() if stat.S_IFMT(one.st_mode) in kinds or not kinds
        ]
        if self._rng.random() < 0.8:
            paths = [path for path in paths if "many-" not in path]
        return self._rng.choice(paths or ["absent"])

    def _folder(self) -> str:
        return "." if self._rng.random() < 0.3 else self._old(stat.S_IFDIR)

    def _new(self) -> str:
        """Return a path that may exist. Names repeat, so that they are used again in one batch."""
        return f"{self._folder()}/{self._rng.choice('abcdefgh')}"

    def _size(self) -> int:
        return self._rng.randint(1, self._rng.choice((50, 50, PAGE, PAGE, 20 * KIB, 300 * KIB)))

    def _free_slot(self, slot: int) -> Iterator[Call]:
        if slot in self._directory.files:
            yield ["close", slot]

    def _open(self) -> Iterator[Call]:
        rng = self._rng
        slot = rng.randrange(SLOTS)
        yield from self._free_slot(slot)
        if rng.random() < 0.5:
            path, flags = self._new(), os.O_CREAT | os.O_EXCL
        else:
            path = self._old(stat.S_IFREG)
            flags = rng.choice((0, 0, os.O_CREAT, os.O_TRUNC, os.O_CREAT | os.O_TRUNC))
        self._flags[slot] = flags | rng.choices((0, os.O_APPEND, os.O_SYNC), (30, 10, 1))[0]
        yield ["open", slot, path, self._flags[slot]]

    def _file(self, path: str, size: int) -> Iterator[Call]:
        yield ["open", SLOTS, path, os.O_CREAT | os.O_EXCL]
        if SLOTS in self._directory.files:
            yield ["write", SLOTS, 0, next(self._numbers), size]
            yield ["close", SLOTS]

    def _replace(self) -> Iterator[Call]:
        new = f"{self._folder()}/new-{next(self._numbers)}"
        yield from self._file(new, self._size())
        yield ["rename", new, self._old(stat.S_IFREG)]

    def _many(self) -> Iterator[Call]:
        """Yield more changes than one batch takes, and remove most of the files again."""
        if any("many-" in path for path in self._paths):
            return
        folder = self._folder()
        paths = [f"{folder}/many-{number}" for number in range(self._rng.randint(30, 300))]
        for path in paths:
            yield from self._file(path, self._rng.randint(1, 2 * PAGE))
        yield from (["unlink", path] for path in paths[20:])

    def _on_file(self, kind: str, slot: int) -> Call:
        rng, size = self._rng, os.fstat(self._directory.files[slot]).st_size
        inside, behind = rng.randint(0, size), size + self._size()
        if kind in {"write", "large"}:
            offset = rng.choice((0, inside, inside, size, size, size, behind))
            length = self._size() if kind == "write" else rng.randint(300 * KIB, 6000 * KIB)
            flags = self._flags[slot]
            verb = "write_synced" if flags & os.O_SYNC else "write"
            return [
                verb,
                slot,
                size if flags & os.O_APPEND else offset,
                next(self._numbers),
                length,
            ]
        choices: dict[str, Call] = {
            "close": ["close", slot],
            "ftruncate": ["ftruncate", slot, rng.choice((0, inside, inside, behind))],
            "sync": ["fsync", slot],
            "look": ["pread", slot, inside, self._size()],
        }
        return choices[kind]

    def _on_names(self, kind: str) -> Call:
        rng, old, new = self._rng, self._old(), self._new()
        file, folder = self._old(stat.S_IFREG), self._old(stat.S_IFDIR)
        either, key = rng.choice((file, folder)), f"trusted.{rng.choice('xy')}"
        # Filesystems differ in whether truncate(2) to the present size changes the time.
        size = self._size()
        size += file in self._paths and size == self._paths[file].st_size
        choices: dict[str, list[Call]] = {
            "truncate": [["truncate", file, size]],
            "mkdir": [["mkdir", new]],
            "symlink": [["symlink", f"missing/{next(self._numbers)}", new]],
            "link": [["link", file, new], ["link", old, new]],
            "rename": [
                *(["rename", old, new], ["rename", file, new], ["rename", old, self._old()]),
                ["rename", file, self._old(stat.S_IFREG)],
                ["rename", folder, self._old(stat.S_IFDIR)],
            ],
            "unlink": [["unlink", file], ["unlink", old]],
            "rmdir": [["rmdir", folder]],
            "chmod": [["chmod", either, rng.choice((0o700, 0o755, 0o775, 0o500))]],
            "utime": [["utime", old, rng.randrange(SET_NS_MAX)]],
            "look": [
                *(["read", file], ["read", file], ["stat", old], ["stat", new]),
                *(["listdir", self._folder()], ["readlink", self._old(stat.S_IFLNK)]),
            ],
            "hard": [
                *(["setxattr", either, key, f"{next(self._numbers)}"], ["mkfifo", new]),
                ["removexattr", either, key],
            ],
            "sync": [["sync_directory", self._folder()]],
            "pause": [["pause", rng.uniform(0.01, 0.25)]],
            "recall": [["recall"]],
            "idle": [["pause", IDLE_S]],
        }
        return rng.choice(choices[kind])


# ---------------------------------------------------------------- the check


def differences(top: str, tree: Tree) -> list[str]:
    """Return the paths in which a local directory differs. Compare bytes only if all else fits."""
    found = _local_entries(top)
    return sorted(
        path for path in {*found, *tree.entries} if found.get(path) != tree.entries.get(path)
    ) or [path for path, data in tree.data.items() if Path(top, path).read_bytes() != data]


def _write_a_part(directory: Calls, call: Call, tree: Tree) -> bool:
    """Write as much of a call's bytes as the tree has, if the kernel may have cut it there."""
    _, slot, offset, seed, length = call
    if offset // PAGE == (offset + length - 1) // PAGE:
        return False
    fd = directory.files[slot]
    paths = [p for p, one in entries(directory.top).items() if os.path.samestat(one, os.fstat(fd))]
    found = tree.data.get(paths[0], b"")[offset : offset + length] if paths else b""
    data = data_of(seed, length)
    done = len(os.path.commonprefix([data, found]))  # noqa: RUF071  of bytes
    if not 0 < done < length or offset + done < (offset // PAGE + 1) * PAGE:
        return False
    os.pwrite(fd, data[:done], offset)
    return True


def _states(calls: list[Call], tree: Tree) -> Iterator[tuple[float, list[str]]]:
    """Yield the length of each prefix, and how its state differs. A cut write counts as half."""
    with local() as directory:
        yield 0, differences(directory.top, tree)
        for number, call in enumerate(calls):
            if call[0] in {"write", "write_synced"}:
                fd = directory.files[call[1]]
                size = os.fstat(fd).st_size
                if _write_a_part(directory, call, tree):
                    yield number + 0.5, differences(directory.top, tree)
                    os.ftruncate(fd, size)  # for O_APPEND
            directory.make(call)
            yield number + 1, differences(directory.top, tree)


def check(calls: list[Call], results: list[Any], tree: Tree, *, is_marked: bool) -> float:
    """Return the longest prefix that explains a tree, after the first calls have had `results`.

    The call after them may have had its effect too. `is_marked`: a loss would be reported.
    """
    returned = len(results)
    states = dict(_states(calls[: returned + 1], tree))
    nearest = min(reversed(states), key=lambda length: len(states[length]))
    assert not states[nearest], (
        f"the tree is no prefix of {returned} calls; after {nearest} calls, these paths differ: "
        f"{ {path: tree.entries.get(path) for path in states[nearest]} }"
    )
    syncs = [n for n in range(returned) if calls[n][0] in SYNCS and results[n] != "ENOENT"]
    synced = max(syncs, default=-1) + 1
    assert nearest >= synced, f"{synced} calls were synced, but the tree shows {nearest}"
    assert nearest >= returned or is_marked, f"silent loss: {nearest} of {returned} calls remain"
    return nearest
