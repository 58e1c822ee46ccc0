"""The LMDB store behind the state machine. DESIGN.md explains its settings."""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import struct
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, NoReturn, Self

import lmdb

from nokv.host.paths import exists
from nokv.kv import seal
from nokv.kv.digest import DIGEST_BYTES, TOTAL_MASK, family_digest, weight_of
from nokv.kv.errors import StoreBusy, StoreDamaged, StoreFailed
from nokv.kv.seal import Seal
from nokv.kv.truncated import missing_page
from nokv.state.store.families import Family
from nokv.state.store.kv_interface import KEY_BYTES_MAX

MAP_BYTES = 1 << 40
"""Address space for the file, 1 TiB. Unused address space costs nothing."""

READERS_MAX = 32
"""Maximum number of read transactions in all processes, for images, digests and stale reads."""

DIRTY_BYTES_MAX = 96 << 20
"""The caller must commit before `LmdbKV.dirty_bytes` exceeds this. It bounds the memory of the
write transaction, which LMDB does not release. A lower limit causes more commits (DESIGN.md)."""

FORMAT = 1
"""Layout of the environment: one named B-tree for each family, and one for the store's own rows.

A number that differs in one bit counts as damage, so later layouts must use even numbers."""

FULL_BYTES = 16 << 20
"""If less space than this is left, a failed write is attributed to the full disk."""

_DAMAGE = (
    lmdb.InvalidError,
    lmdb.CorruptedError,
    lmdb.PageNotFoundError,
    lmdb.NotFoundError,
    lmdb.IncompatibleError,
    lmdb.VersionMismatchError,
    lmdb.CursorFullError,
    lmdb.PageFullError,
    lmdb.BadTxnError,  # LMDB reports a bad root page only at the next call
    lmdb.BadDbiError,  # no handle is ever closed, so the record of its tree has changed
)
"""LMDB's errors for a damaged file."""

_ENGINE = 0
"""LMDB 0.9, whose file format all current LMDB tools can read."""

_LARGE_BYTES = 1 << 10
"""Longer values may need overflow pages. LMDB's limit is about half a page."""

INCOMING_SUFFIX = ".image"
"""Suffix of the directory for incoming images. It is removed when the store opens."""

_OLD_SUFFIX = ".old"
"""Suffix of the previous store during `LmdbKV.replace`. It is removed when the store opens."""

DAMAGED_SUFFIX = ".damaged"
"""Suffix of the last damaged store that was replaced. It remains for inspection."""

_EMPTY_SUFFIX = ".empty"
"""Suffix of the store that stands in for one which cannot be opened."""

_DATA_FILE = "data.mdb"
_REFUSED = "the store failed or was closed; only a new process may open it again"
_MISLED = "a scan has found a record outside its range"
_STORE_DB = b"store"
_FORMAT_ROW = b"format"
_OPENS_ROW = b"opens"
"""Required by builds of state format 1, which count their openings in it."""

_U64 = struct.Struct(">Q")


class FamilyStats(NamedTuple):
    """Size of one family in the open transaction."""

    entries: int
    """Number of records."""
    used_bytes: int
    """Size of all pages of its B-tree, including overflow pages."""


