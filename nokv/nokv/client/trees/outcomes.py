"""Work on many files that continues after errors, and reports the outcome of each file."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, Literal, NamedTuple

from msgspec.structs import astuple

from nokv.client.entries import file_type
from nokv.client.scratch import Spool
from nokv.concurrency.tasks import all_or_none
from nokv.errors import (
    DeadlineExceeded,
    ForeignVolume,
    ObjectStoreDenied,
    ObjectStoreUnavailable,
    ObjectUnreadable,
    OutcomeUnknown,
    SnapshotGone,
    Unavailable,
    UploadFailed,
)
from nokv.types.values import Attr, FileType

CONCERNS_ALL: Final = (
    ForeignVolume,
    ObjectStoreDenied,
    ObjectStoreUnavailable,
    SnapshotGone,
    Unavailable,
)
"""Errors that every other file would meet too, some of them after a minute."""

UNDECIDED: Final = (*CONCERNS_ALL, DeadlineExceeded, OutcomeUnknown, UploadFailed)
"""Errors after which files must not be sent again at once."""

State = Literal["done", "equal", "newer", "failed", "abandoned"]


def concerns_all(error: BaseException | None) -> bool:
    """Return whether every other file would meet an error too."""
    return isinstance(error, CONCERNS_ALL) and not isinstance(error, ObjectUnreadable)


class Outcome(NamedTuple):
    """The outcome for one file, link or directory of a tree."""

    source: str
    target: str
    file_type: FileType | None
    """None if the source could not be looked up."""
    state: State
    """`done`; `equal` or `newer`: the target is up to date and remains; `failed`; `abandoned`: it
    would fail like another file, because the cluster or the object store refuses everything."""
    error: OSError | None = None
    """Why it failed or was abandoned. Files that were sent together share one error."""
    subject: str = ""
    """The path or paths that the error is about, for a message."""


OnOutcome = Callable[[Outcome], object]


class Item(NamedTuple):
    """A file, link or directory to work on. As a path, it means its source."""

    source: str
    target: str
    attr: Attr
    is_named: bool = False
    """Whether the caller named it, so that links are followed. Otherwise it is part of a tree."""

    @property
    def file_type(self) -> FileType:
        """The type of the source."""
        return file_type(self.attr)

    def __fspath__(self) -> str:
        """Return the source."""
        return self.source


def item_list() -> Spool[Item]:
    """Return an empty list for any number of items."""
    return Spool(
        lambda one: (one.source, one.target, astuple(one.attr), one.is_named),
        lambda row: Item(row[0], row[1], Attr(*row[2]), row[3]),
    )


class Report:
    """Passes outcomes to the caller, and stops work that can only fail."""

    def __init__(self, on_outcome: OnOutcome) -> None:
        self.on_outcome = on_outcome
        self.stopped_by: OSError | None = None

    def add(
        self, item: Item, state: State, error: OSError | None = None, subject: str = ""
    ) -> None:
        """Report one outcome."""
        self.on_outcome(Outcome(item.source, item.target, item.file_type, state, error, subject))

    def fail(self, items: Iterable[Item], error: OSError, subject: str) -> None:
        """Report the error of some files. Abandon all others if they would meet it too."""
        for item in items:
            self.add(item, "abandoned" if self.stopped_by else "failed", error, subject)
        if concerns_all(error.__cause__ if isinstance(error, UploadFailed) else error):
            self.stopped_by = self.stopped_by or error

    async def each(
        self,
        items: Iterable[Item],
        work: Callable[[Item], Awaitable[object]],
        subject: Callable[[Item], str],
        parallel: int,
    ) -> None:
        """Run `work` for all items, several in parallel, and report its errors."""
        batches = ([item] for item in items)
        await self.each_batch(batches, lambda batch: work(batch[0]), subject, parallel)

    async def each_batch(
        self,
        batches: Iterable[Sequence[Item]],
        work: Callable[[Sequence[Item]], Awaitable[object]],
        subject: Callable[[Item], str],
        parallel: int,
    ) -> None:
        """Do the same for items that succeed or fail together."""
        waiting = iter(batches)

        async def worker() -> None:
            for batch in waiting:
                if self.stopped_by:
                    self.fail(batch, self.stopped_by, "")
                    continue
                try:
                    await work(batch)
                except OSError as error:
                    others = " and others" if len(batch) > 1 else ""
                    self.fail(batch, error, subject(batch[0]) + others)

        async with all_or_none() as workers:
            for _ in range(parallel):
                workers.create_task(worker())


@contextmanager
def reporting(on_outcome: OnOutcome | None) -> Iterator[Report]:
    """Return a report for `on_outcome`. Without that, raise the first error after the work."""
    first: OSError | None = None
    count = 0

    def keep_error(outcome: Outcome) -> None:
        nonlocal first, count
        if outcome.error is not None:
            first, count = first or outcome.error, count + 1

    yield Report(on_outcome or keep_error)
    if first is not None:
        if count > 1:
            first.add_note(f"{count - 1:,} more failed; on_outcome receives each of them")
        raise first
