"""Decides whether a token may store an object, and counts what it has not published yet."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from operator import itemgetter
from typing import Final

from msgspec.structs import replace

from nokv.concurrency.tasks import retrieve_error, shielded
from nokv.errors import NokvError, QuotaExceeded, SessionExpired, UnknownSession, UploadRefused
from nokv.objects.layout import ObjectName
from nokv.types.limits import SUM_BYTES, TOKENS_MAX, UINT63_MAX
from nokv.types.reads import ListSessions, SessionReply, SessionsReply
from nokv.types.tokens import NAMED_OBJECT, ListNamed, NamedReply

OBJECT_COST_MIN: Final = SUM_BYTES
"""A smaller object counts as this many bytes, so that the limit also bounds their number."""

STEPS_IN_GRACE: Final = 16
"""Abandoned bytes stop counting in this many steps."""

SESSIONS_MIN: Final = 16
"""From this number of a token's sessions on, each new one causes two others to be read again."""

COMPARED_MIN: Final = 32
"""While a token has room, so many published uploads share one read of what they have named."""

ReadNamed = Callable[[int, ListNamed], Awaitable[NamedReply]]
ReadSessions = Callable[[int, ListSessions], Awaitable[SessionsReply]]
"""Runs a linearizable read in a shard."""

_ALL: Final = UINT63_MAX
"""In the place of an upload: count the session exactly."""

_Key = tuple[int, int]
"""(shard, session)."""


@dataclass(slots=True)
class _Account:
    """The uploads that one token was allowed, and has not published."""

    n_bytes: int = 0
    sessions: dict[_Key, dict[int, int]] = field(default_factory=dict)
    """The bytes of each upload that are not known to be published."""
    compared: set[tuple[_Key, int]] = field(default_factory=set)
    """Those of these uploads that are published, and count only with what was left out."""
    abandoned: deque[tuple[float, int]] = field(default_factory=deque)
    """(when the collector may delete them, bytes), ascending."""
    asked: dict[_Key, tuple[set[int], asyncio.Task[SessionReply | None]]] = field(
        default_factory=dict
    )
    """The reads that have not been sent yet, with the uploads that wait for them."""


