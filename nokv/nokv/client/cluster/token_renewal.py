"""Switches a client to the renewed token in its file, and warns before a token expires.

The new token becomes an heir of the first one, as which the client still acts. So its sessions,
locks, uploads and tickets remain valid, and only its connections change.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from typing import Final

from nokv.client.cluster.credential import Credential
from nokv.client.cluster.node_routing import Router
from nokv.client.cluster.session import propose_until
from nokv.errors import ConfigError, Forbidden, InvalidArgument, NokvError
from nokv.types.formats import RENEWAL_FORMAT
from nokv.types.tokens import ContinueToken, hash_secret
from nokv.wire.codec import checked
from nokv.wire.secret import TokenFile, both
from nokv.wire.sessionless import proposal

log = logging.getLogger("nokv.client")

LOOK_S: Final = 0.5
"""How often the file is read."""
PATIENCE_S: Final = 8.0
"""How long a refused client waits for its file to change. The sessions of mounts last longer."""
ASK_S: Final = 3.0
"""Deadline of each request to the cluster. The next look repeats it."""
WARN_S: Final = 3600.0
"""The warning comes this long before the end ..."""
WARN_PARTS: Final = 5
"""... or when this part of the time is left that the client first saw, if that is later."""


@asynccontextmanager
async def greeted(
    router: Router, credential: Credential, timeout_s: float
) -> AsyncIterator[Router]:
    """Yield new connections to shard 0. Only a hello reports when a token expires."""
    made = router.beside(0)
    made.connections.credential, credential.tls = credential, router.tls
    try:
        await made.start(timeout_s)
        yield made
    finally:
        await made.close()


async def token_left_s(router: Router, timeout_s: float) -> float | None:
    """Return how long a client's token lasts from now on; None if it never expires."""
    async with greeted(router, router.credential, timeout_s) as new:
        if not new.token_end_ns:
            return None
        return max(0, new.token_end_ns - (await new.leader_status(timeout_s)).cluster_ns) / 1e9


async def continue_token(router: Router, first: str, last: str, rng: random.Random) -> None:
    """Make a router's token an heir of `first`. Raises Forbidden and InvalidArgument."""
    op = ContinueToken(hash_secret(first), hash_secret(last))
    checked(await propose_until(router, proposal(op).commands[0], ASK_S, rng))


class Renewal:
    """Watches the token of a client. `file` is None if the token was given directly."""

    def __init__(self, router: Router, file: TokenFile | None, rng: random.Random) -> None:
        self._router = router
        self._credential = router.credential
        self._file = self._credential.file = file
        self._rng = rng
        self._first, self._last = ("", "") if file is None else (file.first, file.last)
        self._passed = "", False
        """The last secret that was not taken, and whether the client was refused at that time."""
        self._problem = ""
        """Why the file is of no use."""
        self._end_ns = 0
        self._warn_s = 0.0
        """When to warn of that end, in the event loop's time."""

    def start(self) -> asyncio.Task[None]:
        """Begin to work for a client that has connected, until the task is cancelled."""
        if self._file is not None:
            self._file.is_used, self._credential.patience_s = True, PATIENCE_S
        return asyncio.create_task(self._run(), name="nokv-renewal")

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(LOOK_S)
            await self.look()
            with suppress(NokvError):
                await self._warn()

    async def look(self) -> None:
        """Go on with the token in the file, if it is a new one with the same rights."""
        if self._file is None:
            return
        try:
            secret = await asyncio.to_thread(self._file.read)
        except (ConfigError, RuntimeError) as error:  # the latter while Python shuts down
            self._problem = getattr(error, "message", "")
            return
        seen = secret, self._credential.is_refused
        if secret == self._last:
            self._problem = ""
        elif seen != self._passed:
            try:
                if not await self._take(self._file, secret):
                    self._passed = seen
            except (Forbidden, InvalidArgument) as error:
                self._passed = seen
                self._report(self._file, error.message)
            except NokvError as error:
                log.info("the token in %s could not be checked: %s", self._file.path, error)

    async def _take(self, file: TokenFile, secret: str) -> bool:
        """Change to a token. Return False if the present one is better, as long as it is valid."""
        router = self._router
        if router.caller is not None and router.format < RENEWAL_FORMAT:
            self._report(file, "this cluster is too old to renew tokens; upgrade all nodes")
            return True
        async with greeted(router, Credential(secret.encode()), ASK_S) as new:
            is_shorter = (new.token_end_ns or math.inf) < (router.token_end_ns or math.inf)
            if is_shorter and router.caller is not None and not self._credential.is_refused:
                return False
            try:
                await continue_token(new, self._first, self._last, self._rng)
            except Forbidden:
                if file.is_used:
                    raise
                self._first = secret  # nothing belongs to the former one
        self._last, self._problem = secret, ""
        file.first, file.last, router.token_end_ns = self._first, secret, new.token_end_ns
        self._credential.change(both(self._first, secret))
        log.info("going on with the new token in %s", file.path)
        return True

    def _report(self, file: TokenFile, reason: str) -> None:
        problem = f"the token in {file.path} is not used: {reason}"
        if problem != self._problem:
            log.warning("%s", problem)
        self._problem = problem

    async def _warn(self) -> None:
        """Warn once before each end. The token may have been extended meanwhile."""
        router, now_s = self._router, asyncio.get_running_loop().time()
        is_known = router.token_end_ns == self._end_ns
        if not router.token_end_ns or self._credential.is_refused:
            return
        if is_known and now_s < self._warn_s:
            return
        if is_known:
            async with greeted(router, self._credential, ASK_S) as new:
                router.token_end_ns = new.token_end_ns
        end_ns, status = router.token_end_ns, await router.any_status()
        if status is None:
            return
        left_s = max(0, end_ns - status.cluster_ns) / 1e9
        if end_ns != self._end_ns:
            self._end_ns, self._warn_s = end_ns, now_s + left_s - min(WARN_S, left_s / WARN_PARTS)
            return
        self._warn_s = math.inf
        name = router.caller.grant.name if router.caller and router.caller.grant else ""
        advice = f"extend it: nokv token extend {name} --ttl 7d"
        if self._file is not None:
            advice = f"put a new one into {self._file.path}, or {advice}"
        advice += f" ({self._problem})" if self._problem else ""
        log.warning("token %r expires in %s; %s", name, timedelta(seconds=round(left_s)), advice)
