"""The caches keep the bytes that a node has verified for a token."""

import asyncio
import random

import pytest
from tests.unit.objects.bodies import VOLUME
from tests.unit.objects.cache.in_memory import keep_in_memory

from nokv.objects.cache.disk import CacheSettings, DiskCache
from nokv.objects.cache.memory import BlockCache
from nokv.objects.layout import sums_of
from nokv.objects.spans import SPANS_MAX
from nokv.objects.stores.memory import MemoryStore
from nokv.objects.transfer.read import Reader
from nokv.types.limits import SUM_BYTES
from nokv.types.values import StoredChunk, StoredExtent, StoredObject

DATA = random.Random(0).randbytes(3 * SUM_BYTES + 5000)
OBJECT = StoredObject(3, 1, 0, 0, 0, len(DATA), sums_of(DATA))

FILES = {
    "first in a pack": [(0, 20_000)],
    "last in a pack": [(len(DATA) - 3000, len(DATA))],
    "across a border": [(SUM_BYTES - 100, SUM_BYTES + 20_000)],
    "up to a border": [(SUM_BYTES - 20_000, SUM_BYTES)],
    "truncated": [(0, 2 * SUM_BYTES + 1)],
    "overwritten": [(0, SUM_BYTES + 4096), (SUM_BYTES + 8192, len(DATA))],
    "reordered": [(9000, 2 * SUM_BYTES + 7), (0, 9000)],
}
"""The ranges of the object of which each file consists."""


class Token:
    """A client with a token, and its node."""

    def __init__(self, ranges, folder=None, cache=None):
        self.wanted = b"".join(DATA[start:end] for start, end in ranges)
        extents, offset = [], 0
        for start, end in ranges:
            extents.append(StoredExtent(offset, end - start, 0, start, 1, b"%d" % start))
            offset += end - start
        self.chunks = {0: StoredChunk((OBJECT,), tuple(extents))}
        self.fetched = []
        self.disk = folder and DiskCache(CacheSettings(str(folder), None))
        how = {"disk": self.disk, "cache": cache, "get_part": self.get_part}
        self.reader = Reader(MemoryStore(), volume=VOLUME, shard=0, **how)

    async def get_part(self, _, part):
        end = part.offset + part.length
        is_whole = not part.offset % SUM_BYTES and (end == len(DATA) or not end % SUM_BYTES)
        assert part.is_masked or is_whole, "nobody would verify these bytes"
        self.fetched.append(part.length)
        out = bytearray(len(DATA))
        for low, high in part.runs:
            out[low:high] = DATA[low:high]
        return out[part.offset : end]

    async def read(self, step=OBJECT.length):
        """Read the file, and return the lengths of the requests."""
        self.fetched = []
        for at in range(0, len(self.wanted), step):
            wanted = self.wanted[at : at + step]
            assert await self.reader.read(self.chunks, at, len(wanted)) == wanted
        if self.disk:
            await self.disk.settle(30)
        return self.fetched


@pytest.mark.parametrize("name", FILES)
def test_each_cache_serves_a_second_read_of_any_range(name, tmp_path, monkeypatch):
    async def main():
        token = Token(FILES[name], cache=BlockCache(64 << 20))
        assert await token.read()
        assert await token.read(100_000) == []
        token = Token(FILES[name], tmp_path)
        assert await token.read()
        assert (await token.read(100_000), await token.read()) == ([], [])
        (file,) = token.disk.folder.path.glob(f"{VOLUME}-*")
        file.write_bytes(file.read_bytes()[: len(DATA)].upper() + file.read_bytes()[len(DATA) :])
        assert await token.read()
        assert await token.read() == []
        await token.disk.close()

    keep_in_memory(monkeypatch)
    asyncio.run(main())


def test_a_node_sends_only_the_bytes_of_a_small_file():
    assert asyncio.run(Token([(20_000, 40_000)]).read()) == [20_001]


@pytest.mark.parametrize("count", [SPANS_MAX, SPANS_MAX + 1])
def test_fragments_need_one_request_and_too_many_count_as_a_miss(count, tmp_path, monkeypatch):
    async def main():
        token = Token([(at * 2000, at * 2000 + 1000) for at in range(count)], tmp_path)
        assert await token.read() == [SUM_BYTES]
        token.disk.misses = 0
        assert len(await token.read()) == token.disk.misses == count - SPANS_MAX
        await token.disk.close()

    keep_in_memory(monkeypatch)
    asyncio.run(main())
