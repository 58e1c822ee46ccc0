"""Checks whether a history is linearizable: the search of Wing and Gong with Lowe's memory.

J. Wing, C. Gong, "Testing and Verifying Concurrent Objects" (1993); G. Lowe, "Testing for
linearizability" (2017). The search linearizes an operation that was called before any remaining one
returned. It remembers each visited pair (set of linearized operations, state). An unknown operation
may be linearized with any result, or never. The parts of an object that are independent are checked
in turns, because a broken part is often found long before another is finished.

Registers have a search of their own (`_RegisterSearch`). Each unknown operation can double the work
of the general search, and with a register most of them can't matter. Sets that only grow need no
search (`check_set`).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from enum import Enum
from typing import Any, Final, NamedTuple

from nokv_model.linearizability.history import FOREVER, Operation

Apply = Callable[[Any, Operation], "Hashable | None"]
"""(state, operation) -> the next state, or None if the operation's result is impossible."""


class Verdict(Enum):
    """The result of a search."""

    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    UNKNOWN = "unknown"
    """The search reached its limit; this is never a pass."""


class Found(NamedTuple):
    """The result of a search over several parts."""

    verdict: Verdict
    part: int = -1
    """The index of the part that is not linearizable."""
    reached_ns: int = 0
    """The search linearized what had returned before this time, and got stuck there."""


class AnyOf(frozenset[Hashable]):
    """Initial states of which each is possible."""


def check(
    parts: Iterable[Sequence[Operation]],
    initial: Hashable,
    apply: Apply,
    *,
    steps: int = 5_000_000,
    turn: int = 20_000,
) -> Verdict:
    """Check the independent parts of one history; `steps` limits the search over all of them.

    Pass `register` or `text` itself, not a function that wraps it: their searches are much faster.
    """
    left = steps

    def go_on() -> bool:
        nonlocal left
        left -= turn
        return left > 0

    every = list(parts)
    return search(every, [initial] * len(every), apply, go_on, turn=turn).verdict


def search(
    parts: Sequence[Sequence[Operation]],
    initial: Sequence[Hashable],
    apply: Apply,
    go_on: Callable[[], bool],
    *,
    turn: int = 20_000,
) -> Found:
    """Check independent parts like `check`, each with its initial state or an `AnyOf`.

    `go_on` is called whenever a part has used its turn, and ends the search by returning False.
    """
    pairs = enumerate(zip(parts, initial, strict=True))
    searches = {index: _start(part, state, apply, turn) for index, (part, state) in pairs}
    while searches:
        for index, running in list(searches.items()):
            found = next(running)
            if found == FOREVER:
                del searches[index]
            elif found is not None:
                return Found(Verdict.NOT_LINEARIZABLE, index, found)
            elif not go_on():
                return Found(Verdict.UNKNOWN)
    return Found(Verdict.LINEARIZABLE)


def _start(
    part: Sequence[Operation], initial: Hashable, apply: Apply, turn: int
) -> Iterator[int | None]:
    if apply is register:
        return _RegisterSearch(part, initial).run(turn)
    if apply is text:
        return _search(part, initial, _text_that_is_read(part), _is_get, turn)
    return _search(part, initial, apply, lambda _: False, turn)


class _Done(NamedTuple):
    """A set of operations, all before `first` and some after it.

    Long histories need this: a bit for each of 100,000 operations would fill the memory.
    """

    first: int = 0
    """The first operation that is not in the set."""
    more: int = 0
    """Bit n stands for operation `first + n`."""

    def add(self, index: int) -> _Done:
        more = self.more | 1 << (index - self.first)
        ones = (~more & (more + 1)).bit_length() - 1
        return _Done(self.first + ones, more >> ones)

    def __contains__(self, index: object) -> bool:
        assert isinstance(index, int)
        return index < self.first or self.more >> (index - self.first) & 1 == 1

    def has_all(self, indexes: list[int]) -> bool:
        """Return whether all of these ascending indexes are in the set."""
        for index in reversed(indexes):
            if index < self.first:
                return True
            if index not in self:
                return False
        return True


