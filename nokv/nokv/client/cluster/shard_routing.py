"""Find the shard that serves a path (docs/reference/rules.md: Shards).

A directory can be placed on another shard. Shard 0 has its entry, and refuses every address that
leads through it. The client then asks where the address continues, and remembers the answer for a
second. So nothing is asked as long as no address leaves shard 0.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from msgspec.structs import replace

from nokv.client.cluster.confine import addresses, confined, readdress
from nokv.client.cluster.continuous_backup import back_up_copy
from nokv.client.cluster.options import Options
from nokv.concurrency.tasks import shielded
from nokv.errors import (
    CrossesShard,
    NokvError,
    NotFound,
    NotReady,
    Stale,
    TooManyLinks,
    Unavailable,
)
from nokv.types.commands import (
    Atomic,
    Merge,
    RemoveXattr,
    Rename,
    SetAttr,
    SetXattr,
    StageSwap,
    Unlink,
)
from nokv.types.limits import SYMLINK_HOPS_MAX
from nokv.types.reads import (
    PRESENT,
    GetUsage,
    StatFs,
    StatFsReply,
)
from nokv.types.shards import (
    REMEMBER_S,
    SHARD_BITS,
    AddShard,
    Displace,
    ListedShard,
    ListPlaced,
    Place,
    Placed,
    PlacedReply,
    Route,
    Routed,
    shard_of,
)
from nokv.types.trash import RestoreTrash
from nokv.types.values import At, Caller, ScopeKind, text_of
from nokv.types.views import Accept, Rollback
from nokv.wire.codec import expect
from nokv.wire.rpc import Query

if TYPE_CHECKING:
    from nokv.client.cluster.core import Core
    from nokv.client.cluster.session import Session

log = logging.getLogger("nokv.client")

T = TypeVar("T")

CHANGING_WAYS: Final = (
    Accept,
    Atomic,
    Displace,
    Merge,
    Place,
    RemoveXattr,
    Rename,
    RestoreTrash,
    Rollback,
    SetAttr,
    SetXattr,
    StageSwap,
    Unlink,
)
"""Commands that may change where a path leads, or who may go there."""

WAYS_MAX: Final = 10_000
"""Maximum number of remembered answers of each kind. One more, and the client forgets those."""

LISTING_S: Final = 5.0
"""How long a list of all shards' contents waits for one of them. An election takes less."""

_Places = dict[At, tuple[int, At]]


class Way(NamedTuple):
    """Where the beginning of an address leads."""

    shard: int
    at: At
    asked_ns: float


class _Start(NamedTuple):
    """The beginning of an address in a shard, for one caller."""

    shard: int
    view: int
    inode: int
    path: tuple[bytes, ...]
    follow: bool
    caller: Caller