class Uploads:
    """The uploads of all tokens at one signer."""

    def __init__(
        self,
        read: ReadSessions,
        read_named: ReadNamed,
        limit_bytes: int,
        grace_s: float,
        now_s: Callable[[], float],
    ) -> None:
        self._read = read
        self._read_named = read_named
        self._limit_bytes = limit_bytes
        self._grace_s = grace_s
        self._now_s = now_s
        self._accounts: OrderedDict[int, _Account] = OrderedDict()

    async def allow(self, token: int, name: ObjectName, length: int) -> None:
        """Count an object that a token may store now. All calls of a turn share one read.

        Raises:
            UnknownSession, SessionExpired: the token has no such live session.
            UploadRefused: the upload is not leased, or is published or abandoned.
            QuotaExceeded: the token has too much that it has not published.
        """
        account = self._accounts.get(token) or _Account()
        self._accounts[token] = account
        self._accounts.move_to_end(token)
        if len(self._accounts) > TOKENS_MAX:
            self._accounts.popitem(last=False)
        key, cost = (name.shard, name.session), max(length, OBJECT_COST_MIN)
        _check(await self._look(account, key, name.upload), token, name)
        grows = key not in account.sessions and len(account.sessions) >= SESSIONS_MIN
        if grows or not self._has_room(account, cost):
            await self._settle_oldest(account, cost)
            _check(await self._look(account, key, name.upload), token, name)
        if not self._has_room(account, cost):
            message = f"this token has {account.n_bytes} bytes of uploads that are not published"
            hint = (
                f"finish them, wait {self._grace_s:.0f} s for those that failed,"
                " or raise auth.upload_bytes_max on the nodes"
            )
            raise QuotaExceeded(message, hint=hint)
        uploads = account.sessions.setdefault(key, {})
        uploads[name.upload] = uploads.get(name.upload, 0) + cost
        account.n_bytes += cost

    async def _settle_oldest(self, account: _Account, cost: int) -> None:
        """Read the two sessions whose turn it is, and further ones while there is no room."""
        sessions, is_full = account.sessions, not self._has_room(account, cost)
        for done, key in enumerate(list(islice(sessions, None if is_full else 2))):
            if done >= 2 and self._has_room(account, cost):
                return
            if key in sessions:
                sessions[key] = sessions.pop(key)
            with suppress(NokvError):
                await self._look(account, key, _ALL)

    def _has_room(self, account: _Account, cost: int) -> bool:
        while account.abandoned and account.abandoned[0][0] <= self._now_s():
            account.n_bytes -= account.abandoned.popleft()[1]
        return account.n_bytes + cost <= self._limit_bytes

    async def _look(self, account: _Account, key: _Key, upload: int) -> SessionReply | None:
        """Return a session as it is now, with its published ranges from the lowest upload on."""
        if key not in account.asked:
            task = asyncio.create_task(self._settle(account, key))
            task.add_done_callback(retrieve_error)
            account.asked[key] = set(), task
        waiting, task = account.asked[key]
        waiting.add(upload)
        return await shielded(task)

    async def _settle(self, account: _Account, key: _Key) -> SessionReply | None:
        waiting, _ = account.asked.pop(key)
        known = list(account.sessions.get(key, ()))
        session = await self._session(key, min([*waiting, *known]))
        unsettled = (one for one in known if (key, one) not in account.compared)
        published = {one for one in unsettled if session and _is_published(session, one)}
        if published and (_ALL in waiting or len(published) >= COMPARED_MIN):
            await self._compare(account, key, published)
            published.clear()
        uploads, lost = account.sessions.get(key, {}), 0
        for upload in set(known) - published:
            if session is None or not session.alive or upload < session.watermark:
                lost += uploads.pop(upload, 0)
                account.compared.discard((key, upload))
        if not uploads:
            account.sessions.pop(key, None)
        if lost:
            until_s, abandoned = self._now_s() + self._grace_s, account.abandoned
            if abandoned and until_s - abandoned[-1][0] < self._grace_s / STEPS_IN_GRACE:
                until_s, earlier = abandoned.pop()
                lost += earlier
            abandoned.append((until_s, lost))
        return session

    async def _compare(self, account: _Account, key: _Key, published: set[int]) -> None:
        """Stop counting the objects that publishes have named, because quotas count those."""
        first, last, named = min(published), max(published), dict[int, bytes]()
        while first <= last:
            page = (await self._read_named(key[0], ListNamed(key[1], first, last))).uploads
            named.update(one for one in page if one[0] in published)
            first = (page[-1][0] if page else last) + 1
        uploads = account.sessions.get(key, {})
        for upload in published & uploads.keys():
            if (key, upload) in account.compared:
                continue
            freed = uploads[upload]
            if upload in named:  # or else the collector has checked it
                objects = NAMED_OBJECT.iter_unpack(named[upload])
                freed = min(freed, sum(max(one[-1], OBJECT_COST_MIN) for one in objects))
            account.n_bytes -= freed
            uploads[upload] -= freed
            if uploads[upload]:
                account.compared.add((key, upload))
            else:
                del uploads[upload]

    async def _session(self, key: _Key, lowest: int) -> SessionReply | None:
        shard, number = key
        above, ranges = max(0, lowest - 1), list[tuple[int, int]]()
        while True:
            page = await self._read(shard, ListSessions(number if above else number - 1, 1, above))
            if not page.sessions or page.sessions[0].session != number:
                return None
            ranges += page.sessions[0].consumed
            if not (above := page.above):
                return replace(page.sessions[0], consumed=tuple(ranges))


def _is_published(session: SessionReply, upload: int) -> bool:
    index = bisect_right(session.consumed, upload, key=itemgetter(0))
    return index > 0 and upload <= session.consumed[index - 1][1]


def _check(session: SessionReply | None, token: int, name: ObjectName) -> None:
    if session is None or session.token != token:
        raise UnknownSession(f"no session {name.session:016x}")
    if not session.alive:
        raise SessionExpired(f"session {name.session:016x} has ended")
    if not 0 < name.upload < session.next_upload:
        raise UploadRefused(f"upload {name.upload} was not leased")
    if _is_published(session, name.upload):
        raise UploadRefused(f"upload {name.upload} is published already")
    if name.upload < session.watermark:
        raise UploadRefused(f"upload {name.upload} was abandoned")