def _candidates(history: Sequence[Operation | _Step], done: _Done) -> list[int]:
    """Return the operations that may come next: called before any remaining one returned."""
    earliest = FOREVER
    found: list[int] = []
    left = ~done.more
    while True:
        lowest = left & -left
        index = done.first + lowest.bit_length() - 1
        if index >= len(history) or history[index].call_ns > earliest:
            return [index for index in found if history[index].call_ns <= earliest]
        left ^= lowest
        earliest = min(earliest, history[index].return_ns)
        found.append(index)


def _search(
    history: Sequence[Operation],
    initial: Hashable,
    apply: Apply,
    observes: Callable[[Operation], bool],
    turn: int,
) -> Iterator[int | None]:
    """Yield None every `turn` steps, and finally the time that the search reached.

    It is FOREVER if the history is linearizable. `observes` tells which operations never change the
    state. A known one is linearized as soon as its result is right, because that has no effect on
    the others.
    """
    ordered = sorted(history, key=lambda operation: operation.call_ns)
    known = [operation for operation in ordered if operation.known]
    unknown = [operation for operation in ordered if not operation.known]
    seen: dict[tuple[_Done, Hashable], list[int]] = {}
    stack: list[tuple[_Done, int, Hashable]] = [(_Done(), 0, initial)]
    steps = reached_ns = 0
    while stack:
        done, used, state = stack.pop()
        ready = _candidates(known, done)
        while asking := [
            index
            for index in ready
            if observes(known[index]) and apply(state, known[index]) is not None
        ]:
            for index in asking:
                done = done.add(index)
            ready = _candidates(known, done)
        if not ready:
            yield FOREVER
            return
        if not _is_new(seen, (done, state), used):
            continue
        ready.sort(key=lambda index: known[index].return_ns, reverse=True)
        reached_ns = max(reached_ns, known[ready[-1]].return_ns)
        for index, operation in enumerate(unknown):
            if operation.call_ns > known[ready[-1]].return_ns:
                break
            after = None if used >> index & 1 else apply(state, operation)
            if after is not None and after != state:
                stack.append((done, used | 1 << index, after))
            steps += 1
        for index in ready:  # the one that returned first is tried first
            after = apply(state, known[index])
            if after is not None:
                stack.append((done.add(index), used, after))
            steps += 1
        if steps >= turn:
            steps = 0
            yield None
    yield reached_ns


def _is_new(seen: dict[Any, list[int]], key: object, used: int) -> bool:
    """Remember a way to a state; return False if a way at least as good was tried.

    If one way failed, another way to the same state and the same known operations also fails if it
    used at least the same unknown ones.
    """
    ways = seen.setdefault(key, [])
    if any(way & ~used == 0 for way in ways):
        return False
    ways.append(used)
    return True


# ---------------------------------------------------------------- registers


_NOTHING: Final = object()
"""Marks an operation that needs, forbids or sets no value; equals no state."""
_OTHER: Final = object()
"""Replaces every value that no operation reads or compares, because none can tell them apart."""


class _Step(NamedTuple):
    """The effect of a register operation: its conditions on the state, and the next state."""

    call_ns: int
    return_ns: int
    needs: Hashable
    """The required state, or _NOTHING for any."""
    forbids: Hashable
    """A state that is excluded: `old` of a cas that is known to have failed."""
    sets: Hashable
    """The next state, or _NOTHING if it does not change."""

    def may_follow(self, state: Hashable) -> bool:
        return self.forbids != state and (self.needs is _NOTHING or self.needs == state)


class _Node(NamedTuple):
    """The operations linearized so far, and the state."""

    done: _Done
    """The known ones."""
    used: int
    """The unknown ones, as bits."""
    state: Hashable


