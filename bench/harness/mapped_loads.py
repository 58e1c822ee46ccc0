"""Programs that change a file through a shared mapping.

    python -m bench.harness.mapped_loads LOAD FILE NUMBER...

Each prints an empty line when it is ready, begins at a line of input, and prints its operations
(or MiB) when it has closed the file.
"""

from __future__ import annotations

import mmap
import os
import random
import sqlite3
import sys
from collections.abc import Callable
from contextlib import closing
from typing import Final

import lmdb
import numpy as np
from numpy.typing import NDArray

from bench.harness.file_loads import MIB

MAP_BYTES: Final = 256 * MIB
ROW_BYTES: Final = 1000
"""Less than a page, so that each page has several writers."""


def _lmdb(path: str, commits: int) -> int:
    with lmdb.open(path, MAP_BYTES, subdir=False, writemap=True) as environment:
        for _ in range(commits):
            with environment.begin(write=True) as transaction:
                transaction.put(os.urandom(16), os.urandom(100))
    return commits


def _sqlite(path: str, commits: int) -> int:
    """Commit one row at a time, and read an earlier one through the mapping."""
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        assert database.execute(f"PRAGMA mmap_size = {MAP_BYTES}").fetchone() == (MAP_BYTES,)
        database.execute("CREATE TABLE rows (number INTEGER PRIMARY KEY, data BLOB)")
        for number in range(commits):
            database.execute("INSERT INTO rows VALUES (?, randomblob(1000))", (number,))
            earlier = random.randint(0, number)
            assert database.execute("SELECT data FROM rows WHERE number = ?", (earlier,)).fetchall()
    return commits


def _fill(path: str, size_mib: int) -> int:
    data = os.urandom(MIB)
    with open(path, "x+b") as file:
        file.truncate(size_mib * MIB)
        with mmap.mmap(file.fileno(), 0) as mapping:
            for _ in range(size_mib):
                mapping.write(data)
            mapping.flush()
    return size_mib


def row_values(rows: int) -> NDArray[np.uint8]:
    """Return a column with the byte that fills each row. It is never 0, as in an unwritten row."""
    return (np.arange(rows) % 251 + 1).astype(np.uint8).reshape(-1, 1)


def _rows(path: str, rank: int, ranks: int) -> int:
    mapping = np.memmap(path, np.uint8, "r+")
    table = mapping.reshape(-1, ROW_BYTES)
    table[rank::ranks] = row_values(len(table))[rank::ranks]
    mapping.flush()
    return len(table[rank::ranks])


LOADS: Final[dict[str, Callable[..., int]]] = {
    "lmdb": _lmdb,
    "sqlite": _sqlite,
    "fill": _fill,
    "rows": _rows,
}

if __name__ == "__main__":
    print(flush=True)
    input()
    print(LOADS[sys.argv[1]](sys.argv[2], *map(int, sys.argv[3:])), flush=True)
