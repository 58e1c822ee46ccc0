"""Reduces a history that is not linearizable to the few operations that show it.

Removing a write altogether proves nothing, because whatever reads its value would look like a
violation. So a removed operation is made free: it may take effect at any time, or never. If the
rest is impossible even then, the removed operation is no part of the violation.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Hashable, Iterable, Sequence

import msgspec

from nokv_model.linearizability.checkers import AnyOf
from nokv_model.linearizability.history import FOREVER, Operation

WINDOW = 16
"""Operations on each side of the place where the search got stuck, at first."""

FEW = 40
"""So many operations are tried one by one."""


def minimal(
    history: Iterable[Operation], is_violated: Callable[[list[Operation]], bool]
) -> list[Operation]:
    """Return the operations that cause a violation; each of them is needed for it."""
    kept = sorted(history, key=lambda operation: operation.call_ns)
    free: list[Operation] = []
    size = len(kept)
    while size > 1:
        size = (size + 1) // 2 if size > FEW else 1
        if size == 1:  # Keep writes rather than reads: they explain more.
            kept.sort(key=lambda operation: (_has_effect(operation), operation.call_ns))
        start = 0
        while start < len(kept):
            some = kept[start : start + size]
            rest = kept[:start] + kept[start + size :]
            freed = free + [_freed(operation) for operation in some if _has_effect(operation)]
            if is_violated(rest + freed):
                kept, free = rest, freed
            else:
                start += size
    return sorted(kept, key=lambda operation: operation.call_ns)


def minimal_register(
    history: Iterable[Operation],
    initial: Hashable,
    reached_ns: int,
    is_violated: Callable[[list[Operation], Hashable], bool],
) -> list[Operation]:
    """Return what `minimal` does for a register, also if the history is very long.

    Violations are local: a window around the place where the search got stuck shows them, whatever
    the value was before.
    """
    ordered = sorted(history, key=lambda operation: operation.call_ns)
    place = bisect_right(ordered, reached_ns, key=lambda operation: operation.call_ns)
    size = WINDOW
    some, before = _window(ordered, initial, place - size, place + size)
    while size < len(ordered) and not is_violated(some, before):
        size *= 4
        some, before = _window(ordered, initial, place - size, place + size)
    found = minimal(some, lambda part: is_violated(part, before))
    found = _originals(ordered, found)
    # The writes of the values explain more than the reads. What they compared does not matter.
    writes = [_unconditional(one) for one in sources(ordered, found)]
    return _originals(ordered, minimal(found + writes, lambda part: is_violated(part, before)))


def _originals(ordered: Iterable[Operation], found: Iterable[Operation]) -> list[Operation]:
    keys = {(one.process, one.call_ns) for one in found}
    return [one for one in ordered if (one.process, one.call_ns) in keys]


def _window(
    ordered: Sequence[Operation], initial: Hashable, start: int, end: int
) -> tuple[list[Operation], Hashable]:
    """Return the operations in a part of the time, and the possible values before it.

    Those that reach beyond it may have taken effect outside.
    """
    first_ns = ordered[start].call_ns if start > 0 else 0
    last_ns = ordered[end].call_ns if end < len(ordered) else FOREVER
    found: list[Operation] = []
    values = set(initial) if isinstance(initial, AnyOf) else {initial}
    for operation in ordered:
        if operation.call_ns >= last_ns:
            break
        if operation.call_ns < first_ns and _has_effect(operation):
            values.add(operation.argument[-1])
        if operation.return_ns < first_ns:
            continue
        if operation.call_ns >= first_ns and operation.return_ns < last_ns:
            found.append(operation)
        elif _has_effect(operation):
            loose = msgspec.structs.replace(operation, return_ns=FOREVER, result=None, known=False)
            found.append(loose)
    return found, AnyOf(values)


def sources(history: Sequence[Operation], found: list[Operation]) -> list[Operation]:
    """Return the last write of each value that `found` contains only as read or compared."""
    written = {one.argument[-1] for one in found if _has_effect(one)}
    last: dict[Hashable, Operation] = {}
    wanted: dict[Hashable, int] = {}
    for one in found:
        kind = one.argument[0]
        value = one.argument[1] if kind == "cas" else one.result
        if kind in {"read", "cas"} and value not in written:
            wanted[value] = one.return_ns
    for one in sorted(history, key=lambda operation: operation.call_ns):
        if _has_effect(one) and one.call_ns <= wanted.get(one.argument[-1], -1):
            last[one.argument[-1]] = one
    return list(last.values())


def _has_effect(operation: Operation) -> bool:
    """Return whether an operation may have changed the state."""
    kind = operation.argument[0]
    missed = kind == "cas" and operation.known and not operation.result
    return kind not in {"read", "get"} and not missed


def _unconditional(operation: Operation) -> Operation:
    """Return a cas as a write."""
    argument = operation.argument
    if argument[0] == "cas":
        argument = ("write", argument[2])
    return msgspec.structs.replace(operation, argument=argument)


def _freed(operation: Operation) -> Operation:
    """Return the operation without a condition, and with any time."""
    return msgspec.structs.replace(
        _unconditional(operation), call_ns=-1, return_ns=FOREVER, result=None, known=False
    )
