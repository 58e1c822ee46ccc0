"""Delete objects one by one, after a store has refused to delete them in bulk."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from nokv.concurrency.tasks import in_parallel
from nokv.errors import ObjectMissing, ObjectStoreError

AT_ONCE: Final = 32


async def delete_each(
    names: Sequence[str], delete: Callable[[str], Awaitable[None]]
) -> dict[str, ObjectStoreError]:
    """Call `delete` for each name, and return the failures. Missing objects count as deleted."""
    failed: dict[str, ObjectStoreError] = {}

    async def attempt(name: str) -> None:
        try:
            await delete(name)
        except ObjectMissing:
            pass
        except ObjectStoreError as error:
            failed[name] = error

    await in_parallel(names, attempt, AT_ONCE)
    return failed
