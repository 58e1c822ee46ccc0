"""Measure what moments retain, and find the views that must give up their oldest ones.

The leader does this between entries, in bounded steps. Only `TrimMoments` changes the state.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Generator, Iterator
from itertools import islice
from typing import Final, NamedTuple

from nokv.state.context import iter_ancestors, load_dentry, load_inode, load_usage, view_of
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.paths import path_of
from nokv.state.store.pinned import PinnedSource
from nokv.state.store.records import Kept, decode_kept
from nokv.state.store.txn import Txn
from nokv.state.tree.reserved import is_for_private_copies
from nokv.state.views import moments
from nokv.types.limits import PINS_MAX
from nokv.types.moments import Retained

BUDGET_BYTES_MIN: Final = 1 << 30
BUDGET_FILES_MIN: Final = 100_000

ROWS_MAX: Final = 1024
"""`kept/` rows that one step reads."""
VIEW_COST: Final = 32
"""Looking at a view counts as this many rows."""

_Sizes = dict[tuple[int, int], tuple[int, int]]
"""(view, moment) -> its bytes and entries."""


class Costs(NamedTuple):
    """A part of what only the moments of a view retain."""

    kept: list[tuple[int, Kept]]
    """Each with the newest moment that needs it."""
    examined: int
    after: bytes
    """Where the next part begins; empty after the last one."""


def costs_of(txn: Txn, view: int, after: bytes) -> Costs:
    """Return the next part. Holds that a pin also keeps are left out."""
    versions, pins = txn.moments(view), txn.stored_pins(view)
    if not versions:
        return Costs([], 0, b"")
    prefix = keys.KEPT_PREFIX + keys.pack(view)
    start, end = prefix + max(after, keys.pack(versions[0])), keys.after_prefix(prefix)
    rows, found = list(islice(txn.scan(Family.META, start, end), ROWS_MAX + 1)), []
    for key, value in rows[:ROWS_MAX]:
        newest, oldest = keys.U64X2.unpack_from(key, len(prefix))
        last = versions[bisect_right(versions, newest) - 1]
        if last >= oldest and bisect_left(pins, oldest) == bisect_right(pins, newest):
            found.append((last, decode_kept(value)))
    return Costs(found, len(rows), rows[-1][0][len(prefix) :] if len(rows) > ROWS_MAX else b"")


def describe(txn: Txn, view: int, size_bytes: int, files: int) -> Retained:
    """Return the report of an existing view."""
    record, oldest = view_of(txn, view), txn.moments(view)[:1]
    wall_ns = next((one.wall_ns for one in txn.history.kept if one.version in oldest), 0)
    path, is_on = path_of(txn, view, record.root), txn.history.is_on and record.has_history
    return Retained(view, path, bool(record.dead), is_on, wall_ns, size_bytes, files)


class Survey:
    """One pass over all views. The state may change between its steps."""

    def __init__(self, txn: Txn, now_ns: int, before: Survey | None = None) -> None:
        self.floors: list[tuple[int, int]] = []
        """For `TrimMoments`."""
        self.retained: list[Retained] = []
        self._txn, self._now_ns = txn, now_ns
        self._sizes: _Sizes = {}
        self._known_sizes: _Sizes = {} if before is None else before._sizes  # noqa: SLF001
        self._nested: dict[int, list[int]] = defaultdict(list)
        self._freed_pins: Counter[int] = Counter()
        self._work = self._run()

    def step(self) -> bool:
        """Read about ROWS_MAX rows, and return whether there is more to do."""
        left = ROWS_MAX
        for cost in self._work:
            left -= cost
            if left <= 0:
                return True
        return False

    def _run(self) -> Iterator[int]:
        """Do the work, and yield its cost wherever it can pause."""
        txn, views = self._txn, sorted(self._txn.views())
        holds = set(moments.holds_of(txn))
        for view in views:
            if (record := txn.view(view)) is not None and record.holder is not None:
                self._nested[record.holder[0]].append(view)
            yield 1
        for view in views:
            yield from self._look_at(view, holds)
            yield VIEW_COST

    def _look_at(self, view: int, holds: set[tuple[int, int]]) -> Iterator[int]:
        txn, sizes, files, after = self._txn, Counter[int](), Counter[int](), b"\0"
        while after:
            found, examined, after = costs_of(txn, view, after)
            for version, kept in found:
                sizes[version] += kept.size_bytes
                files[version] += kept.holds
            yield examined
        is_crowding = self._crowds_origin(view)  # one without moments will free its pin too
        if not txn.moments(view):
            return
        self.retained.append(describe(txn, view, sizes.total(), files.total()))
        over = moments.dispensable(txn, view, holds, self._now_ns)
        if over and not (is_crowding or self._is_private(view)):
            first = yield from self._first_affordable(view, sizes, files)
            over = [one for one in over if one < first]
        if over:
            self.floors.append((view, over[-1] + 1))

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

    def _first_affordable(
        self, view: int, sizes: Counter[int], files: Counter[int]
    ) -> Generator[int, None, int]:
        """Return the oldest moment from which on the hourly ones are within the view's budget."""
        versions = self._txn.moments(view)
        first_recent = moments.recent(self._txn.history, self._now_ns)[0]
        for at, version in enumerate(versions):
            hourly = [one for one in versions[at:] if one < first_recent]
            n_bytes, n_files = sum(sizes[one] for one in hourly), sum(files[one] for one in hourly)
            bytes_max, files_max = BUDGET_BYTES_MIN, BUDGET_FILES_MIN
            for one in versions[at:]:
                if n_bytes <= bytes_max and n_files <= files_max:
                    break
                size_bytes, entries = yield from self._size(view, one)
                bytes_max, files_max = max(bytes_max, 2 * size_bytes), max(files_max, 2 * entries)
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