class _RegisterSearch:
    """The search for a register, made exact by these rules.

    1. A known operation that sets nothing (a read, or a cas that failed) is linearized as soon as
       it may come next and the state allows it. Any later linearization could move it there without
       an effect on the others.
    2. An unknown operation is linearized only if it changes the state and the next known operation
       depends on that: one that needs the new state, perhaps after more unknown ones, or a cas that
       failed and could not have failed in the old state. Anywhere else, leaving the unknown
       operation out changes nothing. Unknown reads are omitted for the same reason.
    3. Of unknown operations with equal conditions and effects, the one called first is used. They
       can change places in any linearization, because none of them has an end. If only a failed cas
       depends on them, the same holds for those whose new values no remaining operation asks for.
    4. A state is not left while a remaining known operation needs it and no remaining one can set
       it.
    5. `_is_new`.
    """

    def __init__(self, history: Iterable[Operation], initial: Hashable) -> None:
        ordered = sorted(history, key=lambda operation: operation.call_ns)
        asked = {o.result for o in ordered if o.argument[0] == "read" and o.known}
        asked |= {o.argument[1] for o in ordered if o.argument[0] == "cas"}
        steps = [(o.known, _step(o, asked)) for o in ordered]
        self._known = [step for known, step in steps if known]
        self._unknown = [s for known, s in steps if not known and s.sets is not _NOTHING]
        values = initial if isinstance(initial, AnyOf) else [initial]
        self._initial = {value if value in asked else _OTHER for value in values}
        self._needing = _indexes(self._known, lambda step: step.needs)
        self._forbidding = _indexes(self._known, lambda step: step.forbids)
        self._setting = _indexes(self._known, lambda step: step.sets)
        self._perhaps_needing = _indexes(self._unknown, lambda step: step.needs)
        self._perhaps_setting = _indexes(self._unknown, lambda step: step.sets)
        alike = _indexes(self._unknown, lambda step: (step.needs, step.sets))
        self._alike_by_sets: dict[Hashable, list[list[int]]] = {}
        self._alike_by_needs: dict[Hashable, list[list[int]]] = {}
        for indexes in alike.values():
            step = self._unknown[indexes[0]]
            self._alike_by_sets.setdefault(step.sets, []).append(indexes)
            self._alike_by_needs.setdefault(step.needs, []).append(indexes)

    def run(self, turn: int) -> Iterator[int | None]:
        """Yield None every `turn` steps, and finally the time that the search reached.

        It is FOREVER if the history is linearizable.
        """
        seen: dict[tuple[_Done, Hashable], list[int]] = {}
        stack = [_Node(_Done(), 0, state) for state in self._initial]
        steps = reached_ns = 0
        while stack:
            steps += 1
            if steps >= turn:
                steps = 0
                yield None
            node, ready = self._observe(stack.pop())
            if not ready:
                yield FOREVER
                return
            if not _is_new(seen, (node.done, node.state), node.used):
                continue
            latest_ns = min(self._known[index].return_ns for index in ready)
            reached_ns = max(reached_ns, latest_ns)
            ways = self._successors(node, ready, latest_ns)
            after = [one for one in ways if not self._lost(node, one)]
            steps += len(after)
            stack.extend(reversed(after))
        yield reached_ns

    def _observe(self, node: _Node) -> tuple[_Node, list[int]]:
        """Apply rule 1; return the node and the known operations that may come next."""
        done, state = node.done, node.state
        while True:
            ready = _candidates(self._known, done)
            asking = [
                index
                for index in ready
                if self._known[index].sets is _NOTHING and self._known[index].may_follow(state)
            ]
            if not asking:
                return node._replace(done=done), ready
            for index in asking:
                done = done.add(index)

    def _successors(self, node: _Node, ready: list[int], latest_ns: int) -> Iterator[_Node]:
        """Yield the nodes after one more operation, the most likely first."""
        done, used, state = node
        for index in sorted(ready, key=lambda index: self._known[index].return_ns):
            step = self._known[index]
            if step.sets is not _NOTHING and step.may_follow(state):
                yield _Node(done.add(index), used, step.sets)
        if not self._unknown:
            return
        chosen = self._wanted({self._known[index].needs for index in ready}, used, latest_ns)
        if any(self._known[index].forbids == state for index in ready):
            chosen |= self._leaving(node, latest_ns)
        for index in sorted(chosen):
            step = self._unknown[index]
            if step.may_follow(state) and step.sets != state:
                yield _Node(done, used | 1 << index, step.sets)

    def _wanted(self, values: set[Hashable], used: int, latest_ns: int) -> set[int]:
        """Return the unknown operations that lead to one of these values, also by way of others."""
        found: set[int] = set()
        ahead = list(values)
        while ahead:
            for indexes in self._alike_by_sets.get(ahead.pop(), []):
                index = self._unused(indexes, used, latest_ns)
                if index < 0:
                    continue
                found.add(index)
                needs = self._unknown[index].needs
                if needs not in values:
                    values.add(needs)
                    ahead.append(needs)
        return found

    def _leaving(self, node: _Node, latest_ns: int) -> set[int]:
        """Return the unknown operations that lead away from the state."""
        found: set[int] = set()
        plain = False
        for needs in (node.state, _NOTHING):
            for indexes in self._alike_by_needs.get(needs, []):
                sets = self._unknown[indexes[0]].sets
                asked = self._is_asked(node, sets)
                if sets == node.state or (plain and needs is _NOTHING and not asked):
                    continue
                index = self._unused(indexes, node.used, latest_ns)
                if index >= 0:
                    found.add(index)
                    plain |= needs is _NOTHING and not asked
        return found

    def _is_asked(self, node: _Node, value: Hashable) -> bool:
        """Return whether a remaining operation can tell this value from others."""
        return (
            not node.done.has_all(self._needing.get(value, []))
            or not node.done.has_all(self._forbidding.get(value, []))
            or any(not node.used >> i & 1 for i in self._perhaps_needing.get(value, []))
        )

    def _unused(self, indexes: list[int], used: int, latest_ns: int) -> int:
        """Return the first of these that is unused and was called by then (rule 3), or -1."""
        index = next((index for index in indexes if not used >> index & 1), -1)
        return index if index >= 0 and self._unknown[index].call_ns <= latest_ns else -1

    def _lost(self, before: _Node, after: _Node) -> bool:
        """Return whether the old state is still needed and can't be set again (rule 4)."""
        state = before.state
        return (
            after.state != state
            and not after.done.has_all(self._needing.get(state, []))
            and after.done.has_all(self._setting.get(state, []))
            and all(after.used >> i & 1 for i in self._perhaps_setting.get(state, []))
        )


