"""Flips a bit that is in use in the LMDB file of a stopped node.

It reads the layouts of `nokv.kv.truncated` with its own code, so that it can judge the product.
"""

from __future__ import annotations

import os
import random
import struct
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from nokv.kv.lmdb_store import family_name
from nokv.state.store.families import Family

_HEADER: Final = struct.Struct("=QHHHH")
_NODE: Final = struct.Struct("=HHHH")
_BRANCH, _OVERFLOWS, _TREE = 1, 1, 2
_PAGE_BYTES_AT, _FREE_ROOT_AT, _MAIN_ROOT_AT, _TXN_AT, _ROOT_AT = 40, 80, 128, 144, 40
_FAMILIES: Final = {family_name(family): family.name.lower() for family in Family}


class Span(NamedTuple):
    """Bytes of the file that have one meaning."""

    kind: str
    """Of the page: branch, leaf or overflow."""
    tree: str
    """A family, `store` for the store's own rows, or LMDB's `main` or `free`."""
    part: str
    """header, offsets, node, key or value."""
    start: int
    size: int

    @property
    def is_record(self) -> bool:
        """Whether each change of it changes a replicated record."""
        is_content = self.kind != "branch" and self.part in {"key", "value"}
        return is_content and self.tree in _FAMILIES.values()

    def __str__(self) -> str:
        return f"{self.kind} page of {self.tree} ({self.part})"


def flip_any(data: Path, rng: random.Random, *, with_free: bool = True) -> Span:
    """Flip one bit, and return its span. Each kind of page that the file has is equally likely."""
    kinds = defaultdict(list)
    for span in spans(data.read_bytes(), with_free=with_free):
        kinds[span.kind].append(span)
    span = rng.choice(kinds[rng.choice(sorted(kinds))])
    flip(data, span.start + rng.randrange(span.size), rng.randrange(8))
    return span


def flip(data: Path, offset: int, bit: int) -> None:
    """Flip a bit of the byte at an offset, durably."""
    with data.open("r+b", buffering=0) as file:
        (byte,) = os.pread(file.fileno(), 1, offset)
        os.pwrite(file.fileno(), bytes([byte ^ 1 << bit]), offset)
        os.fsync(file.fileno())


def spans(file: bytes, *, with_free: bool = True) -> list[Span]:
    """Return the used bytes of the last commit, also in the free list.

    An earlier bit may have passed the scan, so unreadable pages and nodes are left out.
    """
    (page_bytes,) = struct.unpack_from("=I", file, _PAGE_BYTES_AT)
    meta = max((0, page_bytes), key=lambda at: _number(file, at + _TXN_AT))
    seen = set[int]()

    def walk(tree: str, page: int) -> Iterator[Span]:
        start, end = page * page_bytes, (page + 1) * page_bytes
        if page in seen or end > len(file):  # An empty tree has the highest number.
            return
        seen.add(page)
        _, _, flags, lower, _ = _HEADER.unpack_from(file, start)
        lower &= ~1  # LMDB ignores this bit.
        kind = "branch" if flags & _BRANCH else "leaf"
        yield Span(kind, tree, "header", start, _HEADER.size)
        yield Span(kind, tree, "offsets", start + _HEADER.size, lower - _HEADER.size)
        for (offset,) in struct.iter_unpack("=H", file[start + _HEADER.size : start + lower]):
            if start + offset + _NODE.size > end:
                continue
            low, high, node_flags, key_bytes = _NODE.unpack_from(file, start + offset)
            key_at, size = start + offset + _NODE.size, low | high << 16
            if (value_at := key_at + key_bytes) > end:
                continue
            yield Span(kind, tree, "node", start + offset, _NODE.size)
            yield Span(kind, tree, "key", key_at, key_bytes)
            if kind == "branch":
                yield from walk(tree, size | node_flags << 32)
            elif node_flags & _OVERFLOWS:
                own = _number(file, value_at) * page_bytes
                yield Span(kind, tree, "node", value_at, 8)
                yield Span("overflow", tree, "header", own, _HEADER.size)
                yield Span("overflow", tree, "value", own + _HEADER.size, size)
            else:
                yield Span(kind, tree, "value", value_at, size)
                if node_flags & _TREE:
                    name = _FAMILIES.get(file[key_at:value_at], "store")
                    yield from walk(name, _number(file, value_at + _ROOT_AT))

    roots = {"main": _MAIN_ROOT_AT} | ({"free": _FREE_ROOT_AT} if with_free else {})
    every = (span for tree, at in roots.items() for span in walk(tree, _number(file, meta + at)))
    return [span for span in every if 0 < span.size <= len(file) - span.start]


def _number(file: bytes, at: int) -> int:
    return int.from_bytes(file[at : at + 8], sys.byteorder)
