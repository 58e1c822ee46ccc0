"""Helpers for tasks of asyncio."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any


def retrieve_error(task: asyncio.Future[Any]) -> None:
    """Mark a finished task's error as retrieved, so that asyncio does not log it."""
    if not task.cancelled():
        task.exception()


@asynccontextmanager
async def all_or_none() -> AsyncIterator[asyncio.TaskGroup]:
    """Yield a task group that raises its first error itself, instead of a group of errors."""
    try:
        async with asyncio.TaskGroup() as tasks:
            yield tasks
    except BaseExceptionGroup as errors:
        first = errors.exceptions[0]
        raise first from first.__cause__
