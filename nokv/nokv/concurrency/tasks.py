"""Helpers for tasks of asyncio."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any


def retrieve_error(task: asyncio.Future[Any]) -> None:
    """Mark a finished task's error as retrieved, so that asyncio does not log it."""
    if not task.cancelled():
        task.exception()


def shielded[T](work: Awaitable[T]) -> asyncio.Future[T]:
    """Return a future for the result of some work, which goes on if that future is cancelled.

    `asyncio.shield` would then log the work's error, although another waiter handles it.
    """
    inner = asyncio.ensure_future(work)
    if inner.done():
        return inner
    outer: asyncio.Future[T] = inner.get_loop().create_future()

    def pass_on(_: object) -> None:
        if outer.done():
            retrieve_error(inner)
        elif inner.cancelled():
            outer.cancel()
        elif (error := inner.exception()) is not None:
            outer.set_exception(error)
        else:
            outer.set_result(inner.result())

    inner.add_done_callback(pass_on)
    outer.add_done_callback(lambda _: inner.remove_done_callback(pass_on))
    return outer


async def cancel_and_wait(*tasks: asyncio.Task[object]) -> None:
    """Cancel tasks, wait until they have ended, and ignore their errors."""
    for task in tasks:
        task.add_done_callback(retrieve_error)
    if running := [task for task in tasks if task.cancel()]:
        await asyncio.wait(running)


@asynccontextmanager
async def all_or_none() -> AsyncIterator[asyncio.TaskGroup]:
    """Yield a task group that raises its first error itself, instead of a group of errors."""
    try:
        async with asyncio.TaskGroup() as tasks:
            yield tasks
    except BaseExceptionGroup as errors:
        first = errors.exceptions[0]
        raise first from first.__cause__


async def in_parallel[T](
    items: Sequence[T], work: Callable[[T], Awaitable[object]], parallel: int
) -> None:
    """Run `work` for all items, up to `parallel` at a time. The first failure cancels the rest."""
    waiting = iter(items)

    async def worker() -> None:
        for item in waiting:
            await work(item)

    async with all_or_none() as workers:
        for _ in range(min(parallel, len(items))):
            workers.create_task(worker())


async def twice_if_late[T](call: Callable[[], Awaitable[T]], late_s: float) -> T:
    """Run a call, and after `late_s` a second one beside it. Return or raise the first outcome."""
    tasks = [asyncio.ensure_future(call())]
    try:
        if not (await asyncio.wait(tasks, timeout=late_s))[0]:
            tasks.append(asyncio.ensure_future(call()))
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(one for one in tasks if one.done()).result()
    finally:
        for one in tasks:
            one.add_done_callback(retrieve_error)
            one.cancel()
