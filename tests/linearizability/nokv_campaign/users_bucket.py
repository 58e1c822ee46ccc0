"""The prefix that a run creates in a user's bucket, and removes again."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from nokv.cli.admin.up_down import parse_store
from nokv.errors import ObjectStoreError
from nokv.local.folder import Store
from nokv.objects.interface import DELETE_NAMES_MAX
from nokv.objects.retry import RetryingStore, RetryPolicy
from nokv.objects.stores.open import open_store
from nokv.testing.evidence import list_names
from nokv_campaign.runs import Run

QUICK: Final = RetryPolicy(deadline_s=10.0)
"""For the first requests, which show a wrong endpoint."""
PROBE: Final = "probe"
ROUNDS: Final = 5
"""Of listing and deleting, because the last uploads of killed processes may arrive late."""


def store_of(run: Run) -> Store:
    """Return the store of a run's volume."""
    options = run.options
    store = parse_store(run.created, options.endpoint, options.region)
    return store._replace(kms_key=options.kms_key)


async def create(run: Run) -> None:
    """Choose a new prefix, and check that the run can use it and remove its objects.

    Raises:
        NokvError: the bucket is missing, refuses, or does not answer.
    """
    run.will_create(run.options.store)
    try:
        async with _opened(run, QUICK) as store:
            await store.list("")  # The nodes would create a missing bucket.
            await _delete(store, [PROBE])
    except BaseException:
        run.has_removed()  # Nothing was stored.
        raise
    async with _opened(run, QUICK) as store:
        await store.put(PROBE, b"probe")
        await store.get(PROBE)
        await _delete(store, [PROBE])


async def remove(run: Run) -> None:
    """Delete all objects below the run's prefix. Raises NokvError."""
    async with _opened(run) as store:
        for _ in range(ROUNDS):
            names = await list_names(store, "")
            if not names:
                return
            for first in range(0, len(names), DELETE_NAMES_MAX):
                await _delete(store, names[first : first + DELETE_NAMES_MAX])
    raise ObjectStoreError(f"the bucket still lists {names[0]} after its deletion")


@asynccontextmanager
async def _opened(run: Run, policy: RetryPolicy | None = None) -> AsyncIterator[RetryingStore]:
    store = open_store(store_of(run), policy, kms_key=run.options.kms_key)
    try:
        yield store
    finally:
        await store.close()


async def _delete(store: RetryingStore, names: list[str]) -> None:
    for error in (await store.delete(names)).values():
        raise error