def sync_directory(path: Path) -> None:
    """Sync a directory, so that its entries survive a power failure (fsync(2), notes)."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def disk_free_bytes(path: Path) -> int:
    """Return the free space for unprivileged processes (statvfs(3))."""
    stat = os.statvfs(path)
    return stat.f_bavail * stat.f_frsize


def store_failed(what: str, error: BaseException, path: Path | None = None) -> NoReturn:
    """Convert an error of LMDB or the system to `StoreFailed` and raise it.

    `path` is a directory on the store's disk. It is used to recognise a full disk, because LMDB
    reports a short write as EIO.
    """
    if isinstance(error, _DAMAGE):
        raise StoreDamaged(f"{what}: {error}") from error
    if isinstance(error, lmdb.BadValsizeError):
        raise AssertionError(f"{what}: a key does not have 1 to {KEY_BYTES_MAX} bytes") from error
    if isinstance(error, lmdb.MapFullError):
        raise StoreFailed(f"{what}: {error}", errno.ENOSPC) from error
    code = getattr(error, "code", 0) or getattr(error, "errno", 0) or 0
    if path is not None and code in {errno.EIO, errno.ENOSPC}:
        left = _free_bytes(path)
        if left < FULL_BYTES or code == errno.ENOSPC:
            message = (
                f"{what}: {error}: no space left on the disk of {path} ({left} bytes): free some"
                " space and start again; no acknowledged data is lost"
            )
            raise StoreFailed(message, errno.ENOSPC) from error
    raise StoreFailed(f"{what}: {error}", code) from error


def _free_bytes(path: Path) -> int:
    """Return the free space. If it is unknown, assume that the disk is not full."""
    try:
        return disk_free_bytes(path)
    except OSError:
        return FULL_BYTES


def _check_exists(path: Path) -> None:
    data = path / _DATA_FILE
    if not exists(data):
        raise StoreDamaged(f"{path} is not a store: it has no {_DATA_FILE}", errno.ENOENT)
    if not data.stat().st_size:  # otherwise LMDB would create a store here
        raise StoreDamaged(f"{path} is not a store: {_DATA_FILE} is empty", errno.ENOENT)


def check_length(env: lmdb.Environment, path: Path) -> None:
    """Raise StoreDamaged if the file lacks pages that are in use.

    Opening an environment reads only the two meta pages, and LMDB would crash with SIGBUS at the
    first missing page. The store must not be written meanwhile.

    A file may legally be shorter than its last page number suggests, because LMDB never writes
    pages that were allocated and freed in one transaction. Only in that rare case all trees are
    walked.
    """
    data, page_bytes = path / _DATA_FILE, env.stat()["psize"]
    if data.stat().st_size >= (env.info()["last_pgno"] + 1) * page_bytes:
        return
    try:
        missing = missing_page(data, page_bytes)
    except ValueError as error:
        raise StoreDamaged(f"{data} was cut short, {error}") from error
    if missing is not None:
        raise StoreDamaged(f"{data} was cut short, it lacks page {missing}")


def open_environment(path: Path, *, readonly: bool) -> lmdb.Environment:
    """Open a store's LMDB environment with the settings of NoKV. Raises lmdb.Error."""
    # LMDB's default is durable: fdatasync of the data, then a synchronous write of the meta page.
    # DESIGN.md has the measurements for writemap and meminit.
    return lmdb.open(
        os.fspath(path),
        map_size=MAP_BYTES,
        max_dbs=len(Family) + 1,
        max_readers=READERS_MAX,
        mode=0o700,
        create=False,
        readonly=readonly,
        writemap=False,
        meminit=True,
        lib_version=_ENGINE,
    )


def family_name(family: Family) -> bytes:
    """Return the name of a family's B-tree."""
    return b"%03d" % family


class Trees(NamedTuple):
    """The B-trees of a store."""

    families: dict[Family, Any]
    store: Any
    """Has the store's own rows, which are not replicated."""


def open_trees(env: lmdb.Environment) -> Trees:
    """Open the B-trees of a store. Raises lmdb.Error."""
    families = {family: env.open_db(family_name(family), create=False) for family in Family}
    return Trees(families, env.open_db(_STORE_DB, create=False))


def put_seal(txn: lmdb.Transaction[Any], trees: Trees, total: int, *, is_known: bool) -> None:
    """Record the running digest, right before a commit. Raises lmdb.Error."""
    head = seal.head_of(partial(txn.get, db=trees.families[Family.META]))
    txn.put(seal.ROW, seal.encode(Seal(total, is_known, head), txn.id()), db=trees.store)


