"""Admits connections with tokens, and ends them when their tokens end.

Only shard 0 knows whether a token is valid. Each process asks it, linearizably, when a connection
begins, and twice a second while it lasts. An answer counts from the moment of the question. So a
revoked token is served for at most TRUST_S, even by a process that is cut off.
"""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, Protocol

from msgspec.structs import replace

from nokv.errors import NokvError, NotReady, Overloaded, TokenRefused
from nokv.types.limits import SESSIONS_PER_TOKEN_MAX, TOKENS_A_PAGE
from nokv.types.tokens import NO_LIMITS, Token, TokenLimits, TokensReply, hash_secret, id_of
from nokv.types.values import Caller, Grant

CONFIRM_S: Final = 0.5
"""How often the tokens in use are confirmed."""

TRUST_S: Final = 1.8
"""How long a confirmation lasts."""

SUSPENDED_S: Final = 5.0
"""For so much longer, connections stay open but are not served. Otherwise a slow election would
cost each client a handshake."""

RETRY_S: Final = 0.05
"""Pause after a question that failed."""

Ask = Callable[[tuple[int, ...]], Awaitable[TokensReply]]
"""Reads the tokens with these ids from shard 0, linearizably. Raises NokvError."""

DEFAULT_LIMITS: Final = TokenLimits(SESSIONS_PER_TOKEN_MAX, share_percent=25)

LimitsOf = Callable[[Caller], TokenLimits]
"""Returns the limits in force for the caller of a connection with a token."""


class Holder(Protocol):
    """A connection that has shown a secret (`nokv.server.net.rpc.Connection`)."""

    def admit(self, use: Use, caller: Caller, sealed_by: bytes) -> None:
        """Answer the hello, and serve the connection as this caller while the token lasts."""
        ...

    def suspend(self, error: NokvError) -> None:
        """End the open requests and streams with an error."""
        ...

    def dismiss(self, error: NokvError) -> None:
        """Send an error and close the connection."""
        ...


@dataclass(slots=True)
class Use:
    """A token with connections to this process."""

    token: Token
    until_s: float
    """When its last confirmation ends."""
    limits: TokenLimits = NO_LIMITS
    holders: set[Holder] = field(default_factory=set)
    suspended_s: float = 0.0
    """The last `until_s` that has passed."""
    requests: int = 0
    request_bytes: int = 0
    """Number and size of their unanswered requests."""


def unconfirmed() -> NotReady:
    """Return the error of a process that has no recent answer from shard 0. Clients try again."""
    return NotReady("this node cannot confirm tokens now, because shard 0 does not answer")


