"""The tree in which all clients work. It is small, so that they meet."""

from __future__ import annotations

import random

TOP = "/work"
CLONES = "/clones"
"""Has clones of the tree, which nobody changes."""
DIRECTORIES = ("a", "b", "c")
BELOW = "s"
"""The only name of a directory in these, so that no directory can move below itself."""
FILES = ("u", "v", "w", "x", "y", "z")
FIXED = "fixed"
"""This directory and its files are never removed."""
LOG = f"{FIXED}/log"
"""Programs mostly append to it."""
RECORDS, FLOCKED = f"{FIXED}/records", f"{FIXED}/flocked"
"""Programs write to these only under a lock: of fcntl(2) and of flock(2)."""
SHM, WAL = f"{FIXED}/db-shm", f"{FIXED}/db-wal"
"""As in SQLite, programs lock the first one and write to the second."""
JOBS = (f"{RECORDS}-1", f"{RECORDS}-2", f"{FLOCKED}-1")
"""Mostly one mount locks each of these, so that it can reclaim its locks after a fault."""
LOCKED = (RECORDS, FLOCKED, SHM, WAL, *JOBS)
REPLACED, PATCHED = f"{FIXED}/replaced", f"{FIXED}/patched"
"""Programs only keep these open and read them. The SDK changes them: as a whole, and in place."""
MAPPED = f"{FIXED}/mapped"
"""Programs map it. Each of `MAPPED_CELLS` is changed by only one mount."""
MAPPED_CELLS = range(52, 76)
"""Six pages, in two chunks."""
SLOTS = ((0, 10), (10, 20), (20, 36), (36, 40))
"""The ranges that are locked, in cells."""
LOCKED_CELLS = SLOTS[-1][1]
CELLS_MAX = 96
"""Of other files, without what is appended."""
NAMES = (*DIRECTORIES, BELOW, *FILES, FIXED)


class Paths:
    """Chooses paths for one client. It often returns to its last one."""

    def __init__(self, rng: random.Random, files: int) -> None:
        self._rng = rng
        self._files = FILES[:files]
        self._last = "a/u"

    def directory(self) -> str:
        return self._rng.choice(("a", "a", "a", "b", "b", "c", "a/s", "b/s"))

    def name(self) -> str:
        return self._rng.choice(self._files)

    def two_names(self) -> list[str]:
        return self._rng.sample(self._files, 2)

    def file(self) -> str:
        if self._rng.random() < 0.6:
            self._last = f"{self.directory()}/{self.name()}"
        return self._last

    def two_directories(self) -> tuple[str, str]:
        one, other = self._rng.sample(DIRECTORIES, 2)
        return (one, other) if self._rng.random() < 0.5 else (f"{one}/{BELOW}", f"{other}/{BELOW}")

    def length(self) -> int:
        """Return a number of cells: inline, in a pack, in blocks or in several chunks."""
        return self._rng.randint(1, self._rng.choice((2, 8, 8, 24, 72)))

    def span(self) -> tuple[int, int]:
        """Return the first cell of a range, and its length."""
        length = self.length()
        return self._rng.randint(0, self._rng.choice((0, 8, CELLS_MAX - length))), length
