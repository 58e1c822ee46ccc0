"""Connections with tokens: admission, the replaced caller, and their end."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Coroutine

import pytest
from tests.unit.client.loopback import Cluster, cluster

from nokv.errors import TokenRefused
from nokv.types.tokens import NEVER, SECRET_PREFIX, CreateToken, hash_secret
from nokv.types.values import Scope, ScopeKind


def in_loop(test: Callable[..., Coroutine[None, None, None]]) -> Callable[..., None]:
    """Let pytest run a coroutine function."""
    return functools.wraps(test)(lambda **given: asyncio.run(test(**given)))


async def add_token(running: Cluster, name: str = "agent", ttl_ns: int = NEVER) -> str:
    """Store a token whose only scope does not exist, and return its secret."""
    secret, scopes = SECRET_PREFIX + name, (Scope(ScopeKind.READ, 999),)
    op = CreateToken(name, hash_secret(secret), 1000, 100, (7,), scopes, ttl_ns)
    async with running.operator() as fs:
        await fs.core.propose(op, (), 20.0)
    return secret


@in_loop
async def test_a_client_runs_as_its_token_until_that_is_revoked() -> None:
    async with cluster() as running, running.connect(token=await add_token(running)) as fs:
        caller = fs.core.caller
        assert (caller.uid, caller.gid, caller.groups) == (1000, 100, (7,))
        assert caller.grant is not None
        assert caller.grant.name == "agent"
        await fs.session_id()
        async with running.operator() as operator:
            await operator.tokens.revoke("agent")
        with pytest.raises(TokenRefused):  # noqa: PT012 - until the next confirmation
            while True:
                await fs.stat("/")
        with pytest.raises(TokenRefused):
            await fs.mkdir("/a")