class Tokens:
    """The tokens in use at one process. Without any, it has neither tasks nor timers."""

    def __init__(
        self, ask: Ask, now_s: Callable[[], float], clients_max: int = SESSIONS_PER_TOKEN_MAX
    ) -> None:
        self.clients_max = clients_max
        self._ask = ask
        self._now_s = now_s
        self._uses: dict[int, Use] = {}
        self._by_name: dict[str, Use] = {}
        """A grant has the name of the present token, but the id of the first one."""
        self._waiting: dict[Holder, tuple[bytes, bytes]] = {}
        """Connections whose hello has no answer yet, with the hashes of their present and first
        secrets (`nokv.wire.secret.both`)."""
        self._admitting: asyncio.Task[None] | None = None
        self._confirming: asyncio.Task[None] | None = None
        self._lapsing: asyncio.TimerHandle | None = None
        self.refused_total = 0
        """Connections that were refused or ended because they had no valid token."""
        self.unconfirmed_total = 0
        """The same, because shard 0 did not answer."""

    @property
    def in_use(self) -> int:
        """The number of tokens that have connections."""
        return len(self._uses)

    def limits_of(self, caller: Caller) -> TokenLimits:
        """Return the limits in force for a caller. After a renewal, they are those of the heir."""
        use = None if caller.grant is None else self._by_name.get(caller.grant.name)
        own = NO_LIMITS if use is None else use.limits
        percent = own.share_percent or DEFAULT_LIMITS.share_percent
        return TokenLimits(own.clients or self.clients_max, percent)

    def enter(self, holder: Holder, secret: bytes) -> None:
        """Admit or dismiss a connection later. All that arrive meanwhile share one question."""
        last, _, first = secret.decode("utf-8", "replace").partition(" ")
        self._waiting[holder] = hash_secret(last), hash_secret(first or last)
        if self._admitting is None or self._admitting.done():
            self._admitting = asyncio.create_task(self._admit_all(), name="tokens-admit")

    def leave(self, holder: Holder, use: Use | None) -> None:
        """Forget a connection that has ended."""
        self._waiting.pop(holder, None)
        if use is not None and holder in use.holders:
            use.holders.remove(holder)
            if not use.holders:
                self._forget(id_of(use.token.digest))

    def _forget(self, number: int) -> Use:
        use = self._uses.pop(number)
        if self._by_name.get(use.token.name) is use:
            del self._by_name[use.token.name]
        return use

    async def close(self) -> None:
        """Ask no more questions."""
        if self._lapsing is not None:
            self._lapsing.cancel()
        tasks = [task for task in (self._admitting, self._confirming) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _read(
        self, ids: tuple[int, ...]
    ) -> tuple[dict[int, Token], TokensReply, float] | None:
        """Return tokens by id, the whole reply, and how long both count; None without an answer."""
        until_s = self._now_s() + TRUST_S
        try:
            async with asyncio.timeout(TRUST_S - CONFIRM_S):
                reply = await self._ask(ids)
        except NokvError, TimeoutError:
            return None
        return {id_of(one.digest): one for one in reply.rows}, reply, until_s

    # ------------------------------------------------------------ new connections

    async def _admit_all(self) -> None:
        while self._waiting:
            asked = dict(islice(self._waiting.items(), TOKENS_A_PAGE // 2))
            answer = await self._read(
                tuple({id_of(one) for pair in asked.values() for one in pair})
            )
            for holder, digests in asked.items():
                if self._waiting.pop(holder, None) is None:
                    continue
                if answer is None:
                    self.unconfirmed_total += 1
                    holder.dismiss(unconfirmed())
                    continue
                found, reply, until_s = answer
                token, first = (_proven(found, one) for one in digests)
                if token is not first and not (token and first and _is_heir(reply, token, first)):
                    token = None
                if token is None or first is None or token.has_ended(reply.cluster_ns):
                    self.refused_total += 1
                    holder.dismiss(_refusal(token))
                else:
                    self._admit(holder, token, first, until_s, reply)

    def _admit(
        self, holder: Holder, token: Token, first: Token, until_s: float, reply: TokensReply
    ) -> None:
        limits = dict(reply.limits).get(id_of(token.digest), NO_LIMITS)
        use = self._uses.setdefault(id_of(token.digest), Use(token, until_s, limits))
        self._by_name[token.name] = use
        use.token, use.until_s = token, max(use.until_s, until_s)
        if len(use.holders) >= (limits.clients or self.clients_max):
            message = f"token {token.name!r} has {len(use.holders)} connections to this node"
            hint = "close some clients, or use a token for more: nokv token create --clients N"
            holder.dismiss(Overloaded(message, hint=hint))
            return
        use.holders.add(holder)
        sealed_by = reply.sealed_by[reply.rows.index(first)] if reply.sealed_by else b""
        holder.admit(use, _caller(token, first), sealed_by)
        if self._confirming is None or self._confirming.done():
            self._confirming = asyncio.create_task(self._confirm_all(), name="tokens-confirm")
        self._end_lapsed()

    # ------------------------------------------------------------ open connections

    async def _confirm_all(self) -> None:
        while self._uses:
            due_s = min(use.until_s for use in self._uses.values()) - TRUST_S + CONFIRM_S
            await asyncio.sleep(max(RETRY_S, due_s - self._now_s()))
            ids = tuple(self._uses)
            for start in range(0, len(ids), TOKENS_A_PAGE):
                await self._confirm(ids[start : start + TOKENS_A_PAGE])

    async def _confirm(self, ids: tuple[int, ...]) -> None:
        answer = await self._read(ids)
        if answer is None:
            return
        found, reply, until_s = answer
        for number in self._uses.keys() & ids:
            token, use = found.get(number), self._uses[number]
            if token is None or token.has_ended(reply.cluster_ns):
                self.refused_total += self._end(number, _refusal(token))
            else:
                use.until_s = max(use.until_s, until_s)

    def _end_lapsed(self) -> None:
        """Suspend the connections whose confirmation is over, and end them later."""
        now_s = self._now_s()
        for number, use in list(self._uses.items()):
            if use.until_s + SUSPENDED_S <= now_s:
                self.unconfirmed_total += self._end(number, unconfirmed())
            elif use.suspended_s != use.until_s <= now_s:
                use.suspended_s = use.until_s
                for holder in list(use.holders):
                    holder.suspend(unconfirmed())
        if self._lapsing is not None:
            self._lapsing.cancel()
        if self._uses:
            ends_s = (use.until_s for use in self._uses.values())
            left_s = min(one - now_s if one > now_s else CONFIRM_S for one in ends_s)
            self._lapsing = asyncio.get_running_loop().call_later(left_s, self._end_lapsed)

    def _end(self, number: int, error: NokvError) -> int:
        """End the connections of a token, and return their number."""
        use = self._forget(number)
        holders, use.holders, use.until_s = use.holders, set(), 0.0
        for holder in holders:
            holder.dismiss(error)
        return len(holders)


def _proven(found: dict[int, Token], digest: bytes) -> Token | None:
    token = found.get(id_of(digest))
    return token if token is not None and hmac.compare_digest(token.digest, digest) else None


def _is_heir(reply: TokensReply, token: Token, first: Token) -> bool:
    return id_of(token.digest) in dict(reply.heirs).get(id_of(first.digest), ())


def _caller(token: Token, first: Token) -> Caller:
    """Return the caller of the first token, under the name with which an operator can end it."""
    return replace(first.caller, grant=Grant(id_of(first.digest), token.name, first.scopes))


def _refusal(token: Token | None) -> TokenRefused:
    if token is None:
        return TokenRefused("this cluster does not know the token")
    what = "was revoked" if token.is_revoked else "has expired"
    return TokenRefused(f"token {token.name!r} {what}")
