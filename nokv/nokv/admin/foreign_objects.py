"""Finds the foreign objects that can no longer be read, for `nokv fsck`.

It reads the first byte of each one. So the rules are those of any read, and unlike a HEAD request
it notices a missing bucket and an archived object.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Final, NamedTuple

from nokv.admin.missing_objects import settle
from nokv.client.buckets.find_foreign import Use, foreign_uses
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.errors import (
    ImportedObjectChanged,
    ObjectStoreError,
    ObjectStoreUnavailable,
    ObjectUnreadable,
)
from nokv.kv.lmdb_store import LmdbKV
from nokv.objects.external.import_source import Sources
from nokv.objects.retry import RetryPolicy
from nokv.objects.transfer.read_ahead import ReadAhead
from nokv.state.store.families import Family
from nokv.types.merges import BASE_PREFIX, UNDO_PREFIX
from nokv.types.sources import digest_of
from nokv.types.values import Caller

AT_ONCE: Final = 32
"""Parallel requests. A source is given up after as many refusals."""


class Checked(NamedTuple):
    """One use of a foreign object."""

    shard: int
    use: Use
    is_first: bool
    """Whether no earlier use had this object."""
    error: ObjectStoreError | None
    """Only of a first use."""


def check_foreign(core: Core, shards: list[Core], seen: LmdbKV) -> AsyncGenerator[Checked]:
    """Yield all uses in some shards. `seen` is an empty scratch store.

    It leaves out the snapshots that undo merges, because each refresh leaves one with the objects
    that it has replaced.
    """
    policy = RetryPolicy(deadline_s=core.config.deadline_s)
    sources, failures = Sources(core.sources, policy), Counter[int]()

    async def check(one: Checked) -> Checked:
        found = one.use.object
        try:
            if one.is_first and failures[found.source] < AT_ONCE:
                await sources.get(found, 0, 1)
        except ObjectStoreError as error:
            if not isinstance(error, ImportedObjectChanged | ObjectUnreadable):
                is_away = isinstance(error, ObjectStoreUnavailable)  # after all retries
                failures[found.source] += AT_ONCE if is_away else 1
            return one._replace(error=error)
        return one

    async def checks() -> AsyncIterator[tuple[int, Callable[[], Awaitable[Checked]]]]:
        for shard in shards:
            async for use in foreign_uses(shard, Options(core.config.deadline_s, caller=Caller())):
                if use.snapshot.startswith((UNDO_PREFIX, BASE_PREFIX)):
                    continue
                key = digest_of(use.object)
                if is_first := seen.get(Family.META, key) is None:
                    seen.write(Family.META, [(key, b"")])
                    settle(seen)
                yield 0, partial(check, Checked(shard.shard, use, is_first, None))

    return ReadAhead(0).run(checks(), AT_ONCE)
