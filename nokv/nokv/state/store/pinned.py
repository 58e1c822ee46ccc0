"""Read the state at a pinned version, from current records and from history."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, Protocol, cast

from nokv.errors import VersionNotPinned
from nokv.state.store.branches import PRESENT, VERSIONED, Levels, Row, get_at, scan_at
from nokv.state.store.families import Family
from nokv.state.store.records import Counters, Snapshot, View


class Rows(Protocol):
    """Anything that rows can be read from, including the store itself."""

    def get(self, family: Family, key: bytes) -> bytes | None:
        """Return a value or None."""
        ...

    def scan(
        self, family: Family, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[Row]:
        """Yield the rows of [start, end) in order.

        For versioned families, this range is in one view.
        """
        ...


class Top(NamedTuple):
    """The directory of a snapshot. Absolute links that begin with its path lead into it."""

    place: tuple[int, int]
    """(view, inode)."""
    path: tuple[bytes, ...]
    is_closed: bool = True
    """Whether addresses cannot leave it."""


class Source(Rows, Protocol):
    """A state to read records from: the store, an entry's transaction, or a pinned version."""

    at_version: int
    """The version that is shown; PRESENT for the current state."""

    @property
    def top(self) -> Top | None:
        """The directory of the snapshot that is read, or None."""
        ...

    @property
    def number(self) -> int:
        """The number of the shard."""
        ...

    def view(self, number: int) -> View | None:
        """Return a view's record, or None if it does not exist."""
        ...

    def enter(self, number: int) -> None:
        """Begin to read a view. Raises VersionNotPinned if nothing holds the version there."""
        ...


class Shard(Levels, Source, Protocol):
    """The current state of a shard, with access to single views and their pins."""

    walks: dict[object, object]
    """Cached results of path walks, valid until a command may have changed them."""

    @property
    def counters(self) -> Counters:
        """The shard's counters, with the state format in force."""
        ...

    def pins(self, view: int) -> tuple[int, ...]:
        """Return the versions at which the view is pinned, including its moments, ascending."""
        ...

    def stored_pins(self, view: int) -> tuple[int, ...]:
        """Return those of them that have PIN rows."""
        ...

    def moments(self, view: int) -> tuple[int, ...]:
        """Return those of them that are moments."""
        ...

    def pin_count(self, view: int) -> int:
        """Return the number of pins of the view. Several can have the same version."""
        ...

    def readable(self, view: int, version: int) -> bool:
        """Whether a pin holds the view at the version, and its lease has not ended."""
        ...

    def snapshot_at(self, version: int) -> Snapshot | None:
        """Return the snapshot that shows a version, even if its lease has ended, or None."""
        ...


class PinnedSource:
    """A `Source` that shows the versioned families as they were at `version`.

    This is correct only while a pin or lease holds the version in each view that is read. `enter`
    checks the pin, unless `leased` is set because a lease holds the version.
    """

    def __init__(self, shard: Shard, version: int, *, leased: bool = False) -> None:
        assert 0 <= version < PRESENT, f"version {version}"
        self.shard = shard
        self.at_version = version
        self.view = shard.view
        self.top: Top | None = None
        self.tops: Callable[[int], Iterable[int]] = lambda _: ()
        """For a token: yields the directories of a view below which it may read."""
        self._leased = leased

    @property
    def number(self) -> int:
        """The number of the shard."""
        return self.shard.number

    def get(self, family: Family, key: bytes) -> bytes | None:
        """Return the value of a record at the version, or None."""
        if family not in VERSIONED:
            return self.shard.get(family, key)
        return get_at(self.shard, family, key, self.at_version)

    def scan(
        self, family: Family, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[Row]:
        """Yield the records of [start, end) at the version. The range is in one view."""
        if family not in VERSIONED:
            return self.shard.scan(family, start, end, reverse=reverse)
        return scan_at(self.shard, family, start, end, self.at_version, reverse=reverse)

    def enter(self, number: int) -> None:
        """Raise VersionNotPinned if no pin holds the view at the version."""
        if not self._leased and not self.shard.readable(number, self.at_version):
            message = f"view {number} is not pinned at version {self.at_version}"
            raise VersionNotPinned(message)


def shard_of(source: Source) -> Shard:
    """Return the current state that a source shows, or of which it shows an older version."""
    return source.shard if isinstance(source, PinnedSource) else cast("Shard", source)
