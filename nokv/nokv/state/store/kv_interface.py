"""The interface of the ordered key-value store, the only IO of the state machine.

There are two implementations, in memory (`memory.py`) and with LMDB (`nokv.kv`). Both pass the same
conformance tests.

A store has one writer and one write transaction, which is always open. `get` and `scan` see every
`write` at once. `commit` makes all writes durable together, and a crash returns to the last commit.
Keys have 1 to 511 bytes (LMDB's limit) and are ordered as unsigned bytes.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable, Iterator
from typing import Protocol

from nokv.state.store.families import Family

KEY_BYTES_MAX = 511


class KV(Protocol):
    """An ordered map per family, with one open write transaction."""

    def get(self, family: Family, key: bytes) -> bytes | None:
        """Return the value of `key` in the open transaction, or None."""
        ...

    def scan(
        self, family: Family, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) with start <= key < end, ascending (or descending) by bytes.

        The iterator must not be used after the next `write` or `commit`.
        """
        ...

    def write(self, family: Family, items: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Put each (key, value), or delete the key where the value is None.

        Keys are distinct; sorted input is fastest. Deleting an absent key is not an error.
        """
        ...

    def commit(self) -> None:
        """Make every write so far durable, atomically. If this fails, the process must exit."""
        ...


class StoreFailed(Exception):
    """The store cannot continue after a failed read, write or sync, or because a file is damaged.

    Never retry in the same process. After a failed sync, the kernel has dropped the pages, and a
    second sync would succeed without them. The process exits. The next one opens the last commit
    and replays the log. `errno` is the system's error number if there is one, else EIO.
    """

    def __init__(self, what: str, code: int = errno.EIO) -> None:
        super().__init__(what)
        self.errno = code if code > 0 else errno.EIO


class StoreDamaged(StoreFailed):
    """This copy of the state has lost or changed data, so a restart does not help.

    `what` says what is wrong.
    """

    def __init__(self, what: str, code: int = errno.EIO) -> None:
        super().__init__(
            f"{what}: this node's state is damaged. Keep the directory. If there are other members,"
            " they repair it (nokv member --help); otherwise restore a backup",
            code,
        )
        self.what = what


class RecordDamaged(StoreDamaged):
    """A stored record does not decode. After a read, the store itself can still be used."""
