"""Fill a file with ranges of other files, in as many commands as that takes."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import NamedTuple

from nokv.client.files.publish_reuse import COPY_BYTES_MAX
from nokv.types.commands import Atomic, GenerationIs, Predicate
from nokv.types.copies import Copied, CopyRange
from nokv.types.limits import PREDICATES_MAX
from nokv.types.results import AtomicDone, Result
from nokv.types.values import At, Attr
from nokv.wire.codec import checked, expect


class Origin(NamedTuple):
    """A file to copy: its address, the version to read, and its attributes."""

    where: At
    version: int
    attr: Attr

    @property
    def unchanged(self) -> tuple[Predicate, ...]:
        """Return the predicates that hold until the file gets another body."""
        return () if self.version else (GenerationIs(self.where, self.attr.generation),)


class Range(NamedTuple):
    """Bytes inside one generation of a file."""

    origin: Origin
    offset: int
    length: int


async def join_ranges(
    send: Callable[[Atomic, tuple[Predicate, ...]], Awaitable[Result]],
    ranges: Iterable[Range],
    target: At,
    batch_bytes: int = COPY_BYTES_MAX,
) -> None:
    """Copy ranges one after the other into an empty file on their shard.

    `send` runs a command. A command takes no further range once it has `batch_bytes`.

    Raises:
        PredicateFailed: a source has changed or is gone, so the target is incomplete.
    """
    waiting, size = deque[tuple[Range, int]](), 0
    for one in ranges:
        if one.length:
            waiting.append((one, size))
            size += one.length
    while waiting:
        batch, room = list[tuple[Range, int]](), batch_bytes
        while waiting and room > 0 and len(batch) < PREDICATES_MAX:
            batch.append(waiting.popleft())
            room -= batch[-1][0].length
        ops = tuple(
            CopyRange(origin.where, target, offset, to, min(length, batch_bytes), origin.version)
            for (origin, offset, length), to in batch
        )
        when = tuple(predicate for one, _ in batch for predicate in one.origin.unchanged)
        values = expect(checked(await send(Atomic(ops), when)).value, AtomicDone).values
        for ((origin, offset, length), to), value in zip(batch, values, strict=True):
            done = expect(value, Copied).copied_bytes
            assert done > 0, "nothing was copied of a range inside the file"
            if done < length:
                waiting.appendleft((Range(origin, offset + done, length - done), to + done))