def _scan(
    cursor: lmdb.Cursor[Any], start: bytes, end: bytes, *, reverse: bool
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the records in [start, end) of the cursor's B-tree, ascending or descending.

    A damaged branch page can lead to records before the range. A caller that continues after its
    last key would then never finish, so that raises StoreDamaged.
    """
    if not reverse:
        if cursor.set_range(start):
            for item in cursor.iternext():
                if item[0] >= end:
                    return
                if item[0] < start:
                    raise StoreDamaged(_MISLED)
                yield item
        return
    # If no key is >= `end`, set_range fails and the last key comes first.
    if cursor.prev() if cursor.set_range(end) else cursor.last():
        for item in cursor.iterprev():
            if item[0] < start:
                return
            if item[0] >= end:
                raise StoreDamaged(_MISLED)
            yield item


class LmdbReader:
    """A read-only snapshot of the last commit. It does not change until `close`.

    While it is open, LMDB cannot reuse freed pages and the file grows, so limit the time. Raises
    StoreFailed.
    """

    def __init__(
        self, env: lmdb.Environment, trees: Trees | None = None, *, owns_env: bool = False
    ) -> None:
        self._env, self._owns_env = env, owns_env
        try:
            self._dbs, self._store_db = trees or open_trees(env)
            self._txn = env.begin()
        except lmdb.Error as error:
            if owns_env:
                env.close()
            store_failed("open a reader", error)

    def get(self, family: Family, key: bytes) -> bytes | None:
        """Return the value of `key` in the snapshot, or None."""
        try:
            value: bytes | None = self._txn.get(key, db=self._dbs[family])
        except lmdb.Error as error:
            store_failed("read", error)
        return value

    def scan(
        self, family: Family, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) with start <= key < end, ascending or descending by bytes."""
        try:
            yield from _scan(self._txn.cursor(self._dbs[family]), start, end, reverse=reverse)
        except lmdb.Error as error:
            store_failed("scan", error)

    def seal(self) -> Seal:
        """Return what the snapshot's commit has recorded about its rows."""
        try:
            return seal.decode(self._txn.get(seal.ROW, db=self._store_db), self._txn.id())
        except lmdb.Error as error:
            store_failed("read", error)

    def used_bytes(self) -> int:
        """Return the size of the pages that contain records."""
        try:
            return sum(_tree_bytes(self._txn.stat(db)) for db in self._dbs.values())
        except lmdb.Error as error:
            store_failed("measure", error)

    def close(self) -> None:
        """Close the snapshot, so that its pages can be reused."""
        self._txn.abort()
        if self._owns_env:
            self._env.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def open_reader(path: Path, *, at_rest: bool = False) -> LmdbReader:
    """Open the last commit of a store that belongs to another process.

    Within the process of the `LmdbKV`, use `LmdbKV.open_reader` instead: LMDB forbids opening a
    file twice in one process. Set `at_rest` if no process writes the store; then its length is
    checked first. Raises StoreFailed, also if there is no store.
    """
    try:
        _check_exists(path)
        env = open_environment(path, readonly=True)
    except (lmdb.Error, OSError) as error:
        store_failed(f"open {path}", error)
    if at_rest:
        try:
            check_length(env, path)
        except BaseException:
            env.close()
            raise
    return LmdbReader(env, owns_env=True)


class LmdbKV:
    """Implements the interface `KV` with an LMDB environment in the directory `path`.

    Opening creates the store if `path` does not exist; its parent must exist. The store is locked
    until `close`. Everything that it contains after opening is durable, even if the previous
    process crashed.

    After a failure, every method raises StoreFailed and the process must exit. Use it from one
    thread only, and close it there: if the garbage collector frees an open store in another thread,
    LMDB unmaps a locked mutex, and the first thread crashes when it next unlocks one.

    With `is_lost`, the store is not touched, and an empty one stands in for it until `replace`.
    """

    def __init__(self, path: Path, *, is_lost: bool = False) -> None:
        self._path = path
        self._failed = False
        self._writes = 0
        """Number of writes and commits so far. Iterators from before the last one are refused."""
        self._records: dict[Family, int] = dict.fromkeys(Family, 0)
        """Number of records written since the last commit."""
        self._large_bytes = 0
        """Size of values with overflow pages written since the last commit."""
        self._cursors: dict[Family, lmdb.Cursor[Any]] = {}
        """One cursor per family for the open transaction. LMDB invalidates them at the commit."""
        try:
            # The previous process may have died between a rename and its sync.
            sync_directory(path.parent)
            _clean(path)
            opened = _beside(path, _EMPTY_SUFFIX) if is_lost else path
            if not exists(opened):
                _create(opened)
        except OSError as error:
            store_failed(f"open {path}", error)
        self._open(opened)

    def _open(self, path: Path) -> None:
        try:
            _check_exists(path)
            self._lock_fd = _lock(path)
        except OSError as error:
            store_failed(f"open {path}", error)
        try:
            self._env = open_environment(path, readonly=False)
        except lmdb.Error as error:
            os.close(self._lock_fd)
            store_failed(f"open {path}", error)
        try:
            self._page_bytes = self._env.stat()["psize"]
            _write_back_meta(path, self._page_bytes)
            check_length(self._env, path)
            self._env.reader_check()
            self._check_format()
            self._trees = open_trees(self._env)
            self._dbs = self._trees.families
            self._begin()
            row = self._txn.get(seal.ROW, db=self._trees.store)
            self._total, self._is_known, self._head = seal.decode(row, self._txn.id() - 1)
        except (lmdb.Error, OSError) as error:
            self.close()
            store_failed(f"open {path}", error, path)
        except StoreFailed:
            self.close()
            raise

    def _begin(self) -> None:
        self._txn: lmdb.Transaction[Any] = self._env.begin(write=True)
        self._cursors = {f: self._txn.cursor(db) for f, db in self._dbs.items()}
        self._records = dict.fromkeys(Family, 0)
        self._large_bytes = 0
        self._is_sealed = True
        """Whether nothing has changed since the last commit."""

    def _check_format(self) -> None:
        try:
            with self._env.begin(db=self._env.open_db(_STORE_DB, create=False)) as txn:
                found = txn.get(_FORMAT_ROW, b"")
        except lmdb.NotFoundError:
            found = b""
        if len(found) != _U64.size or (int.from_bytes(found) ^ FORMAT).bit_count() == 1:
            raise StoreDamaged(f"{self._path}: store format unknown")
        if found != _U64.pack(FORMAT):
            raise StoreFailed(
                f"{self._path}: store format {found.hex()}, this release has {FORMAT}"
            )

    def _fail(self, what: str, error: BaseException) -> NoReturn:
        self._failed = True
        store_failed(what, error, self._path)

    def _fail_writing(self, what: str, error: lmdb.Error, keys: list[bytes]) -> NoReturn:
        """Fail like `_fail`, but count a bad size as damage if none of the given keys has one."""
        is_bad_size = isinstance(error, lmdb.BadValsizeError)
        if is_bad_size and all(0 < len(key) <= KEY_BYTES_MAX for key in keys):
            self._failed = True
            raise StoreDamaged(f"{what}: {error}") from error
        self._fail(what, error)

    def get(self, family: Family, key: bytes) -> bytes | None:
        """Return the value of `key` in the open transaction, or None."""
        if self._failed:
            raise StoreFailed(_REFUSED)
        try:
            value: bytes | None = self._cursors[family].get(key)
        except lmdb.Error as error:
            self._fail("read", error)
        return value

    def scan(
        self, family: Family, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) with start <= key < end, ascending or descending by bytes."""
        if self._failed:
            raise StoreFailed(_REFUSED)
        writes = self._writes
        try:
            cursor = self._txn.cursor(self._dbs[family])
            for item in _scan(cursor, start, end, reverse=reverse):
                yield item
                assert writes == self._writes, "a scan was used after a write or a commit"
        except lmdb.Error as error:
            self._fail("scan", error)

    def write(self, family: Family, items: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Store each (key, value); a value of None deletes the key."""
        if self._failed:
            raise StoreFailed(_REFUSED)
        self._writes += 1
        puts: list[tuple[bytes, bytes]] = []
        deletes: list[bytes] = []
        for item in items:
            value = item[1]
            if value is None:
                deletes.append(item[0])
            else:
                puts.append(item)  # type: ignore[arg-type]  # the value is checked above
                if len(value) > _LARGE_BYTES:
                    self._large_bytes += len(value)
        self._records[family] += len(puts) + len(deletes)
        self._is_sealed = False
        cursor = self._cursors[family]
        try:
            replaced = cursor.getmulti([key for key, _ in puts])
            cursor.putmulti(puts)
            for key in filter(cursor.set_key, deletes):  # set_key checks the current page first
                replaced.append((key, cursor.value()))
                cursor.delete()
        except lmdb.Error as error:
            self._fail_writing("write", error, [*(key for key, _ in puts), *deletes])
        except SystemError as error:  # py-lmdb 3.1 raises it if `delete` cannot read the next row
            self._fail("write", error.__cause__ or error)
        self._total += weight_of(family) * (family_digest(puts) - family_digest(replaced))

    @property
    def digest(self) -> bytes:
        """The running digest of all writes; empty until a scan has found that of an old store."""
        return (self._total & TOTAL_MASK).to_bytes(DIGEST_BYTES) if self._is_known else b""

    def correct_digest(self, correction: int) -> None:
        """Add what a scan has found to the running digest. The next commit stores it."""
        self._total, self._is_known, self._is_sealed = self._total + correction, True, False

    def check_head(self) -> None:
        """Raise StoreDamaged if the rows of `seal.head_of` have changed. Call it first."""
        if self._head not in (None, seal.head_of(partial(self.get, Family.META))):
            raise StoreDamaged("the stored position, counters or volume have changed")

    def commit(self) -> None:
        """Make all writes durable atomically. After a failure the process must exit."""
        if self._failed:
            raise StoreFailed(_REFUSED)
        self._writes += 1
        try:
            if not self._is_sealed:
                put_seal(self._txn, self._trees, self._total & TOTAL_MASK, is_known=self._is_known)
            self._txn.commit()
            self._begin()
        except lmdb.Error as error:
            self._fail_writing("commit", error, [])

    @property
    def dirty_bytes(self) -> int:
        """Upper limit of the open transaction's memory. Commit before it exceeds `DIRTY_BYTES_MAX`.

        Each record changes at most one page, and a family cannot change more pages than it has.
        """
        pages = 0
        for family, records in self._records.items():
            if records:
                pages += min(records, self._txn.stat(self._dbs[family])["leaf_pages"])
        return pages * self._page_bytes + self._large_bytes

    def stats(self) -> dict[Family, FamilyStats]:
        """Return the size of each family in the open transaction, in O(families)."""
        return {
            family: FamilyStats(stat["entries"], _tree_bytes(stat))
            for family, stat in ((f, self._txn.stat(db)) for f, db in self._dbs.items())
        }

    def file_bytes(self) -> int:
        """Return the size of the data file as of the last commit."""
        return int(self._env.info()["last_pgno"] + 1) * self._page_bytes

    def used_bytes(self) -> int:
        """Return the size of the pages that contain records, in the open transaction."""
        return sum(s.used_bytes for s in self.stats().values()) + _tree_bytes(self._txn.stat())

    def free_bytes(self) -> int:
        """Return the size of the unused pages, which LMDB can reuse once no reader needs them.

        The file never shrinks. The result includes the few pages of LMDB's own free list and does
        not reflect the open transaction.
        """
        return max(0, self.file_bytes() - self.used_bytes())

    def open_reader(self) -> LmdbReader:
        """Return a snapshot of the last commit for this process."""
        if self._failed:
            raise StoreFailed(_REFUSED)
        return LmdbReader(self._env, self._trees)

    def reader_check(self) -> int:
        """Release the slots of readers whose process died, and return their number."""
        try:
            return int(self._env.reader_check())
        except lmdb.Error as error:
            self._fail("reader check", error)

    @property
    def incoming(self) -> Path:
        """Directory for the next incoming image of this store."""
        return _beside(self._path, INCOMING_SUFFIX)

    def replace(self, made: Path, *, keep: bool = False) -> None:
        """Replace this store by the one in `made`, a complete and closed store beside it.

        The change is durable when this returns. After a crash, either the old or the new store is
        there. Uncommitted writes are lost, and readers of this process must be closed before. Other
        processes keep their open snapshots of the old store. With `keep`, that gets DAMAGED_SUFFIX.
        """
        if self._failed:
            raise StoreFailed(_REFUSED)
        self._writes += 1
        self._failed = True  # until the new store is open
        old, kept = _beside(self._path, _OLD_SUFFIX), _beside(self._path, DAMAGED_SUFFIX)
        try:
            self._env.close()
            # rename(2) cannot replace a non-empty directory. `_clean` restores the old one after a
            # crash.
            rename(self._path, old)
            sync_directory(self._path.parent)
            rename(made, self._path)
            sync_directory(self._path.parent)
            os.close(self._lock_fd)
            self._lock_fd = -1
            if keep:
                shutil.rmtree(kept, ignore_errors=True)
                rename(old, kept)
            _clean(self._path)
        except (OSError, lmdb.Error) as error:
            store_failed(f"replace {self._path}", error)
        self._failed = False
        try:
            self._open(self._path)
        except BaseException:
            self._failed = True
            raise

    def close(self) -> None:
        """Discard uncommitted writes and close the store."""
        if self._lock_fd >= 0:
            self._failed = True
            self._env.close()
            os.close(self._lock_fd)
            self._lock_fd = -1


def _tree_bytes(stat: Any) -> int:  # noqa: ANN401 - a typed dictionary that only stubs know
    pages: int = stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]
    return pages * int(stat["psize"])


