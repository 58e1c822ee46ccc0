"""The garbage collector: deletes objects that no file, snapshot or upload can need any more.

- A *collection* deletes the objects of dropped bodies, then their rows. After a crash in between,
  the deletions are repeated.
- A *sweep* deletes the objects of abandoned uploads. It relies only on the session's record, read
  before the listing begins: expired sessions stay expired, and unpublished uploads below the
  watermark are never published later. Objects of unknown sessions are ignored. Of the uploads
  that a token has published, it deletes the objects that the publish did not name.

It acts only on what a second replica reports too.
"""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections import deque
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Sequence,
)
from contextlib import aclosing
from typing import Final, NamedTuple, Protocol, TypeVar

from nokv.errors import InvalidArgument, ObjectStoreError
from nokv.objects.interface import DELETE_NAMES_MAX, LIST_NAMES_MAX, ObjectInfo, ObjectStore
from nokv.objects.layout import ObjectName, format_name, parse_name, session_prefix
from nokv.server.worker.settled_sessions import SettledSessions
from nokv.state.ops.gc.collect_objects import HOLDS_ONLY
from nokv.state.ops.maintenance import TOMBSTONE_NS
from nokv.types.commands import Collected, Op, Swept
from nokv.types.gc import EndedPinsReply, ForgetPins, GcTotals, ListEndedPins
from nokv.types.reads import (
    DropReply,
    DropsReply,
    GetDrops,
    ListSessions,
    Read,
    SessionReply,
    SessionsReply,
)
from nokv.types.results import Result
from nokv.types.streams import Retention
from nokv.types.tokens import NAMED_OBJECT, ForgetNamed, ListNamed, NamedReply

log = logging.getLogger("nokv.collector")

DROPS_PAGE: Final = 512
"""Drop rows per request, and per command that removes them."""
SESSIONS_PAGE: Final = 256
IDLE_PAGES_MAX: Final = 2
"""Pages without any deletion after which a round stops. Rows held by a long-lived snapshot are
therefore not checked every second. The next round continues behind them."""
RISES_IN_GRACE: Final = 16
"""Number of watermarks remembered per session. Abandoned uploads are deleted late by at most a
sixteenth of the grace period plus the pause between two sweeps."""
UPLOAD_MAX: Final = (1 << 64) - 1

V = TypeVar("V")
R = TypeVar("R")


class Node(Protocol):
    """The collector's connection to its node."""

    async def read(self, request: Read, kind: type[V]) -> V:
        """Run a linearizable read."""
        ...

    async def run(self, op: Op) -> Result:
        """Run an internal command."""
        ...


class Second(Protocol):
    """Another replica of the node's shard (`second_opinion.py`)."""

    async def read(self, request: Read, kind: type[V]) -> V:
        """Run a linearizable read."""
        ...

    async def confirm(self, request: Read, first: V, part: Callable[[V], object]) -> V:
        """Return the second answer to a read. Raise NokvError if a part of it differs."""
        ...

    def disagree(self) -> None:
        """Note that it has not confirmed everything."""
        ...


class Orphan(NamedTuple):
    """An object of an abandoned upload."""

    info: ObjectInfo
    session: SessionReply
    """The session as read before the listing: expired, or with a watermark above the upload."""


class _Listed(NamedTuple):
    session: SessionReply
    above: int
    """If not 0, the session has more published uploads beyond this one, which must be requested."""
    cluster_ns: int
    """Cluster time of the session's record."""
    is_empty: bool
    """Whether it has never leased an upload, so that it has no objects."""


class _Rise(NamedTuple):
    watermark: int
    at_ns: int
    """Cluster time at which the session had reached this watermark."""