def _step(operation: Operation, asked: set[Hashable]) -> _Step:
    """Return the effect of a `register` operation; values outside of `asked` become `_OTHER`."""
    needs, forbids, sets = _NOTHING, _NOTHING, _NOTHING
    match operation.argument:
        case ("read",):
            needs = operation.result
        case ("write", value):
            sets = value
        case ("cas", old, _) if operation.known and not operation.result:
            forbids = old
        case ("cas", old, new):
            needs, sets = old, new
        case _:
            message = f"no operation of a register: {operation.argument}"
            raise AssertionError(message)
    if sets is not _NOTHING and sets not in asked:
        sets = _OTHER
    return _Step(operation.call_ns, operation.return_ns, needs, forbids, sets)


def _indexes(steps: list[_Step], value: Callable[[_Step], Hashable]) -> dict[Hashable, list[int]]:
    """Return the ascending indexes of the steps by such a value."""
    found: dict[Hashable, list[int]] = {}
    for index, step in enumerate(steps):
        found.setdefault(value(step), []).append(index)
    return found


# ---------------------------------------------------------------- strings


_UNREAD: Final = ("unread",)
"""Replaces every string with which no read begins: only a put leads away from it."""


def _is_get(operation: Operation) -> bool:
    return bool(operation.argument == ("get",))


