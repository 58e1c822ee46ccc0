"""Work that all ranks of a job do together, and that fails on all of them or on none."""

from __future__ import annotations

import functools
import os
import pickle
import time
import traceback
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, ExitStack, contextmanager
from datetime import timedelta
from typing import Any, Final, NamedTuple, TypeVar

import torch
import torch.distributed as dist
from torch.distributed.checkpoint import CheckpointException

from nokv.client import Held
from nokv.client.inner import Client
from nokv.errors import InvalidArgument

T = TypeVar("T")
A = TypeVar("A")

POLL_S: Final = 0.01
"""How often rank 0 looks for the others while they connect."""


def is_distributed() -> bool:
    """Return whether this process is a rank of a process group."""
    return bool(dist.is_available() and dist.is_initialized())


def ranks_of(group: dist.ProcessGroup | None = None, timeout_s: float | None = None) -> Ranks:
    """Return the ranks of a group, once their background work is done. Call it for each use.

    Args:
        group: None: all ranks, or this process if the job has no group.
        timeout_s: how long a rank waits for the others; None: the timeout of the group.
    """
    if timeout_s is not None and not 0 < timeout_s < 1e9:
        raise InvalidArgument(f"timeout_s must be between 0 and 1e9, got {timeout_s}")
    members, timeout = (0,), timedelta()
    if is_distributed():
        if dist.get_rank(group) < 0:
            raise InvalidArgument(f"rank {dist.get_rank()} is not a member of the given group")
        group = group or dist.group.WORLD
        members = tuple(dist.get_process_group_ranks(group))
        timeout = timedelta(seconds=timeout_s) if timeout_s else _timeout_of(group)
    ranks = _shared(os.getpid(), members)
    ranks.prepare(timeout)
    return ranks


@functools.cache
def _shared(_pid: int, members: tuple[int, ...]) -> Ranks:
    """A forked child must neither use its parent's connections nor close them."""
    return Ranks(members)


def _timeout_of(group: dist.ProcessGroup) -> timedelta:
    found: timedelta
    try:
        found = max(group._get_backend(one).options._timeout for one in group._device_types)  # noqa: SLF001 - they have no public names
    except AttributeError, RuntimeError, ValueError:  # a backend without options
        found = dist.default_pg_timeout
    return found


class _Failure(NamedTuple):
    error: BaseException

    def __reduce__(self) -> tuple[object, ...]:
        """Send only the text of an error that does not survive pickling."""
        try:
            return _Failure, (pickle.loads(pickle.dumps(self.error)),)  # noqa: S301 - its own
        except Exception:  # noqa: BLE001 - pickle raises many kinds
            return _Failure, (RuntimeError("".join(traceback.format_exception_only(self.error))),)


