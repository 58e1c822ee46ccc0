"""A callback for tasks of asyncio that nobody may wait for."""

from __future__ import annotations

import asyncio
from typing import Any


def retrieve_error(task: asyncio.Future[Any]) -> None:
    """Mark a finished task's error as retrieved, so that asyncio does not log it."""
    if not task.cancelled():
        task.exception()
