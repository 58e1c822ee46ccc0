"""System calls of clients that use a mount."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable

from nokv_campaign.record import MOUNT, DoorError, DoorOutcomeUnknown


async def call[T](work: Callable[[], T]) -> T:
    """Run system calls, which may block.

    Raises:
        DoorError: a name is missing, for example because the directory is not mounted.
        DoorOutcomeUnknown: a call failed. What the others wrote may be stored or not.
    """
    try:
        return await asyncio.to_thread(work)
    except FileNotFoundError as error:
        raise DoorError(MOUNT, "ENOENT", str(error)) from error
    except OSError as error:
        kind = errno.errorcode.get(error.errno or 0, type(error).__name__)
        raise DoorOutcomeUnknown(MOUNT, kind, str(error)) from error


async def below[T](directory: str, work: Callable[[int], T]) -> T:
    """Run calls with a directory's descriptor, so that no name seems absent without a mount."""

    def run() -> T:
        top = os.open(directory, os.O_PATH)
        try:
            return work(top)
        finally:
            os.close(top)

    return await call(run)
