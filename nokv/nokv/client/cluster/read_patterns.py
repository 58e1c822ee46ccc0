"""The small files that a client has read lately, and which ones it will probably read next.

This is plain state without requests. `files/prefetch.py` acts on it.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Final

from nokv.objects.cache.prefetched import Guess

RECENT: Final = 32
"""The reads that count as recent. Parallel readers do not arrive in order."""

RUN: Final = 3
"""So many adjacent files begin a walk."""

PACK_MISSES, PACK_HISTORY = 4, 6
"""A pack is fetched if it had four of the last six misses in packs."""

SWEEP_SHARE: Final = 16
"""A directory is fetched after one miss for so many of its entries."""

PAUSE_MAX: Final = 128
"""The most misses between two searches for a walk in a directory. Each costs a listing. A huge
directory has longer pauses, so that an epoch needs about this many searches."""

AHEAD_MAX: Final = 256
"""The most files that a walk fetches ahead."""

WALKS_MAX: Final = 32
DIRECTORIES_MAX: Final = 256
NAMES_MAX: Final = 32_768
"""The names that all directories remember together."""

_SUFFIX: Final = re.compile(rb"\.[A-Za-z]\w{0,11}\Z")
_LAST_NUMBER: Final = re.compile(rb"(?<!\d)\d+(?=\D*\Z)")


def suffix_of(name: bytes) -> bytes:
    """Return the end of a name that shows the file's format, such as `.jpg`; empty without one."""
    return found[0] if (found := _SUFFIX.search(name)) else b""


def next_numbered(name: bytes) -> bytes:
    """Return `10.mp4` for `9.mp4`, and `a-002` for `a-001`; empty for a name without a number."""
    if (found := _LAST_NUMBER.search(name.removesuffix(suffix_of(name)))) is None:
        return b""
    number = b"%0*d" % (len(found[0]), int(found[0]) + 1)
    return name[: found.start()] + number + name[found.end() :]


@dataclass(eq=False, slots=True)
class Walk:
    """A position that moves through a directory ahead of a reader."""

    guess: Guess
    after: bytes | None
    """The last name that was put into `coming`; None at the end."""
    is_numbered: bool = False
    """Whether it counts up the number in the name, instead of following the listing."""
    coming: deque[tuple[bytes, int]] = field(default_factory=deque)
    """The next names and sizes, which are not fetched yet."""
    ahead: set[bytes] = field(default_factory=set)
    """The files that were fetched and not read."""
    used: int = RUN
    """The number of its files that were read."""
    is_running: bool = False

    @property
    def window(self) -> int:
        """The limit of `ahead`. It grows slowly, because it is wasted when the reader stops."""
        if self.guess is Guess.SWEEP:
            return NAMES_MAX
        return min(2 * self.used, RECENT + self.used // 4, AHEAD_MAX)

    @property
    def is_due(self) -> bool:
        """Whether to fetch more. Large batches need fewer requests."""
        has_more = bool(self.coming) or self.after is not None
        return has_more and not self.is_running and 2 * len(self.ahead) <= self.window


@dataclass(eq=False, slots=True)
class Directory:
    """One pass of readers over a directory."""

    read: set[bytes] = field(default_factory=set)
    read_bytes: int = 0
    recent: deque[bytes] = field(default_factory=lambda: deque(maxlen=RECENT))
    suffixes: set[bytes] = field(default_factory=set)
    """Those of `read`. Files of other formats are not fetched."""
    walks: deque[Walk] = field(default_factory=lambda: deque(maxlen=WALKS_MAX))
    entries: int = 0
    """The size of the directory; 0: unknown."""
    misses: int = 0
    search_at: int = RUN
    """The number of misses at which to search for a walk."""
    pause: int = RUN
    is_swept: bool = False

    @property
    def mean_bytes(self) -> int:
        """The mean size of the files that were read."""
        return self.read_bytes // len(self.read)

    def is_wanted(self, name: bytes) -> bool:
        """Return whether a file was neither read nor fetched."""
        return name not in self.read and not any(name in one.ahead for one in self.walks)

    def advance(self, name: bytes) -> Walk | None:
        """Note a read in the walk that has expected it, and return that walk."""
        for walk in self.walks:
            if name in walk.ahead:
                walk.ahead.remove(name)
                walk.used += 1
                return walk
        return None

    def run_to_check(self, name: bytes) -> list[bytes]:
        """Return a name and the recent ones before it, if a search for a walk is due."""
        if self.misses < self.search_at:
            return []
        run = sorted(one for one in self.recent if one <= name)[-RUN:]
        if len(run) < RUN:
            return []
        longest = max(PAUSE_MAX, self.entries // PAUSE_MAX)
        self.search_at, self.pause = self.misses + self.pause, min(2 * self.pause, longest)
        return run

    def is_counting(self, name: bytes) -> bool:
        """Return whether the two numbers before that of a name were read lately."""
        before = {next_numbered(one): one for one in self.recent}
        return before.get(name) in before

    def begin(self, walk: Walk) -> Walk:
        """Add a walk. Other readers may walk elsewhere in the directory."""
        self.walks.append(walk)
        self.search_at, self.pause = self.misses + 1, RUN
        return walk

    def begin_sweep(self, credit_bytes: int) -> Walk | None:
        """Return a walk over all unread files, if enough were read and half of the rest fits."""
        if self.is_swept or not self.entries or self.misses < RUN + self.entries // SWEEP_SHARE:
            return None
        if not 0 < (self.entries - len(self.read)) * self.mean_bytes <= 2 * credit_bytes:
            return None
        self.is_swept = True
        return self.begin(Walk(Guess.SWEEP, b""))


class ReadPatterns:
    """The reads of one shard that no cache has answered."""

    def __init__(self) -> None:
        self._directories: dict[Hashable, Directory] = {}
        """Least recently read first."""
        self._names = 0
        self._recent: deque[Hashable] = deque(maxlen=RECENT)
        self._packs: deque[tuple[Hashable, int]] = deque(maxlen=PACK_HISTORY)

    def note(self, key: Hashable, name: bytes, size: int, *, is_hit: bool) -> Directory | None:
        """Note a read in a directory, and return that; None if it continues an earlier read."""
        directories, found = self._directories, self._directories.get(key)
        if found is not None and name in found.read:
            if is_hit or name in found.recent:
                return None
            self._forget(key)  # the next epoch begins
        while len(directories) > DIRECTORIES_MAX or self._names >= NAMES_MAX:
            self._forget(next(iter(directories)))
        found = directories[key] = directories.pop(key) if key in directories else Directory()
        found.read.add(name)
        found.read_bytes += size
        found.recent.append(name)
        found.suffixes.add(suffix_of(name))
        self._names += 1
        self._recent.append(key)
        return found

    def is_busy(self, key: Hashable) -> bool:
        """Return whether enough recent reads were in a directory to be worth a listing."""
        return self._recent.count(key) >= RUN

    def note_pack(self, pack: Hashable, offset: int) -> int | None:
        """Note a miss in a pack. Return from where to fetch it to its end; None: not yet."""
        self._packs.append((pack, offset))
        offsets = [at for one, at in self._packs if one == pack]
        if len(offsets) < PACK_MISSES:
            return None
        return offset if offsets == sorted(offsets) else 0

    def _forget(self, key: Hashable) -> None:
        self._names -= len(self._directories.pop(key).read)