def _beside(path: Path, suffix: str) -> Path:
    return path.with_name(path.name + suffix)


def _clean(path: Path) -> None:
    """Finish or undo an interrupted replacement, and remove an incomplete image."""
    old = _beside(path, _OLD_SUFFIX)
    try:
        if exists(old) and not exists(path):
            rename(old, path)
            sync_directory(path.parent)
        for leftover in (old, _beside(path, INCOMING_SUFFIX), _beside(path, _EMPTY_SUFFIX)):
            if exists(leftover):
                remove_tree(leftover)
    except OSError as error:
        store_failed(f"open {path}", error)


def rename(source: Path, target: Path) -> None:
    """Rename a directory. The new name must be free (rename(2))."""
    source.rename(target)


def remove_tree(path: Path) -> None:
    """Remove a directory and its contents."""
    shutil.rmtree(path)


def _create(path: Path) -> None:
    """Create an empty store at `path` atomically.

    LMDB does not sync the first pages of a new file, so a power failure could leave an invalid one.
    The store is therefore created under another name, synced and renamed.
    """
    made = _beside(path, ".new")
    try:
        make_environment(made)
        rename(made, path)
        sync_directory(path.parent)
    except (OSError, lmdb.Error) as error:
        store_failed(f"create {path}", error)


def make_environment(path: Path) -> None:
    """Create an empty store in the directory `path`, which is emptied first.

    Syncs everything except the directory's own name in its parent. Raises OSError, lmdb.Error.
    """
    shutil.rmtree(path, ignore_errors=True)
    path.mkdir(mode=0o700)
    with open_environment(path, readonly=False) as env, env.begin(write=True) as txn:
        families = {family: env.open_db(family_name(family), txn=txn) for family in Family}
        store = env.open_db(_STORE_DB, txn=txn)
        txn.put(_FORMAT_ROW, _U64.pack(FORMAT), db=store)
        txn.put(_OPENS_ROW, _U64.pack(0), db=store)
        put_seal(txn, Trees(families, store), 0, is_known=True)
    sync_directory(path)


def _write_back_meta(path: Path, page_bytes: int) -> None:
    """Write the meta pages again and sync them before any other write.

    After a failed write of a meta page, the disk may have another commit than the page cache,
    although the kernel considers the page clean. The next commit would then overwrite pages that
    the version on disk still uses.
    """
    fd = os.open(path / _DATA_FILE, os.O_RDWR | os.O_CLOEXEC)
    try:
        both = os.pread(fd, 2 * page_bytes, 0)
        if os.pwrite(fd, both, 0) != len(both):
            raise OSError(errno.EIO, "a meta page was written only partly")
        os.fsync(fd)
    finally:
        os.close(fd)


def _lock(path: Path) -> int:
    """Lock the store for this process and return the lock's file descriptor.

    Without it, a second writer would wait in LMDB forever.
    """
    try:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        store_failed(f"open {path}", error)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(fd)
        raise StoreBusy(f"{path} is open in another process") from None
    return fd