class Shards:
    """The connections to the shards, and the way to each placed directory in use."""

    def __init__(self, first: Core) -> None:
        self._cores = {0: first}
        self._opening: dict[int, asyncio.Task[object]] = {}
        self._ways: dict[_Start, Way] = {}
        self._staying: dict[_Start, float] = {}
        """Addresses that do not leave their shard, and when that was asked."""
        self._located: dict[tuple[At, Caller], Way] = {}
        """Where whole addresses led, as of the oldest answer used; without one, until a new way."""
        self._forgotten_ns = -inf
        """Routes that were requested before this time are outdated."""
        self.counts: dict[tuple[int, StatFs | GetUsage], StatFsReply] = {}
        """The last known numbers of inodes and bytes in each shard."""
        self._placed: dict[int, Placed] = {}
        self._numbers: list[int] = []
        self._placed_ns = -inf
        self.on_silent: Callable[[NokvError], None] = lambda error: log.warning("%s", error)
        """Called if a listing is incomplete, because a shard does not answer."""
        self.on_session: Callable[[Session], None] = lambda _: None
        """Called with each new session, before it sends a command."""

    def __bool__(self) -> bool:
        """Whether the client has met an address that leaves its shard."""
        return bool(self._ways)

    @property
    def root(self) -> tuple[bytes, ...]:
        """The directory that the client is confined to."""
        return self._cores[0].router.root

    def core_now(self, number: int) -> Core | None:
        """Return the part of the client that speaks with a shard, if it has started."""
        return self._cores.get(number)

    async def core(self, number: int) -> Core:
        """Return the part of the client that speaks with a shard.

        Raises:
            Unavailable: none of its nodes answers in time.
        """
        found = self._cores.get(number)
        if found is not None:
            return found
        opening = self._opening.get(number)
        if opening is None:
            opening = self._opening[number] = self._cores[0].spawn(self._open(number))
            opening.add_done_callback(lambda _: self._opening.pop(number))
        await shielded(opening)
        return self._cores[number]

    async def _open(self, number: int) -> None:
        made = self._cores[0].beside(number)
        try:
            await made.start()
        except BaseException:
            await made.close()
            raise
        self._cores[number] = made
        self._cores[0].router.sharded = True

    async def placed(self, seen: Iterable[int] = ()) -> dict[int, Placed]:
        """Return the placed directories by number, as they were at most a second ago.

        Ask again if one of the views in `seen` is not among them: it may have been placed since.
        """
        first = self._cores[0]
        now_ns = first.clock_ns()
        is_old = self._placed_ns < now_ns - REMEMBER_S * 1e9 or not self._placed.keys() >= set(seen)
        if first.router.sharded and is_old:
            found = await first.read(ListPlaced(), PlacedReply)
            self._placed, self._placed_ns = {one.number: one for one in found.placed}, now_ns
            self._numbers = [one.number for one in found.shards]
        return self._placed

    async def below(self, path: bytes) -> list[Placed]:
        """Return the placed directories below a path. `/` does not count those in `/.nokv`."""
        above = path.rstrip(b"/") + b"/"
        placed = (await self.placed()).values()
        found = [one for one in placed if one.path.startswith(above)]
        return [one for one in found if above != b"/" or not one.path.startswith(b"/.nokv/")]

    async def answering(self) -> AsyncIterator[Core]:
        """Yield the part of the client for each shard, 0 first. Report and skip silent ones."""
        first = self._cores[0]

        async def probe(number: int) -> Core | None:
            try:
                async with asyncio.timeout(min(LISTING_S, first.config.deadline_s)):
                    core = await self.core(number)
                    await core.read(StatFs(), StatFsReply)
            except TimeoutError, Unavailable, NotReady:
                self.on_silent(Unavailable(f"shard {number} does not answer: its part is missing"))
                return None
            return core

        self._placed_ns = -inf  # a directory that was just placed needs its path
        await self.placed()
        for core in (first, *await asyncio.gather(*map(probe, self._numbers))):
            if core is not None:
                yield core

    async def first_found(self, look: Callable[[Core], Awaitable[T]], patience_s: float) -> T:
        """Return what `look` finds in the lowest shard, of those that answer within `patience_s`.

        Raises:
            NotFound: all shards have answered so.
        """
        try:
            return await look(self._cores[0])
        except NotFound as error:
            errors: list[NokvError] = [error]

        async def look_in(number: int) -> tuple[T] | None:
            try:
                return (await look(await self.core(number)),)
            except NotFound:
                pass
            except NokvError as error:
                errors.append(self.with_full_paths(number, error))
            return None

        await self.placed()
        tasks = [asyncio.ensure_future(look_in(number)) for number in self._numbers]
        try:
            waiting = (await asyncio.wait(tasks, timeout=patience_s))[1] if tasks else set()
            while True:
                for task in tasks:
                    if task not in waiting and (found := task.result()):
                        return found[0]
                if not waiting:
                    raise errors[-1]
                _, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()

    async def listed(self) -> tuple[ListedShard, ...]:
        """Return the volume's shards but the first, also those without directories."""
        if not await self._cores[0].speaks(AddShard.SINCE):
            return ()
        return (await self._cores[0].read(ListPlaced(), PlacedReply)).shards

    async def every(self) -> AsyncIterator[Core]:
        """Yield the part of the client for each shard of the volume, shard 0 first."""
        yield self._cores[0]
        for one in await self.listed():
            yield await self.core(one.number)

    async def path_of(self, shard: int, path: bytes) -> bytes:
        """Return the path that programs use for a path in a shard.

        It begins with `(shard N)` if the placed directory was removed, or is closed to the caller.
        """
        if not shard or not path:
            return path
        _, number, *rest = path.split(b"/")
        if not number.isdigit():
            return path
        entry = (await self.placed()).get(int(number))
        return b"/".join([entry.path if entry and entry.path else b"(shard %d)" % shard, *rest])

    async def close(self) -> None:
        """Close the connections to all shards but the first."""
        further = [core for number, core in self._cores.items() if number]
        await asyncio.gather(*[core.close() for core in further])

    def forget(self) -> None:
        """Ask again before the next use, because this client has changed names or permissions."""
        self._forgotten_ns = self._cores[0].clock_ns()

    # ------------------------------------------------------------ running

    async def run(
        self,
        about: object,
        work: Callable[[Core], Awaitable[T]],
        *,
        caller: Caller | None = None,
        ask: bool = False,
    ) -> T:
        """Find the shard for `calls.on_shard`, and run `work` there.

        Raises:
            CrossesShard: the addresses lie in different shards.
            TooManyLinks: the way leads through too many shards and links.
            NokvError: an error of `work`.
        """
        who = caller or self._cores[0].caller
        places = (not ask and self._known(about, who)) or await self._places(about, who, ask=ask)
        if not ask and len(places) > 1 and len({shard for shard, _ in places.values()}) > 1:
            places = await self._places(about, who, ask=True)
        for _ in range(SYMLINK_HOPS_MAX):
            number = _common(places)
            core = self._cores.get(number) or await self.core(number)
            try:
                return await work(core)
            except CrossesShard:
                self.forget()  # what is known is incomplete or outdated
                before, places = places, await self._places(about, who, ask=True)
                if places == before:
                    raise
            except NokvError as error:
                if not core.shard:
                    raise
                if isinstance(error, Stale) and _lacks_scopes(core):  # even its root is unknown
                    path = text_of(b"/".join((b"", *next(iter(places), At()).path))) or "."
                    hint = f"the token has no scope on shard {core.shard}"
                    raise NotFound("{}: no such file or directory", path, hint=hint) from None
                raise self.with_full_paths(core.shard, error) from error.__cause__
        raise _lost()

    def knows_no_way(self, about: object) -> bool:
        """Return whether the client knows no way to another shard, and no address begins there."""
        return not self._ways and not any(map(_first_shard, addresses(about)))

    async def find(self, at: At) -> tuple[int, At]:
        """Return the shard that has a place, and its address there."""
        if not await self._cores[0].speaks(AddShard.SINCE):
            return 0, at
        return await self._locate(at, self._cores[0].caller, ask=True)

    async def back_up(self, source: At, target: At) -> None:
        """Let no restore lack a copy on another shard once its source is removed."""
        here, there = [(await self.find(one))[0] for one in (source, target)]
        if here != there:
            await back_up_copy(self._cores[0], here, there)

    async def here(self, message: T, shard: int, caller: Caller) -> T:
        """Return a command or read with the addresses that a shard has for these places.

        Raises:
            CrossesShard: another shard has one of them.
        """
        if not shard and not self._ways:
            return message
        places = self._known(message, caller) or await self._places(message, caller)
        if shard and any(number != shard for number, _ in places.values()):
            places = await self._places(message, caller, ask=True)  # the way may have been dropped
        moved = {}
        for at, (number, there) in places.items():
            if number != shard:
                text = f"the address goes on in shard {number}"
                raise CrossesShard(text)
            if there != at:
                moved[at] = there
        return readdress(message, lambda at: moved.get(at, at)) if moved else message

    def _known(self, about: object, caller: Caller) -> _Places | None:
        """Return what `_places` would, if all addresses were located lately."""
        fresh_ns, places = self._fresh_ns(), {}
        for at in addresses(about):
            known = self._located.get((at, caller))
            if known is None or known.asked_ns <= fresh_ns:
                return None
            places[at] = known.shard, known.at
        return places

    def _fresh_ns(self) -> float:
        """Return the time after which an answer must have been asked for to be used."""
        return max(self._cores[0].clock_ns() - REMEMBER_S * 1e9, self._forgotten_ns)

    async def _places(self, about: object, caller: Caller, *, ask: bool = False) -> _Places:
        """Return the shard that has each address in `about`, and its address there."""
        if not self._ways and not self._cores[0].router.sharded:
            return {}
        return {at: await self._locate(at, caller, ask=ask) for at in addresses(about)}

    # ------------------------------------------------------------ ways

    async def _locate(self, at: At, caller: Caller, *, ask: bool = False) -> tuple[int, At]:
        """Return the shard that has a place, and its address there, as far as they are known.

        With `ask`, find out what is unknown.
        """
        fresh_ns = self._fresh_ns()
        known = None if ask else self._located.get((at, caller))
        if known is not None and known.asked_ns > fresh_ns:
            return known.shard, known.at
        given, shard, asked_ns = at, _first_shard(at), inf
        root = self.root
        for _ in range(SYMLINK_HOPS_MAX):
            if root:
                at = confined(at, root)
            start = await self._next(shard, at, caller, fresh_ns, ask=ask)
            if start is None:
                if not ask:
                    if len(self._located) >= WAYS_MAX:
                        self._located.clear()
                    self._located[given, caller] = Way(shard, at, asked_ns)
                return shard, at
            way = self._ways[start]
            asked_ns = min(asked_ns, way.asked_ns)
            if root and at.top < 0:  # an inode without a path, which `confined` accepts as it is
                at = replace(at, top=0)
            shard, at = way.shard, _continued(at, len(start.path), way)
        raise _lost()

    async def _next(
        self, shard: int, at: At, caller: Caller, fresh_ns: float, *, ask: bool
    ) -> _Start | None:
        """Return the beginning of an address that leads to another shard, or None."""
        starts = _starts(shard, at, caller)
        start = next(filter(self._ways.__contains__, starts), None)
        if start is None and (not ask or self._staying.get(starts[0], -inf) > fresh_ns):
            return None
        if start is not None and self._ways[start].asked_ns > fresh_ns:
            return start
        found = await self._ask(shard, at, caller)
        if found is None and start is not None:
            self._ways.pop(start, None)
        return found

    async def _ask(self, shard: int, at: At, caller: Caller) -> _Start | None:
        """Ask a shard where an address leads, and remember the answer.

        Return the beginning that leads elsewhere, or None.
        """
        core = await self.core(shard)
        asked_ns: float = self._cores[0].clock_ns()
        reply = await core.router.query(Query(caller, Route(at)), core.config.deadline_s)
        routed = expect(reply.value, Routed)
        for known in (self._ways, self._staying):
            if len(known) >= WAYS_MAX:
                known.clear()
        start = _start(shard, at, routed.used, caller)
        if not routed.lasting:
            asked_ns = -inf
        if routed.shard == shard:
            self._staying[start] = asked_ns
            return None
        if start not in self._ways:
            self._located.clear()
        self._ways[start] = Way(routed.shard, routed.at, asked_ns)
        return start

    def with_full_paths(self, shard: int, error: NokvError) -> NokvError:
        """Return an error of another shard with the paths that programs use."""
        moved = {}
        for start, way in self._ways.items():
            if way.shard == shard and way.at.path:
                there, here = (text_of(b"/" + b"/".join(p)) for p in (way.at.path, start.path))
                for path in error.paths:
                    if path not in moved and f"{path}/".startswith(f"{there}/"):
                        moved[path] = here + path.removeprefix(there)
        if not moved:
            return error
        paths = re.compile("|".join(map(re.escape, sorted(moved, key=len, reverse=True))))
        texts = error.message, error.own_hint
        message, hint = (paths.sub(lambda found: moved[found[0]], text) for text in texts)
        error = error.reworded(message, hint=error.remedy or hint)
        error.paths = tuple(moved.get(path, path) for path in error.paths)
        return error


