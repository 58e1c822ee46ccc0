"""Measure what moments retain, and find what the views over their budgets must give up.

A view gives up the large bodies of its oldest moments. These moments remain while the rest fits a
second, small budget. The leader does this between entries, in bounded steps, and only commands
change the state.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from nokv.state.context import iter_ancestors, load_dentry, load_inode, load_usage, view_of
from nokv.state.reads.removed_clones import history_pins
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.paths import path_of
from nokv.state.store.pinned import PinnedSource
from nokv.state.store.records import Drop, Kept, decode_drop, decode_kept
from nokv.state.store.txn import Txn
from nokv.state.tree.reserved import is_for_private_copies
from nokv.state.views import moments
from nokv.types.formats import GIVE_UP_FORMAT
from nokv.types.limits import PINS_MAX
from nokv.types.moments import (
    BUDGET_BYTES_MIN,
    BUDGET_FILES_MIN,
    FLOORS_MAX,
    GIVEN_UP_MAX,
    GiveUpBodies,
    RemovedBody,
    Retained,
    TrimMoments,
)

LARGE_BYTES: Final = 1 << 20
BODIES_MAX: Final = 65_536
"""Limit of large bodies that one survey gives up."""

ROWS_MAX: Final = 1024
"""`kept/` rows that one step reads."""
VIEW_COST: Final = 32
"""Looking at a view counts as this many rows."""

_Sizes = dict[tuple[int, int], tuple[int, int]]
"""(view, moment) -> its bytes and entries."""


class Cost(NamedTuple):
    """Ended holds of a view that only the history retains."""

    moment: int
    """The newest one that needs them."""
    kept: Kept
    clones: list[int]
    """The removed clones whose moments need them."""


class Costs(NamedTuple):
    """A part of the costs of a view."""

    found: list[Cost]
    examined: int
    after: bytes
    """Where the next part begins; empty after the last one."""


def costs_of(txn: Txn, view: int, after: bytes) -> Costs:
    """Return the next part. Holds that more than the history keeps are left out."""
    versions, (by_pin, examined) = txn.moments(view), history_pins(txn, view)
    if not (versions or by_pin):
        return Costs([], examined, b"")
    pins = [version for version in txn.stored_pins(view) if version not in by_pin]
    history_only = sorted(by_pin)
    prefix = keys.KEPT_PREFIX + keys.pack(view)
    start = prefix + max(after, keys.pack(min([*versions, *history_only])))
    rows = list(islice(txn.scan(Family.META, start, keys.after_prefix(prefix)), ROWS_MAX + 1))
    found = []
    for key, value in rows[:ROWS_MAX]:
        newest, oldest = keys.U64X2.unpack_from(key, len(prefix))
        if _between(pins, oldest, newest):
            continue
        clones = [clone for pin in _between(history_only, oldest, newest) for clone in by_pin[pin]]
        needing = [*_between(versions, oldest, newest), *(txn.moments(one)[-1] for one in clones)]
        if needing:
            found.append(Cost(max(needing), decode_kept(value), clones))
        examined += 1 + len(clones)
    after = rows[-1][0][len(prefix) :] if len(rows) > ROWS_MAX else b""
    return Costs(found, max(examined, len(rows)), after)


def _between(versions: Sequence[int], oldest: int, newest: int) -> Sequence[int]:
    return versions[bisect_left(versions, oldest) : bisect_right(versions, newest)]


@dataclass
class _Sums:
    """Bytes and files, by the newest moment that needs them."""

    sizes: Counter[int] = field(default_factory=Counter)
    files: Counter[int] = field(default_factory=Counter)

    def add(self, moment: int, size_bytes: int, files: int) -> None:
        self.sizes[moment] += size_bytes
        self.files[moment] += files

    def of(self, versions: Sequence[int]) -> tuple[int, int]:
        return sum(self.sizes[one] for one in versions), sum(self.files[one] for one in versions)


class _Excess(NamedTuple):
    """The oldest moments of a view, which its budget does not cover."""

    versions: list[int]
    own: _Sums
    """The costs without those that removed clones share, because these end with the clones."""


def describe(txn: Txn, view: int, size_bytes: int, files: int) -> Retained:
    """Return the report of an existing view."""
    record, oldest = view_of(txn, view), txn.moments(view)[:1]
    wall_ns = next((one.wall_ns for one in txn.history.kept if one.version in oldest), 0)
    path, is_on = path_of(txn, view, record.root), txn.history.is_on and record.has_history
    return Retained(view, path, bool(record.dead), is_on, wall_ns, size_bytes, files)


def _is_large(drop: Drop) -> bool:
    """Whether a row has a whole large body that counts as a cost."""
    return drop.size_bytes >= LARGE_BYTES and drop.pins is not None and not drop.history


class Survey:
    """One pass over all views. The state may change between its steps."""

    def __init__(self, txn: Txn, now_ns: int, before: Survey | None = None) -> None:
        self.retained: list[Retained] = []
        self._txn, self._now_ns = txn, now_ns
        self._floors: dict[int, int] = {}
        self._bodies: list[RemovedBody] = []
        self._sizes: _Sizes = {}
        self._known_sizes: _Sizes = {} if before is None else before._sizes  # noqa: SLF001
        self._small: dict[int, tuple[int, ...]] = {}
        """View -> the newest moment, bytes and files of an excess that has no large body."""
        self._known_small = {} if before is None else before._small  # noqa: SLF001
        self._nested: dict[int, list[int]] = defaultdict(list)
        self._freed_pins: Counter[int] = Counter()
        self._excesses: dict[int, _Excess] = {}
        self._holds = set(moments.holds_of(txn))
        self._work = self._run()

    def step(self) -> bool:
        """Read about ROWS_MAX rows, and return whether there is more to do."""
        left = ROWS_MAX
        for cost in self._work:
            left -= cost
            if left <= 0:
                return True
        return False

    def take_command(self) -> TrimMoments | GiveUpBodies | None:
        """Return the next command for what was found so far."""
        if self._floors:
            views = list(islice(self._floors, FLOORS_MAX))
            return TrimMoments(tuple((view, self._floors.pop(view)) for view in views))
        bodies = tuple(self._bodies[:GIVEN_UP_MAX])
        del self._bodies[:GIVEN_UP_MAX]
        return GiveUpBodies(bodies) if bodies else None

    def _run(self) -> Iterator[int]:
        """Do the work, and yield its cost wherever it can pause."""
        txn, views = self._txn, sorted(self._txn.views())
        for view in views:
            if (record := txn.view(view)) is not None and record.holder is not None:
                self._nested[record.holder[0]].append(view)
            yield 1
        for view in views:
            yield from self._look_at(view)
            yield VIEW_COST
        yield from self._find_large_bodies()
        for view, excess in self._excesses.items():
            self._limit_remainder(view, excess)
            yield VIEW_COST

    def _look_at(self, view: int) -> Iterator[int]:
        txn, total, own, after = self._txn, _Sums(), _Sums(), b"\0"
        clones: set[int] = set()
        while after:
            found, examined, after = costs_of(txn, view, after)
            for cost in found:
                total.add(cost.moment, cost.kept.size_bytes, cost.kept.holds)
                clones.update(cost.clones)
                if not cost.clones:
                    own.add(cost.moment, cost.kept.size_bytes, cost.kept.holds)
            yield examined
        is_crowding = self._crowds_origin(view)  # one without moments will free its pin too
        if txn.view(view) is None or not (txn.moments(view) or clones):
            return
        self.retained.append(describe(txn, view, total.sizes.total(), total.files.total()))
        over = self._dispensable(view)
        if over and (is_crowding or self._is_private(view)):
            self._end(view, over)
        if not (over or clones):
            return
        first = yield from self._first_affordable([view, *sorted(clones)], total)
        for clone in sorted(clones):
            # A clone keeps its pin until its last moment, so ending only some would free nothing.
            if max(txn.moments(clone), default=0) < first:
                self._end(clone, self._dispensable(clone))
            yield 1
        over = [version for version in over if version < first]
        if txn.counters.format < GIVE_UP_FORMAT:
            self._end(view, over)
        elif over:
            self._excesses[view] = _Excess(over, own)

    def _dispensable(self, view: int) -> list[int]:
        return moments.dispensable(self._txn, view, self._holds, self._now_ns)

    def _end(self, view: int, oldest: list[int]) -> None:
        if oldest:
            self._floors[view] = max(oldest[-1] + 1, self._floors.get(view, 0))

    def _find_large_bodies(self) -> Iterator[int]:
        """Give up the large bodies of each excess, and subtract them from its costs.

        The collector's queue can be long. So it is read again only if an excess has changed.
        """
        searched = {}
        for view, excess in self._excesses.items():
            self._small[view] = excess.versions[-1], *excess.own.of(excess.versions)
            if self._small[view] != self._known_small.get(view):
                searched[view] = excess
        after = 0
        while searched:
            queue = self._txn.scan(Family.DROP, keys.pack(after + 1), b"\xff" * 8)
            if not (rows := list(islice(queue, ROWS_MAX))):
                return
            for key, value in rows:
                after, drop = int.from_bytes(key), decode_drop(value)
                if drop.view in searched and _is_large(drop):
                    self._give_up(after, drop, searched[drop.view])
                    yield VIEW_COST // 8
                yield 1

    def _give_up(self, number: int, drop: Drop, excess: _Excess) -> None:
        """Give up a large body if only the excess shows it."""
        showing = _between(self._txn.pins(drop.view), drop.born, drop.death - 1)
        if not showing or not set(excess.versions).issuperset(showing):
            return
        excess.own.add(showing[-1], -drop.size_bytes, -1)
        self._small.pop(drop.view, None)
        if len(self._bodies) < BODIES_MAX:
            self._bodies.append(RemovedBody(number, drop.view, drop.inode, drop.body))

    def _limit_remainder(self, view: int, excess: _Excess) -> None:
        """End the oldest moments of an excess, until the others fit the small budget."""
        count = 0
        while count < len(excess.versions):
            n_bytes, n_files = excess.own.of(excess.versions[count:])
            if n_bytes <= BUDGET_BYTES_MIN and n_files <= BUDGET_FILES_MIN:
                break
            count += 1
        self._end(view, excess.versions[:count])

    def _is_private(self, view: int) -> bool:
        txn = self._txn
        for one in moments.views_around(txn, view):
            holder = view_of(txn, one).holder
            directory = None if holder is None else load_inode(txn, *holder[:2])
            if holder and directory and is_for_private_copies(txn, holder[0], directory):
                return True
        return False

    def _crowds_origin(self, view: int) -> bool:
        """Whether a removed clone should release an origin that has used half of its pins."""
        record = self._txn.view(view)
        if record is None or not record.dead or record.origin is None:
            return False
        self._freed_pins[record.origin] += 1
        left = self._txn.limited_pins(record.origin) - self._freed_pins[record.origin]
        return left >= PINS_MAX // 2

    def _first_affordable(self, views: list[int], costs: _Sums) -> Generator[int, None, int]:
        """Return the oldest moment from which on the hourly ones are within the budget.

        `views`: the one that pays, and the removed clones that it pays for. The largest one counts.
        """
        moments_of = {view: set(self._txn.moments(view)) for view in views}
        versions = sorted(set[int]().union(*moments_of.values()))
        first_recent = min(moments.recent(self._txn.history, self._now_ns), default=0)
        for at, version in enumerate(versions):
            n_bytes, n_files = costs.of([one for one in versions[at:] if one < first_recent])
            bytes_max, files_max = BUDGET_BYTES_MIN, BUDGET_FILES_MIN
            later = (
                (view, one) for one in versions[at:] for view in views if one in moments_of[view]
            )
            for view, moment in later:
                if n_bytes <= bytes_max and n_files <= files_max:
                    break
                size_bytes, entries = yield from self._size(view, moment)
                bytes_max, files_max = max(bytes_max, 2 * size_bytes), max(files_max, 2 * entries)
                yield 1
            if n_bytes <= bytes_max and n_files <= files_max:
                return version
        return first_recent

    def _size(self, view: int, version: int) -> Generator[int, None, tuple[int, int]]:
        """Return the bytes and entries of a view at a moment, without the views in it."""
        key = view, version
        if key not in self._known_sizes:
            size_bytes, entries = self._usage(view, version)
            for inner in self._nested[view]:
                if self._was_inside(inner, view, version):
                    less = self._usage(inner, version)
                    size_bytes, entries = size_bytes - less[0], entries - less[1]
                yield VIEW_COST // 2
            self._known_sizes[key] = size_bytes, entries
            yield VIEW_COST // 2
        self._sizes[key] = self._known_sizes[key]
        return self._sizes[key]

    def _usage(self, view: int, version: int) -> tuple[int, int]:
        if version not in self._txn.moments(view):
            return 0, 0
        usage = load_usage(PinnedSource(self._txn, version), view, view_of(self._txn, view).root)
        return usage.size_bytes, usage.entries

    def _was_inside(self, inner: int, view: int, version: int) -> bool:
        """Whether a view certainly counted in the usage of the one around it."""
        record, then = self._txn.view(inner), PinnedSource(self._txn, version)
        if record is None or record.holder is None or version not in self._txn.moments(view):
            return False
        dentry = load_dentry(then, *record.holder)
        if dentry is None or dentry.view != inner or version not in self._txn.moments(inner):
            return False
        return view_of(then, view).root in iter_ancestors(then, view, record.holder[1])