class Collector:
    """The collector of one volume. Its rounds raise NokvError if they fail."""

    def __init__(
        self,
        node: Node,
        store: ObjectStore,
        *,
        volume: str,
        shard: int = 0,
        grace_ns: int,
        second: Second | None = None,
        pace: Callable[[int], Awaitable[None]] | None = None,
        check: Callable[[], Awaitable[None]] | None = None,
        retention: Callable[[], Retention] = Retention,
        protect: Callable[[], Awaitable[Retention]] | None = None,
    ) -> None:
        """Create a collector.

        `pace(rows)` waits until more rows may be collected after this many. `check()` runs right
        before each batch of deletions and raises an error if this cluster no longer owns the
        volume. `protect()` returns the only earlier states that continuous backup still needs, and
        `retention()` its likely answer. Without `second`, it trusts the node.
        """
        self._retention = retention
        self._protect = protect
        self._pace = pace
        self._check = check
        self._node = node
        self._second = second
        self._store = store
        self._volume = volume
        self._shard = shard
        self._grace_ns = grace_ns
        self._after = 0
        """The drop row where the last round stopped."""
        self._history_after = 0
        """The last drop row that was examined for history that can go early."""
        self._rises: dict[int, deque[_Rise]] = {}
        """Session -> its watermarks at earlier rounds, ascending: the newest one older than the
        grace period, if any, and at most RISES_IN_GRACE + 1 later ones."""
        self._swept: dict[int, int] = {}
        """Session -> upload number below which the last round found no objects."""
        self._settled = SettledSessions()
        self.shared_rows = 0
        """Rows for which it has tried to end holds of shared objects."""
        self.rounds = 0
        self.failures = 0
        self.rows = 0
        self.objects = 0
        self.size_bytes = 0
        self.orphans = 0
        self.orphan_bytes = 0
        self.sessions = 0

    def totals(self) -> GcTotals:
        """Return the totals since the start."""
        return GcTotals(
            self.rounds,
            self.failures,
            self.rows,
            self.objects,
            self.size_bytes,
            self.orphans,
            self.orphan_bytes,
            self.sessions,
        )

    # ------------------------------------------------------------ dropped bodies

    async def collect(self, idle_pages_max: int | None = None) -> int:
        """Delete objects that are safe to delete. Return the number of removed rows.

        Without `idle_pages_max`, checks every row. Otherwise continues where the last round
        stopped, and ends after this many pages without a deletion.
        """
        before, idle, progress = self.rows, 0, False
        await self._collect_history()
        if idle_pages_max is None:
            self._after = 0
        while True:
            request = GetDrops(self._after, DROPS_PAGE, self._grace_ns, retention=self._retention())
            page = await self._node.read(request, DropsReply)
            if page.drops and not await self._is_current(request.retention):
                continue
            collected = await self._delete_drops(await self._confirmed(request, page, _drops_of))
            if collected:
                await self._remove(collected)
                progress, idle = True, 0
            else:
                idle += 1
            # Large bodies need several passes, so start again from the first row after any
            # progress.
            self._after = page.after if page.more else 0
            if idle == idle_pages_max or not (page.more or progress):
                return self.rows - before
            progress = progress and page.more

    async def _confirmed(
        self, request: Read, first: V, rows_of: Callable[[V], Sequence[R]]
    ) -> list[R]:
        """Return the rows of an answer that the second replica, at a later version, has too."""
        rows = rows_of(first)
        if not rows or self._second is None:
            return list(rows)
        theirs = set(rows_of(await self._second.read(request, type(first))))
        if not theirs.issuperset(rows):
            self._second.disagree()
        return [row for row in rows if row in theirs]

    async def _is_current(self, retention: Retention) -> bool:
        """Return whether rows may end that were read with this retention.

        This includes rows that delete nothing, because they end the holds of shared objects.
        """
        return self._protect is None or await self._protect() == retention

    async def forget_pins(self) -> None:
        """Remove the records of deleted pins that no retained state has."""
        kept, after, more = self._retention(), b"", True
        while more:
            request = ListEndedPins(after, kept)
            page = await self._node.read(request, EndedPinsReply)
            pins = await self._confirmed(request, page, lambda one: one.pins)
            if pins and await self._is_current(kept):
                await self._node.run(ForgetPins(tuple(pins)))
            after, more = page.after, page.more

    async def _collect_history(self) -> None:
        """Remove the old chunk records that no reader needs and with which no object ends."""
        more = True
        while more:
            request = GetDrops(self._history_after, DROPS_PAGE, self._grace_ns, history=True)
            page = await self._node.read(request, DropsReply)
            if drops := await self._confirmed(request, page, _drops_of):
                await self._remove([(drop.drop, drop.through) for drop in drops])
            self._history_after, more = page.after, page.more

    async def _remove(self, rows: list[tuple[int, int]]) -> None:
        """Remove rows whose objects are deleted."""
        self.shared_rows += sum(through == HOLDS_ONLY for _, through in rows)
        await self._node.run(Collected(tuple(rows)))
        self.rows += len(rows)
        if self._pace is not None:
            await self._pace(len(rows))

    async def _delete_drops(self, drops: Sequence[DropReply]) -> list[tuple[int, int]]:
        """Delete the objects of these rows. Return the rows whose objects are all deleted."""
        lengths: dict[str, int] = {}
        by_row: list[tuple[DropReply, list[str]]] = []
        for drop in drops:
            own = {
                format_name(
                    ObjectName(
                        self._volume, self._shard, o.session, o.upload, o.chunk, o.block, o.piece
                    )
                ): o.length
                for o in drop.objects
            }
            by_row.append((drop, list(own)))
            lengths.update(own)
        failed = await self._delete(list(lengths))
        gone = [length for name, length in lengths.items() if name not in failed]
        self.objects += len(gone)
        self.size_bytes += sum(gone)
        return [
            (drop.drop, drop.through)
            for drop, own in by_row
            if not any(name in failed for name in own)
        ]

    async def _delete(self, names: list[str]) -> dict[str, ObjectStoreError]:
        failed: dict[str, ObjectStoreError] = {}
        for start in range(0, len(names), DELETE_NAMES_MAX):
            if self._check is not None:
                await self._check()
            failed |= await self._store.delete(names[start : start + DELETE_NAMES_MAX])
        for name, error in list(failed.items())[:1]:
            log.warning("%d objects could not be deleted, %s: %s", len(failed), name, error)
        return failed

    # ------------------------------------------------------------ dead uploads

    async def sweep(self, *, anew: bool = False) -> int:
        """Delete the objects of abandoned uploads. Return the number of deleted objects.

        Ranges that an earlier sweep found empty are listed again only with `anew`.
        """
        before = self.orphans
        known = {} if anew else self._swept
        self._swept = {}
        if anew:
            self._settled = SettledSessions()
        if self._settled.ranges():
            now_ns = (await self._node.read(ListSessions(0, 1), SessionsReply)).cluster_ns
            known |= dict.fromkeys(self._settled.take_due(now_ns), UPLOAD_MAX)
        async for listed in self._sessions(self._settled.ranges()):
            number = listed.session.session
            swept = self._swept[number] = await self._sweep_session(listed, known.get(number, 0))
            due_ns = listed.session.died_cluster_ns + TOMBSTONE_NS
            if swept == UPLOAD_MAX and listed.cluster_ns < due_ns:
                self._settled.add(number, due_ns)
                self._rises.pop(number, None)
        for forgotten in self._rises.keys() - self._swept.keys():
            del self._rises[forgotten]
        return self.orphans - before

    async def find_orphans(self) -> AsyncIterator[Orphan]:
        """Yield the objects that a sweep would delete, ordered by name, without deleting them.

        A new collector knows only when a live session last abandoned an upload. It reports none of
        that session's objects until the grace period since then is over.
        """
        async for listed in self._sessions():
            spans = _unpublished(self._node, listed, 0, self._end_of(listed))
            async for infos in self._listed(listed.session.session, spans):
                for info in infos:
                    yield Orphan(info, listed.session)

    async def _sessions(self, skipped: Sequence[tuple[int, int]] = ()) -> AsyncIterator[_Listed]:
        for first, last in gaps(skipped, 1, 1 << 64):
            after, more = first - 1, True
            while more and after < last:
                request = ListSessions(after, min(SESSIONS_PAGE, last - after))
                page = await self._node.read(request, SessionsReply)
                more = page.more
                for session in page.sessions:
                    if (after := session.session) > last:
                        break
                    above = page.above if session is page.sessions[-1] else 0
                    # A session of a backup may have leased uploads later, in the original.
                    is_empty = session.next_upload == 1 and after >> 32 == page.owner_epoch
                    yield _Listed(session, above, page.cluster_ns, is_empty)

    def _end_of(self, listed: _Listed) -> int:
        """Return the upload number below which all unpublished uploads are old enough to delete.

        Nothing below it could be published for at least the grace period.
        The session's record has only the time of the last change of the watermark. An active
        session raises it continually, so earlier watermarks are remembered here. Watermarks never
        decrease.
        """
        session, cluster_ns = listed.session, listed.cluster_ns
        rises = self._rises.setdefault(session.session, deque())
        spacing_ns = self._grace_ns // RISES_IN_GRACE
        if not rises or (
            session.watermark > rises[-1].watermark and cluster_ns - rises[-1].at_ns > spacing_ns
        ):
            rises.append(_Rise(session.watermark, cluster_ns))
        while len(rises) > 1 and cluster_ns - rises[1].at_ns > self._grace_ns:
            rises.popleft()
        # For a live session, `died_cluster_ns` is the time when its watermark last rose.
        if cluster_ns - session.died_cluster_ns > self._grace_ns:
            return session.watermark if session.alive else UPLOAD_MAX
        return rises[0].watermark if cluster_ns - rises[0].at_ns > self._grace_ns else 0

    async def _sweep_session(self, listed: _Listed, swept: int) -> int:
        """Sweep a session's abandoned uploads.

        Return the upload number below which no objects are left.

        `swept` is the result of the previous round. Ranges found empty are not listed again, except
        once before the tombstone is removed. Only a listing without any result proves that nothing
        is left.
        """
        session, cluster_ns = listed.session, listed.cluster_ns
        end = self._end_of(listed)
        old = cluster_ns - session.died_cluster_ns >= TOMBSTONE_NS
        forget = end == UPLOAD_MAX and old
        if swept >= end and not forget:
            return swept
        found = 0
        spans = _unpublished(self._node, listed, 0 if forget else swept, end)
        async for infos in self._listed(session.session, spans):
            found += len(infos)
            await self._delete_orphans(await self._abandoned(session.session, infos))
        may_have_named = session.token and not listed.is_empty
        is_checked = not may_have_named or await self._sweep_unnamed(session.session, end)
        if found or not is_checked:
            return swept
        if forget:
            await self._node.run(Swept(session.session, cluster_ns, self._grace_ns))
            self.sessions += 1
        return end

    async def _abandoned(self, session: int, infos: list[ObjectInfo]) -> list[ObjectInfo]:
        """Return the objects whose uploads the second replica knows as abandoned too."""
        if not infos or self._second is None:
            return infos
        uploads = [parse_name(info.name).upload for info in infos]
        page = await self._second.read(ListSessions(session - 1, 1), SessionsReply)
        spans: list[tuple[int, int]] = []
        for theirs in (one for one in page.sessions if one.session == session):
            end = min(uploads[-1] + 1, theirs.watermark if theirs.alive else UPLOAD_MAX)
            listed = _Listed(theirs, page.above, page.cluster_ns, is_empty=False)
            spans = [one async for one in _unpublished(self._second, listed, uploads[0], end)]
        pairs = zip(infos, uploads, strict=True)
        confirmed = [info for info, upload in pairs if _is_within(spans, upload)]
        if len(confirmed) < len(infos):
            self._second.disagree()
        return confirmed

    async def _delete_orphans(self, infos: list[ObjectInfo]) -> bool:
        """Delete objects, and return whether all are gone."""
        failed = await self._delete([info.name for info in infos])
        gone = [info.length for info in infos if info.name not in failed]
        self.orphans += len(gone)
        self.orphan_bytes += sum(gone)
        return not failed

    async def _sweep_unnamed(self, session: int, end: int) -> bool:
        """Delete what a token has left out of its publishes below `end`. Return whether it is gone.

        An upload is published once, so no later command can name these objects.
        """
        request = ListNamed(session, 0, end - 1)
        while uploads := (page := await self._node.read(request, NamedReply)).uploads:
            if await self._confirmed(request, page, lambda one: one.uploads) != list(uploads):
                return False
            named = {
                format_name(ObjectName(self._volume, self._shard, session, upload, *one[:3]))
                for upload, row in uploads
                for one in NAMED_OBJECT.iter_unpack(row)
            }
            async for infos in self._listed(session, _spans(upload for upload, _ in uploads)):
                if not await self._delete_orphans([i for i in infos if i.name not in named]):
                    return False
            await self._node.run(ForgetNamed(session, uploads[-1][0]))
        return True

    async def _listed(
        self, session: int, spans: AsyncGenerator[tuple[int, int]]
    ) -> AsyncIterator[list[ObjectInfo]]:
        """Yield the objects of these ranges of a session's uploads, page by page.

        One listing covers all ranges. Names between two ranges are skipped; if they fill more than
        a page, the next page starts at the next range.
        """
        prefix = session_prefix(self._volume, self._shard, session)
        after = ""
        async with aclosing(spans):
            span = await anext(spans, None)
            while span is not None:
                start = f"{prefix}{span[0]:016x}/"
                page = await self._store.list(prefix, max(after, start), LIST_NAMES_MAX)
                mine: list[ObjectInfo] = []
                for info, name in blocks_of(page.objects, log):
                    assert (name.volume, name.session) == (self._volume, session), (
                        "an object of another session"
                    )
                    while span is not None and span[1] < name.upload:
                        span = await anext(spans, None)
                    if span is None:
                        break
                    if span[0] <= name.upload:
                        mine.append(info)
                yield mine
                if not page.more:
                    return
                after = page.objects[-1].name