def _first_shard(at: At) -> int:
    """Return the shard that an address begins in."""
    if not at.inode and at.path:  # an entry of the trash, whose number is a version
        return shard_of(at.view, int(at.path[0], 16))
    return (at.view | at.inode) >> SHARD_BITS


def _start(shard: int, at: At, used: int, caller: Caller) -> _Start:
    follow = at.follow or used < len(at.path)
    return _Start(shard, at.view, at.inode, at.path[:used], follow, caller)


def _starts(shard: int, at: At, caller: Caller) -> list[_Start]:
    """Return the beginnings of an address, the whole one first."""
    is_up = at.path[:1] == (b"..",)  # it leaves a placed directory, so that one's way is wrong
    return [_start(shard, at, used, caller) for used in range(len(at.path), is_up - 1, -1)]


def _continued(at: At, used: int, way: Way) -> At:
    """Return the address of which the first `used` components lead to `way`.

    A confined address stays in the placed directory, because only shard 0 knows what is above. One
    that leads back to shard 0 is confined again.
    """
    start, top = way.at.path, at.top
    if top >= 0:
        top = -1 if not way.shard else len(start) + top - used if top >= used else 1
    return replace(way.at, path=start + at.path[used:], follow=at.follow, top=top)


def _common(places: _Places) -> int:
    """Return the shard that has all of the places. Raises CrossesShard if they are on several."""
    numbers = {shard for shard, _ in places.values()}
    if len(numbers) > 1:
        message = f"the paths lie in different shards: {', '.join(map(str, sorted(numbers)))}"
        hint = "a change and its predicates must lie in one; to copy data: nokv cp -r"
        raise CrossesShard(message, hint=hint)
    return numbers.pop() if numbers else 0