def _text_that_is_read(history: Sequence[Operation]) -> Apply:
    """Return `text` for one history, with all states alike that lead to no read.

    An unknown operation that leads there can be left out.
    """
    read = sorted({o.result for o in history if o.known and _is_get(o)})

    def apply(state: Any, operation: Operation) -> Hashable | None:  # noqa: ANN401
        if state == _UNREAD and operation.argument[0] != "put":
            return _UNREAD if operation.argument[0] == "append" and operation.known else None
        after = text(state, operation)
        if after is None or after == state:
            return after
        assert isinstance(after, str)
        place = bisect_left(read, after)
        if place < len(read) and read[place].startswith(after):
            return after
        return _UNREAD if operation.known else None

    return apply


# ---------------------------------------------------------------- sets


def check_set(history: Iterable[Operation]) -> Verdict:
    """Check a set with the operations ('add', x) and ('read',), initially empty; needs no search.

    A read returns all elements. The sets that were read must form a chain. This divides the
    operations into layers: additions up to the smallest set, the reads of it, and so on. Within a
    layer any order is possible, so it is enough to compare the times of different layers.
    """
    operations = list(history)
    reads = [(set(o.result), o) for o in operations if o.argument == ("read",) and o.known]
    reads.sort(key=lambda read: len(read[0]))
    layers: dict[Any, int] = {}
    calls: list[tuple[int, int]] = []  # layer, time
    returns: list[tuple[int, int]] = []
    seen: set[Any] = set()
    layer = 0
    for elements, operation in reads:
        if not seen <= elements:
            return Verdict.NOT_LINEARIZABLE
        if len(elements) > len(seen):
            layer += 2
            layers |= dict.fromkeys(elements - seen, layer)
            seen = elements
        calls.append((layer + 1, operation.call_ns))
        returns.append((layer + 1, operation.return_ns))
    first_calls: dict[Any, int] = {}
    for operation in operations:
        if operation.argument[0] != "add":
            continue
        element = operation.argument[1]
        if element in layers or operation.known:
            returns.append((layers.get(element, layer + 2), operation.return_ns))
            first_calls[element] = min(first_calls.get(element, FOREVER), operation.call_ns)
    if not seen <= first_calls.keys():
        return Verdict.NOT_LINEARIZABLE
    # Any of several additions of an element may be the first one.
    calls += [(layers.get(element, layer + 2), call) for element, call in first_calls.items()]
    latest: dict[int, int] = {}
    for number, call_ns in calls:
        latest[number] = max(latest.get(number, call_ns), call_ns)
    before, highest = 0, -1
    for number, return_ns in sorted(returns):
        while before < number:
            highest = max(highest, latest.get(before, highest))
            before += 1
        if return_ns < highest:
            return Verdict.NOT_LINEARIZABLE
    return Verdict.LINEARIZABLE


# ---------------------------------------------------------------- objects


ABSENT = ("absent",)
"""State of a register before its first write. A state is never None."""


def register(state: Any, operation: Operation) -> Hashable | None:  # noqa: ANN401  the object's own
    """A register with the operations ('read',), ('write', v) and ('cas', old, new).

    A read returns the value, and a cas whether it found `old`. The result of an unknown operation
    is ignored.
    """
    match operation.argument:
        case ("read",):
            return state if not operation.known or operation.result == state else None
        case ("write", value):
            return value  # type: ignore[no-any-return]
        case ("cas", old, new):
            if operation.known and operation.result != (state == old):
                return None
            return new if state == old else state  # type: ignore[no-any-return]
    message = f"no operation of a register: {operation.argument}"
    raise AssertionError(message)


def text(state: Any, operation: Operation) -> Hashable | None:  # noqa: ANN401  the object's own
    """A string with the operations ('get',), ('put', s) and ('append', s); initially ''."""
    match operation.argument:
        case ("get",):
            return state if not operation.known or operation.result == state else None
        case ("put", value):
            return value  # type: ignore[no-any-return]
        case ("append", value):
            return state + value  # type: ignore[no-any-return]
    message = f"no operation of a string: {operation.argument}"
    raise AssertionError(message)
