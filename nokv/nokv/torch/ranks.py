"""Work that all ranks of a job do together, and that fails on all of them or on none."""

from __future__ import annotations

import functools
import os
import traceback
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any, TypeVar

import torch.distributed as dist
from torch.distributed.checkpoint import CheckpointException

from nokv.client import Held
from nokv.client.inner import Client

T = TypeVar("T")


def is_distributed() -> bool:
    """Return whether this process is a rank of a process group."""
    return bool(dist.is_available() and dist.is_initialized())


class Ranks:
    """The ranks of `group`, or all ranks in a gloo group of their own.

    That group keeps a background save apart from the collectives of the training.
    """

    def __init__(self, group: dist.ProcessGroup | None = None) -> None:
        self._given = group
        self._own: dist.ProcessGroup | None = None
        self._world: Callable[[], object] = lambda: None
        """A weak reference to the default group. A new one ends all other groups."""
        self.background: Future[Any] | None = None
        """The last work that uses the group in another thread."""

    @property
    def group(self) -> dist.ProcessGroup | None:
        """The group; None in a single process. The first use needs all ranks."""
        if self._given is not None or not is_distributed():
            return self._given
        if self._own is None or self._world() is not dist.group.WORLD:
            self._own, self._world = dist.new_group(backend="gloo"), weakref.ref(dist.group.WORLD)
        return self._own

    @property
    def rank(self) -> int:
        """The number of this process in the group."""
        return int(dist.get_rank(self._given)) if is_distributed() else 0

    def on_all(self, work: Callable[[], T]) -> list[T]:
        """Return the result of each rank. If one fails, raise its error on all of them."""
        if (background := self.background) is not None:
            wait([background])
            self.background = None
            if self._own is None and self._world() is not None:
                background.result()  # it has ended the group; a new one would wait for a dead rank
        if self.group is None:
            return [work()]
        outcome: tuple[T | None, Exception | None]
        try:
            outcome = work(), None
        except Exception as error:  # noqa: BLE001 - raised below
            outcome = None, error
        outcomes: list[Any] = [None] * dist.get_world_size(self.group)
        with self.failing_together():
            dist.all_gather_object(outcomes, outcome, self.group)
        for _, failure in (outcome, *outcomes):
            if failure is not None:
                raise failure
        return [result for result, _ in outcomes]

    def on_each(self, work: Callable[[], T]) -> T:
        """Return this rank's result, once all ranks have succeeded."""
        results: list[T] = []
        self.on_all(lambda: results.append(work()))
        return results[0]

    def on_first(self, work: Callable[[], T]) -> T:
        """Run `work` on rank 0, and return its result or raise its error on all ranks."""
        return self.on_all(lambda: [] if self.rank else [work()])[0][0]

    @contextmanager
    def sharing(self, take: Callable[[], T], release: Callable[[T], object]) -> Iterator[T]:
        """Yield on all ranks what rank 0 takes. It releases that even if another rank has died."""
        with ExitStack() as stack:

            def taken() -> T:
                stack.callback(release, found := take())
                return found

            yield self.on_first(taken)

    def holding(
        self, fs: Client, run: str, step: int | None
    ) -> AbstractContextManager[Held | None]:
        """Return a block in which all ranks have the result of one `fs.checkpoints.hold`."""
        return self.sharing(
            lambda: fs.checkpoints.hold(run, step),
            lambda held: held and fs.checkpoints.release(held),
        )

    @contextmanager
    def failing_together(self) -> Iterator[None]:
        """Let the other ranks fail too if a block with collectives fails.

        Torch wraps the errors that it has shared in an exception that `except Exception` misses.
        This raises the first of them instead.
        """
        try:
            yield
        except CheckpointException as shared:
            rank, (error, stack) = min(shared.failures.items())
            error.add_note(f"On rank {rank}:\n{''.join(traceback.format_list(stack[-1:]))}")
            raise error from None
        except BaseException as error:
            # Ranks that wait for this one notice only that the group's connections close. That
            # happens with its last reference, and the frames of the traceback have some.
            traceback.clear_frames(error.__traceback__)
            if self._own is not None and is_distributed():
                dist.destroy_process_group(self._own)
            self._own = None
            raise


@functools.cache
def ranks_of(_run: str) -> Ranks:
    """Return all ranks, for one run. Its objects share a group, which has threads and sockets."""
    return Ranks()


os.register_at_fork(after_in_child=ranks_of.cache_clear)
