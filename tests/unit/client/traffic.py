"""Count the GETs of all clients in this process, whatever their store."""

from __future__ import annotations

import asyncio

from nokv.objects.transfer.read import Reader


class Traffic:
    def __init__(self, monkeypatch):
        self.requests = self.n_bytes = 0
        self.misses = 0
        """The requests that were no prefetches."""
        get_range = Reader._get_range

        def counted(reader, name, part):
            self.requests += 1
            self.n_bytes += part.length
            self.misses += reader._prefetched is not None
            return get_range(reader, name, part)

        monkeypatch.setattr(Reader, "_get_range", counted)


async def settle():
    """Wait until all prefetches have ended."""
    own = "_Neighbours.", "Reader.prefetch"
    while tasks := [t for t in asyncio.all_tasks() if t.get_coro().__qualname__.startswith(own)]:
        await asyncio.gather(*tasks)