def _lacks_scopes(core: Core) -> bool:
    """Return whether the client has a token without a workspace on this shard."""
    grant = core.caller.grant
    return grant is not None and not any(
        one.kind != ScopeKind.SNAPSHOT and shard_of(one.number) == core.shard
        for one in grant.scopes
    )


def _lost() -> TooManyLinks:
    message = f"the path leads through more than {SYMLINK_HOPS_MAX} links between shards"
    return TooManyLinks(message)


async def on_shard[T](
    core: Core,
    options: Options,
    about: object,
    work: Callable[[Core], Awaitable[T]],
    *,
    ask: bool = False,
) -> T:
    """Run `work` with the part of the client for the shard that has all addresses in `about`.

    `work` must raise CrossesShard before it has any effect. With `ask`, look for the shard first if
    the volume has several: uploads belong to one, and may not be repeatable. A past version belongs
    to one shard. `about` may be a function that returns it: a single shard then saves that work.

    Raises:
        CrossesShard: the addresses lie in different shards.
    """
    is_past = options.at_version != PRESENT
    if not core.router.sharded or (
        not (ask or is_past or core.shard) and core.shards.knows_no_way(_given(about))
    ):
        try:
            return await work(core)
        except CrossesShard:
            core.router.sharded = True
    if is_past:
        return await work(await core.shards.core(shard_of(options.at_version)))
    return await core.shards.run(_given(about), work, caller=options.caller, ask=ask)


def _given(about: object) -> object:
    return about() if callable(about) else about