class Ranks:
    """A set of ranks with a gloo group of its own.

    The job's groups do not know this one. So a background save never meets the collectives of the
    training, and it can finish after `destroy_process_group`.
    """

    def __init__(self, members: Sequence[int]) -> None:
        self.members = members
        """Their numbers in the whole job."""
        self.rank = 0
        """The position of this process among them."""
        self.background: Future[Any] | None = None
        """The last work that uses the group in another thread."""
        self._gloo: dist.ProcessGroupGloo | None = None
        self._timeout = timedelta()
        self._world: Callable[[], object] = lambda: None
        """A weak reference to the default group. A new one may have other processes."""

    def prepare(self, timeout: timedelta) -> None:
        """Wait for the background work, and connect the ranks if they are not connected."""
        if (background := self.background) is not None:
            wait([background])
            self.background = None
        if len(self.members) == 1:
            return
        if background is not None and self._gloo is None:
            background.result()  # it has ended the group; a new one would wait for a dead rank
        self._timeout = timeout
        if self._gloo is None or self._world() is not dist.group.WORLD:
            self._world, self._gloo = weakref.ref(dist.group.WORLD), None
            self.rank = self.members.index(dist.get_rank())
            store = dist.distributed_c10d._get_default_store()  # noqa: SLF001 - it has no public name
            store = dist.PrefixStore(f"nokv-{hash(self.members)}", store)
            store = dist.PrefixStore(self._agree_on_name(store), store)
            self._gloo = dist.ProcessGroupGloo(store, self.rank, len(self.members), timeout)

    def _agree_on_name(self, store: dist.Store) -> str:
        """Return a new name. After a restart by torchrun, the store still has the old addresses."""
        if self.rank:
            ticket = str(store.add("tickets", 1))
            store.wait([ticket], self._timeout)
            store.add(name := str(store.get(ticket).decode()), 1)
            return name
        name, others = os.urandom(16).hex(), len(self.members) - 1
        answered = store.add("tickets", 0) - others
        end_s = time.monotonic() + self._timeout.total_seconds()
        while missing := others - store.add(name, 0):
            if time.monotonic() > end_s:
                raise RuntimeError(f"{missing} of the ranks did not arrive within {self._timeout}")
            while answered < store.add("tickets", 0):
                store.set(str(answered := answered + 1), name)
            time.sleep(POLL_S)
        return name

    def exchange(self, work: Callable[[], T], answer: Callable[[list[T]], Sequence[A]]) -> A:
        """Run `work` on each rank. Rank 0 gets all results, and has one answer for each rank.

        If either function fails, this raises its error on all ranks.
        """
        count = len(self.members)
        try:
            own = self._attempt(work)
            if self.rank:
                self._send(0, own)
                reply = self._receive(0)
            else:
                results = [own, *map(self._receive, range(1, count))]
                failure = next((one for one in results if isinstance(one, _Failure)), None)
                replies = failure or self._attempt(lambda: answer(results))
                reply, *others = [replies] * count if isinstance(replies, _Failure) else replies
                for rank, one in zip(range(1, count), others, strict=True):
                    self._send(rank, one)
        except BaseException:
            self._gloo = None  # Ranks that wait for this one notice that its connections close.
            raise
        for one in own, reply:
            if isinstance(one, _Failure):
                raise one.error
        found: A = reply
        return found

    def _attempt(self, work: Callable[[], object]) -> Any:  # noqa: ANN401 - its result or failure
        try:
            return work()
        except CheckpointException as wrapped:  # `except Exception` of a caller would miss it
            error = wrapped.failures[min(wrapped.failures)][0]
        except Exception as raised:  # noqa: BLE001 - `exchange` raises it
            error = raised
        if len(self.members) > 1:
            place = "".join(traceback.format_tb(error.__traceback__, -1))
            error.add_note(f"On rank {self.members[self.rank]}:\n{place}")
        return _Failure(error)

    def _send(self, rank: int, value: object) -> None:
        assert self._gloo is not None, "ranks_of connects"
        data = torch.frombuffer(bytearray(pickle.dumps(value)), dtype=torch.uint8)
        for tensor in torch.tensor([len(data)], device="cpu"), data:
            self._gloo.send([tensor], rank, 0).wait(self._timeout)

    def _receive(self, rank: int) -> Any:  # noqa: ANN401 - any value
        assert self._gloo is not None, "ranks_of connects"
        self._gloo.recv([size := torch.tensor([0], device="cpu")], rank, 0).wait(self._timeout)
        data = bytearray(int(size))
        self._gloo.recv([torch.frombuffer(data, dtype=torch.uint8)], rank, 0).wait(self._timeout)
        return pickle.loads(data)  # noqa: S301 - from a rank of this job, as in torch's collectives

    def on_all(self, work: Callable[[], T]) -> list[T]:
        """Return the result of each rank."""
        return self.exchange(work, lambda results: [results] * len(results))

    def on_each(self, work: Callable[[], T]) -> T:
        """Return this rank's result, once all ranks have succeeded."""
        results: list[T] = []
        self.exchange(lambda: results.append(work()), list)
        return results[0]

    def on_first(self, work: Callable[[], T]) -> T:
        """Run `work` on rank 0 once all ranks are here, and return its result on all of them."""
        return self.exchange(lambda: None, lambda results: [work()] * len(results))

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
