"""The running requests for locks, which their programs may abandon while the cluster is away.

A signal has to end a wait for a lock, but only the cluster can say whether it was granted first. So
the program gets EINTR, and its request continues in order to release what it gets. That is safe
only if the release cannot take another lock of the same owner with it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from nokv_fuse.files.file import File
from nokv_fuse.values import Lock

_Owner = tuple[File, int, int]
"""A file, a kind of locks, and their owner."""


@dataclass(eq=False, slots=True)
class LockRequest:
    """One request of the kernel."""

    task: asyncio.Task[Any] | None
    is_alone: bool
    """Whether its owner has had no other lock or request on the file since it began."""
    is_abandoned: bool = False


class LockRequests:
    """The running requests of a mount."""

    def __init__(self) -> None:
        self._running: dict[_Owner, list[LockRequest]] = {}

    @contextmanager
    def running(self, file: File, lock: Lock) -> Iterator[LockRequest]:
        """Note the request of the current task. Its owner must have no `abandoned` one."""
        owner = file, lock.kind, lock.owner
        others = self._running.setdefault(owner, [])
        for other in others:
            other.is_alone = False
        is_alone = not others and not file.locks.owns(Lock(lock.kind, lock.owner))
        others.append(request := LockRequest(asyncio.current_task(), is_alone))
        try:
            yield request
        finally:
            others.remove(request)
            if not others:
                del self._running[owner]

    def abandon(self, task: asyncio.Task[None]) -> bool:
        """Mark the request of a task as abandoned. Return False if that is not safe."""
        for first, *_ in self._running.values():
            if first.task is task and first.is_alone:
                first.is_abandoned = True
                return True
        return False

    def abandoned(self, file: File, lock: Lock) -> asyncio.Task[Any] | None:
        """Return the task of an abandoned request with the same owner, if one is running."""
        running = self._running.get((file, lock.kind, lock.owner), ())
        return next((one.task for one in running if one.is_abandoned), None)
