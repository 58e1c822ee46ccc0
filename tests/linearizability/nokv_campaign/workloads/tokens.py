"""Clients create access tokens, use them inside and outside their scopes, and revoke them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

from nokv.client.fs import AsyncClient
from nokv.errors import NotFound, PermissionDenied, TokenRefused
from nokv_campaign.record import Client
from nokv_campaign.workloads.workload import Step, Workload, was_read

TOP: Final = "/tokens"
WORKSPACES: Final = tuple(f"{TOP}/{name}" for name in "abc")
USER: Final = 2000
"""It owns all files, so that only the scopes keep a token away from them."""
SIZES: Final = (0, 0, 20_000)
"""The least size of a file. A large one is an object, for which the token needs a node's help."""
ROUNDS: Final = 3
DELAY_S: Final = 2.0 * 1.01
"""How long nodes may serve a revoked token, by a clock that may be one percent faster."""

OUTSIDE: Final = "outside the scopes"
REVOKED: Final = "after the revocation"
REFUSED: Final = "refused"


class Tokens(Workload):
    """A token can do nothing outside its scopes, and nothing two seconds after its revocation."""

    top = TOP

    needs_cluster = True
    needs_secret = True

    async def begin(self, client: Client) -> None:
        await client.fs.mkdir(TOP, exist_ok=True)
        for workspace in WORKSPACES:
            await client.fs.workspaces.create(workspace)
            await _write(client, client.fs, workspace, 0)
            for path in (workspace, f"{workspace}/file"):
                await client.fs.chown(path, USER, USER)
        for key in (OUTSIDE, REVOKED):
            client.note("write", REFUSED, key=key)

    async def step(self, client: Client) -> None:
        await self._use_token(client, client.rng.choice(SIZES))

    def last_steps(self, client: Client) -> list[Step]:
        return [partial(self._use_token, client, max(SIZES))]

    async def finish(self, client: Client) -> None:
        for workspace in WORKSPACES:
            await _read(client, client.fs, workspace)

    @classmethod
    def is_void(cls, history: Path) -> bool:
        return not (was_read(history, OUTSIDE) and was_read(history, REVOKED))

    async def _use_token(self, client: Client, size: int) -> None:
        name = client.new_value()
        own, readable, hidden = client.rng.sample(WORKSPACES, 3)
        forbidden = client.rng.sample(list(_forbidden(own, readable, hidden).items()), ROUNDS)
        with client.attempt(f"create, connect with or revoke the token {name}"):
            token = await client.fs.tokens.create(name, write=[own], read=[readable], user=USER)

            async def connect_again() -> None:
                async with client.connect_as(token.secret) as again:
                    await again.stat(own)

            async with client.connect_as(token.secret) as fs:
                for what, attempt in forbidden:
                    await _write(client, fs, own, size)
                    await _read(client, fs, readable)
                    await _refuse(client, OUTSIDE, what, attempt(fs))
                await client.fs.tokens.revoke(name)
                await asyncio.sleep(DELAY_S)
                # The client gives up at the first refusal, so reads and writes take turns.
                late = fs.write_bytes(f"{own}/file", b"revoked") if size else fs.listdir(own)
                await _refuse(client, REVOKED, "use its connection", late)
            await _refuse(client, REVOKED, "connect", connect_again())


def _forbidden(
    own: str, readable: str, hidden: str
) -> dict[str, Callable[[AsyncClient], Awaitable[object]]]:
    """Return what a token must not do. Readers also notice a write that got no answer."""
    return {
        "write in its read scope": lambda fs: fs.write_bytes(f"{readable}/file", b"forbidden"),
        "append in its read scope": lambda fs: fs.append(f"{readable}/file", b"forbidden"),
        "write a hidden file": lambda fs: fs.write_bytes(f"{hidden}/file", b"forbidden"),
        "read a hidden file": lambda fs: fs.read_bytes(f"{hidden}/file"),
        "list a hidden directory": lambda fs: fs.listdir(hidden),
        "copy a hidden file": lambda fs: fs.copy(f"{hidden}/file", f"{own}/copy"),
        "clone a hidden directory": lambda fs: fs.clone(hidden, f"{own}/clone"),
    }


async def _write(client: Client, fs: AsyncClient, workspace: str, size: int) -> None:
    value = client.new_value()
    work = fs.write_bytes(f"{workspace}/file", value.encode().ljust(size))
    await client.do("write", value, work, key=workspace)


async def _read(client: Client, fs: AsyncClient, workspace: str) -> None:
    work = fs.read_bytes(f"{workspace}/file")
    await client.do("read", None, work, key=workspace, shown=lambda data: data.decode().rstrip())


async def _refuse(client: Client, key: str, what: str, work: Awaitable[object]) -> None:
    """Record whether the cluster refuses something. No write explains any other answer."""

    async def attempt() -> str:
        try:
            await work
        except NotFound, PermissionDenied, TokenRefused:
            return REFUSED
        return f"a token could {what}"

    await client.do("read", None, attempt(), key=key, shown=str)
