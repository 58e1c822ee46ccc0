"""A cache of verified sub-blocks, so that small reads nearby need only one fetch."""

from __future__ import annotations

from collections import OrderedDict


class BlockCache:
    """An LRU cache of verified sub-blocks with a size limit.

    Entries are never stale, because objects never change and names are never reused.

    Args:
        limit_bytes: total size of all entries. Larger sub-blocks are not cached.
    """

    def __init__(self, limit_bytes: int) -> None:
        assert limit_bytes >= 0
        self.limit_bytes = limit_bytes
        self.held_bytes = 0
        """Total size of all entries; never above `limit_bytes`."""
        self._lent_bytes = 0
        self._blocks: OrderedDict[tuple[str, int], bytes] = OrderedDict()

    def __len__(self) -> int:
        return len(self._blocks)

    def get(self, name: str, index: int) -> bytes | None:
        """Return sub-block `index` of an object, or None."""
        data = self._blocks.get((name, index))
        if data is None:
            return None
        self._blocks.move_to_end((name, index))
        return data

    def put(self, name: str, index: int, data: bytes) -> None:
        """Add a verified sub-block."""
        if len(data) > self.limit_bytes:
            return
        old = self._blocks.pop((name, index), None)
        if old is not None:
            self.held_bytes -= len(old)
        self._blocks[name, index] = data
        self.held_bytes += len(data)
        self._evict()

    @property
    def spare_bytes(self) -> int:
        """The part of the limit that prefetched bytes may take."""
        return self.limit_bytes - self.limit_bytes // 8

    def lend(self, n_bytes: int) -> None:
        """Leave so much of the limit to prefetched bytes."""
        assert n_bytes <= self.spare_bytes
        self._lent_bytes = n_bytes
        self._evict()

    def _evict(self) -> None:
        while self.held_bytes > self.limit_bytes - self._lent_bytes:
            _, dropped = self._blocks.popitem(last=False)
            self.held_bytes -= len(dropped)

    def clear(self) -> None:
        """Remove all entries."""
        self._blocks.clear()
        self.held_bytes = 0
