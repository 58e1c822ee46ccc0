"""The files of the disk cache. The processes of a user share them without a daemon.

Each object is one sparse file, named like the object. No index records what a file contains: the
reader's checksums decide that. The file `room` counts the bytes, and its lock orders the writers.

Every method may block, except `read_at_once`.
"""

from __future__ import annotations

import errno
import fcntl
import heapq
import os
import re
import stat
import struct
import sys
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Final

from nokv.errors import ConfigError, DeadlineExceeded, NokvError, NoSpace
from nokv.objects.cache import refusals
from nokv.objects.cache.resident_files import ResidentFiles
from nokv.objects.interface import Data
from nokv.objects.layout import BLOCKS_PREFIX, DIGEST_BYTES, sums_of

SIZE_DEFAULT: Final = 10 << 30
KEEP_S: Final = 6 * 3600.0
"""An object that was used within this time is evicted only for bytes that are read repeatedly."""
TOUCH_S: Final = 1800.0
"""A hit records the time of use if the recorded one is older than this."""
SCAN_S: Final = 60.0
"""A full cache is searched for unused objects at most once in this time."""
SEARCH_SHARE: Final = 50
"""Searches that find too little for such bytes take at most this part of the time."""
EVICTED_SHARE: Final = 16
"""A search frees up to this part of the cache."""
OLDEST_MAX: Final = 200_000
"""The most objects that one search keeps in memory."""
FREE_SHARE: Final = 10
"""This part of the disk remains free."""
LOCK_S: Final = 5.0
"""How long to wait for the lock while its holder shows no progress."""
PROGRESS_FILES: Final = 256
"""A holder shows progress after so many files."""
PAGE_BYTES: Final = 4096

ROOM: Final = "room"
REFUSED: Final = "refused"
_RECORD: Final = struct.Struct(">5Qd")
_ENTRY: Final = re.compile(
    r"([0-9a-f]{32}(-[0-9a-f]+){5}\.[0-9a-f]{4}|foreign-[0-9a-f]{32})(-[0-9a-f]+)?"
)
_FLAGS: Final = os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK | getattr(os, "O_NOATIME", 0)


@dataclass(slots=True)
class Usage:
    """The size of a cache, and its reads by all processes since it was created or cleared."""

    limit_bytes: int = SIZE_DEFAULT
    used_bytes: int = 0
    hits: int = 0
    hit_bytes: int = 0
    misses: int = 0
    scanned_s: float = 0.0
    """When the files were last counted, in seconds since 1970; 0: never."""