async def _unpublished(
    node: Node | Second, listed: _Listed, first: int, end: int
) -> AsyncGenerator[tuple[int, int]]:
    """Yield the ranges [first, last] of unpublished uploads in [first, end).

    Requests the rest of a long list of published uploads when it is needed. A later reply is
    just as valid, because nothing below `end` can be published any more.
    """
    if listed.is_empty:
        return
    session, above = listed.session, listed.above
    ranges = session.consumed
    while True:
        through = min(end, above + 1) if above else end
        for span in gaps(ranges, first, through):
            yield span
        if through == end:
            return
        first = max(first, through)
        request = ListSessions(session.session, 1, first - 1)
        page = await node.read(request, SessionsReply)
        if not page.sessions or page.sessions[0].session != session.session:
            return  # another worker removed the session after finding none of its objects
        ranges, above = page.sessions[0].consumed, page.above


def _is_within(spans: list[tuple[int, int]], upload: int) -> bool:
    at = bisect_right(spans, upload, key=lambda span: span[0])
    return at > 0 and upload <= spans[at - 1][1]


def _drops_of(page: DropsReply) -> Sequence[DropReply]:
    return page.drops


async def _spans(uploads: Iterable[int]) -> AsyncGenerator[tuple[int, int]]:
    for upload in uploads:
        yield upload, upload


def blocks_of(
    found: Iterable[ObjectInfo], log: logging.Logger
) -> Iterator[tuple[ObjectInfo, ObjectName]]:
    """Yield the listed objects with their parsed names. Other files are logged and ignored."""
    for info in found:
        try:
            name = parse_name(info.name)
        except InvalidArgument:
            log.warning("ignoring %s: it is not an object of NoKV", info.name[:160])
        else:
            yield info, name


def gaps(ranges: Sequence[tuple[int, int]], first: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield the ranges [first, last] of numbers in [first, end) that are not in `ranges`.

    `ranges` must be ascending and disjoint; both ends of each range are included.
    """
    for low, high in ranges:
        if low >= end:
            break
        if first < low:
            yield first, low - 1
        first = max(first, high + 1)
    if first < end:
        yield first, end - 1