class CacheFolder:
    """This user's folder in a cache directory.

    Args:
        directory: an absolute path. It is created when needed.
        limit_bytes: replaces the limit that the folder has recorded; None: keep that one.
        is_suitable: checks each new folder at the path, which a later mount may have covered.
    """

    def __init__(
        self,
        directory: str,
        limit_bytes: int | None,
        is_suitable: Callable[[Path], bool] | None = None,
    ) -> None:
        self.path: Final = Path(directory, f"nokv-{os.geteuid()}")
        self.usage = Usage(limit_bytes or SIZE_DEFAULT)
        """As this process last saw it."""
        self.room_bytes = 0
        """How much more fitted at that time."""
        self.token = 0
        """The id of the client's token. Each token has entries of its own."""
        self._limit_bytes = limit_bytes
        self._is_suitable = is_suitable
        # It is closed only when no thread has this object, so it never names another file.
        self._fd: Final = os.open(os.devnull, os.O_RDONLY)
        weakref.finalize(self, os.close, self._fd)
        self._is_trusted = False
        self._stuck = 0, 0.0
        """The time stamp of `room` while another process has its lock, and since when it has."""
        self._files_seen = 0
        self._resident: ResidentFiles | None = None
        """Set once this filesystem has answered a read that must not wait."""

    def _entry(self, name: str) -> str:
        """Return the name of an object's file: the volume and the rest, then the token."""
        entry = name.removeprefix(BLOCKS_PREFIX).replace("/", "-")
        return f"{entry}-{self.token:x}" if self.token else entry

    # ------------------------------------------------------------ reading

    def read_at_once(self, name: str, offset: int, length: int) -> Data | None:
        """Return unverified bytes if the kernel has them in memory. Never wait for the disk.

        Return no bytes, instead of None, if the kernel has probably begun to read them.
        """
        if self._resident is None or not self._is_trusted:
            return None
        fd = self._resident.open(self._fd, self._entry(name).encode())
        if fd < 0:
            return None
        try:
            status = os.fstat(fd)
            if _is_touch_due(status) or status.st_size < offset + length:
                return None
            return self._resident.read(fd, offset, length) or b""
        except OSError:
            return None
        finally:
            os.close(fd)

    def read(self, name: str, offset: int, length: int, *, touch: bool = False) -> bytes | None:
        """Return unverified bytes, perhaps too few; None if nothing of the object is here.

        With `touch`, record the exact time of this use.
        """
        if not self._is_trusted:
            return None
        with suppress(OSError), self._opened(self._entry(name), os.O_RDONLY) as fd:
            data = os.pread(fd, length, offset)
            with suppress(OSError):
                if touch or _is_touch_due(os.fstat(fd)):
                    _touch(fd)
            if sys.platform == "linux" and self._resident is None:
                with suppress(OSError, AttributeError, ImportError):
                    resident = ResidentFiles(os.O_RDONLY | _FLAGS)
                    if resident.read(fd, offset, 1):
                        self._resident = resident
            return data
        return None

    # ------------------------------------------------------------ writing

    def write(
        self, name: str, object_bytes: int, offset: int, data: Data, before_s: float | None = None
    ) -> bool:
        """Store a part of an object if there is room. Return whether there was.

        With `before_s`, make room by evicting objects that were last used before that time.

        Raises:
            ConfigError, NoSpace: the folder cannot be used.
            DeadlineExceeded: a stopped process has its lock.
        """
        entry = self._entry(name)
        with self._locked() as usage:
            needed = on_disk(offset % PAGE_BYTES + len(data))
            with suppress(FileNotFoundError):  # so a full cache can repair a whole object
                there = _allocated(os.stat(entry, dir_fd=self._fd, follow_symlinks=False))
                needed = min(needed, max(0, on_disk(object_bytes) - there))
            if needed > self._room(usage):
                self._make_room(usage, needed, before_s)
                if before_s is None and needed > max(0, self._room(usage)):
                    self._make_room_if_repeated(usage, needed, entry, offset)
            if needed > max(0, self._room(usage)):
                return False
            usage.used_bytes += needed
        with self._explained(), self._opened(entry, os.O_WRONLY | os.O_CREAT) as fd:
            rest = memoryview(data)
            while rest:
                rest = rest[os.pwrite(fd, rest, offset + len(data) - len(rest)) :]
            _touch(fd)
        return True

    def count(self, hits: int = 0, hit_bytes: int = 0, misses: int = 0) -> Usage:
        """Add to the counts of reads, and return the usage. Raises as `write`."""
        with self._locked() as usage:
            usage.hits += hits
            usage.hit_bytes += hit_bytes
            usage.misses += misses
        return usage

    def record_uses(self, names: Iterable[str]) -> None:
        """Record that objects were used now, if refused bytes compete with them.

        Otherwise the coarse times that reads record are enough.
        """
        with suppress(OSError):
            if not self._is_trusted or _is_touch_due(os.stat(REFUSED, dir_fd=self._fd)):
                return
            now_ns = time.time_ns()
            for name in names:
                with suppress(FileNotFoundError):
                    os.utime(self._entry(name), ns=(now_ns, now_ns), dir_fd=self._fd)

    def measure(self) -> Usage:
        """Return the usage, with the exact size of the files. Raises as `write`."""
        with self._locked() as usage:
            self._scan(usage)
        return usage

    def check_fit(self, n_bytes: int) -> None:
        """Raise NoSpace if this much would not fit even after all else was evicted."""
        usage = self.count()
        if n_bytes > usage.limit_bytes:
            message = f"the files do not fit the cache, whose size is {usage.limit_bytes:,} bytes"
            raise NoSpace(message, hint="give it a larger size, or name fewer files")
        if n_bytes > usage.used_bytes + self._room(usage):
            raise self.no_room()

    def no_room(self) -> NoSpace:
        """Return the error for files that are smaller than the cache, and still do not fit."""
        if self.room_bytes >= self.usage.limit_bytes - self.usage.used_bytes:
            message = "the cache is full of files that are being used"
            return NoSpace(message, hint="give it a larger size, or name fewer files")
        message = f"the disk of {self.path} has no room for the files: a tenth of it remains free"
        return NoSpace(message, hint="free space there, or name fewer files")

    def clear(self) -> int:
        """Delete all objects, and no other file. Return their bytes. Raises as `write`."""
        with self._locked() as usage:
            for _, _, entry in self._entries(usage):
                self._delete(entry)
            freed_bytes = usage.used_bytes
            usage.used_bytes = usage.hits = usage.hit_bytes = usage.misses = 0
        return freed_bytes

    # ------------------------------------------------------------ room

    def _room(self, usage: Usage) -> int:
        disk = os.fstatvfs(self._fd)
        free_bytes = (disk.f_bavail - disk.f_blocks // FREE_SHARE) * disk.f_frsize
        return min(usage.limit_bytes - usage.used_bytes, free_bytes)

    def _make_room(self, usage: Usage, needed: int, before_s: float | None) -> None:
        """Evict unused objects, the oldest first. Above the limit, evict used ones too."""
        if before_s is None:
            is_over = usage.used_bytes > usage.limit_bytes
            if not is_over and abs(time.time() - usage.scanned_s) < SCAN_S:
                return
            before_s = time.time() - KEEP_S
        while True:
            entries = self._entries(usage)
            if usage.used_bytes <= usage.limit_bytes:
                entries = (one for one in entries if one[0] < before_s)
            oldest = heapq.nsmallest(OLDEST_MAX, entries)
            wanted = max(needed, usage.limit_bytes // EVICTED_SHARE) - self._room(usage)
            for used_s, n_bytes, entry in oldest:
                if wanted <= 0 or (used_s >= before_s and usage.used_bytes <= usage.limit_bytes):
                    return
                self._delete(entry)
                usage.used_bytes -= n_bytes
                wanted -= n_bytes
            if usage.used_bytes <= usage.limit_bytes and (
                len(oldest) < OLDEST_MAX or needed <= self._room(usage)
            ):
                return

    def _make_room_if_repeated(self, usage: Usage, needed: int, entry: str, offset: int) -> None:
        """Evict for bytes that were refused before; see `refusals`."""
        with suppress(OSError), self._opened(REFUSED, os.O_RDWR | os.O_CREAT) as fd:
            if before_s := refusals.record(fd, entry, offset):
                begun_s = time.monotonic()
                self._make_room(usage, needed, before_s)
                if self._room(usage) < max(needed, usage.limit_bytes // EVICTED_SHARE):
                    refusals.pause(fd, SEARCH_SHARE * (time.monotonic() - begun_s))

    def _scan(self, usage: Usage) -> None:
        """Count the bytes again."""
        for _ in self._entries(usage):
            pass

    def _entries(self, usage: Usage) -> Iterator[tuple[float, int, str]]:
        """Yield the time of use, size and name of each object's file. Then update the usage."""
        used_bytes = 0
        with self._opened(".", os.O_RDONLY) as fd, os.scandir(fd) as listing:
            for one in listing:
                self._show_progress()
                if _ENTRY.fullmatch(one.name) and one.is_file(follow_symlinks=False):
                    with suppress(FileNotFoundError):
                        status = one.stat(follow_symlinks=False)
                        used_bytes += _allocated(status)
                        yield status.st_mtime, _allocated(status), one.name
        usage.used_bytes, usage.scanned_s = used_bytes, time.time()

    def _delete(self, entry: str) -> None:
        self._show_progress()
        with suppress(FileNotFoundError):
            os.unlink(entry, dir_fd=self._fd)

    @contextmanager
    def _locked(self) -> Iterator[Usage]:
        """Yield the record of `room` under its lock, and save it afterwards."""
        with self._explained():
            self._enter()
        with self._explained(), self._opened(ROOM, os.O_RDWR | os.O_CREAT) as fd:
            self._lock(fd)
            try:
                record, usage = os.pread(fd, _RECORD.size + DIGEST_BYTES, 0), Usage()
                if record and sums_of(record[: _RECORD.size]) == record[_RECORD.size :]:
                    usage = Usage(*_RECORD.unpack_from(record))
                else:
                    usage.limit_bytes = self.usage.limit_bytes
                    self._scan(usage)
                usage.limit_bytes, self._limit_bytes = self._limit_bytes or usage.limit_bytes, None
                if usage.used_bytes > usage.limit_bytes:
                    self._make_room(usage, 0, None)
                try:
                    yield usage
                finally:
                    record = _RECORD.pack(*astuple(usage))
                    os.pwrite(fd, record + sums_of(record), 0)
                    self.usage, self.room_bytes = usage, self._room(usage)
            finally:
                fcntl.flock(fd, fcntl.LOCK_UN)  # a child that was forked meanwhile would keep it

    def _lock(self, fd: int) -> None:
        """Lock `room`. All calls share one wait for a holder that is stopped."""
        pause_s = 0.0001
        while True:
            with suppress(BlockingIOError):
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                self._stuck = 0, 0.0
                return
            if (stamp := os.fstat(fd).st_mtime_ns) != self._stuck[0]:
                self._stuck = stamp, time.monotonic()
            elif time.monotonic() > self._stuck[1] + LOCK_S:
                message = f"another process has kept {self.path / ROOM} locked for {LOCK_S:g} s"
                hint = "continue or end it (lslocks shows it), or name another cache directory"
                raise DeadlineExceeded(message, hint=hint)
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, 0.01)

    def _show_progress(self) -> None:
        """Keep others waiting for the lock, because a large cache takes long to count or clear."""
        self._files_seen += 1
        if not self._files_seen % PROGRESS_FILES:
            with suppress(OSError):
                os.utime(ROOM, dir_fd=self._fd)

    def _enter(self) -> None:
        """Open the folder anew, because it may have been deleted. Refuse one that is not private.

        The bytes bypass the permissions of their files, and xxh3 does not find forgery.
        """
        if self._is_suitable and not (self._is_open() or self._is_suitable(self.path)):
            message = f"the folder {self.path} is not this user's own, on a local disk"
            raise ConfigError(message, hint="name another cache directory")
        if not os.path.lexists(self.path):
            self.path.mkdir(0o700, parents=True, exist_ok=True)
        fd = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            if flaw := _flaw(os.fstat(fd)):
                self._is_trusted = False
                hint = "remove it, or name another cache directory"
                raise ConfigError(f"the folder {self.path} {flaw}", hint=hint)
            os.dup2(fd, self._fd, inheritable=False)
            self._is_trusted = True
        finally:
            os.close(fd)

    def _is_open(self) -> bool:
        with suppress(OSError):
            return os.path.samestat(os.lstat(self.path), os.fstat(self._fd))
        return False

    @contextmanager
    def _explained(self) -> Iterator[None]:
        """Let the errors of the system name the folder, instead of a file of the namespace."""
        try:
            yield
        except NokvError:
            raise
        except OSError as error:
            message = f"cannot write the folder {self.path}: {error.strerror}"
            hint = "name a cache directory that you may write, on a disk with free space"
            kind = NoSpace if error.errno in {errno.ENOSPC, errno.EDQUOT} else ConfigError
            raise kind(message, hint=hint) from error

    @contextmanager
    def _opened(self, entry: str, flags: int) -> Iterator[int]:
        fd = os.open(entry, flags | _FLAGS, 0o600, dir_fd=self._fd)
        try:
            yield fd
        finally:
            os.close(fd)


def on_disk(n_bytes: int) -> int:
    """Return the space that this many bytes take."""
    return n_bytes + -n_bytes % PAGE_BYTES


def _flaw(folder: os.stat_result) -> str:
    if folder.st_uid != os.geteuid():
        return f"belongs to another user, uid {folder.st_uid}"
    if folder.st_mode & 0o077:
        return f"is open to other users: its mode is {stat.S_IMODE(folder.st_mode):o}, not 700"
    return ""


def _allocated(status: os.stat_result) -> int:
    return status.st_blocks * 512


def _is_touch_due(status: os.stat_result) -> bool:
    return abs(time.time() - status.st_mtime) > TOUCH_S


def _touch(fd: int) -> None:
    now_ns = time.time_ns()  # the kernel's own time for files lags behind
    os.utime(fd, ns=(now_ns, now_ns))
