"""Clients change projects in clones of one repository, and merge the clones back.

A merge is a conditional write of its project: it must conflict if another merge has changed that
project since the clone was made, and must keep the changes of all other projects.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from nokv.client.fs import AsyncClient
from nokv.client.reads import ReadHandle
from nokv.errors import NotFound
from nokv_campaign.record import Client
from nokv_campaign.workloads.workload import Step, Workload, was_read

TOP: Final = "/merges"
REPOSITORY: Final = f"{TOP}/repository"
PROJECTS: Final = {"a": 0, "b": 0, "c": 0, "d": 20_000, "e": 20_000}
"""The least size of their files. The large ones are objects in the store."""
LOG: Final = "log"
ONCE: Final = "each merge once"
KEEP_S: Final = 5.0
"""How long a merge can be undone. Afterwards the collector deletes what it has replaced."""


class Merges(Workload):
    """Each acknowledged merge is there once and complete, and overwrites no other one."""

    top = TOP

    expected = frozenset({"MergeConflict", "PredicateFailed"})

    def __init__(self) -> None:
        self._clones: dict[str, list[str]] = {}
        """client -> the clones that it has yet to delete."""

    async def begin(self, client: Client) -> None:
        await client.fs.mkdir(client.path(TOP), exist_ok=True)
        await client.fs.workspaces.create(client.path(REPOSITORY))
        client.note("write", ONCE, key=LOG)
        for project in PROJECTS:
            value = client.new_value()
            work = _write(client.fs, client.path(REPOSITORY), project, value)
            await client.do("write", value, work, key=project)

    async def step(self, client: Client) -> None:
        project, chance = client.rng.choice(list(PROJECTS)), client.rng.random()
        if chance < 0.4:
            await self._read(client, project)
        else:
            await self._change(client, project, twice=chance < 0.6)

    def last_steps(self, client: Client) -> list[Step]:
        project = list(PROJECTS)[client.number % len(PROJECTS)]
        change = partial(self._change, client, project, twice=True)
        return [change, partial(self._read, client, project)]

    async def finish(self, client: Client) -> None:
        for project in PROJECTS:
            await self._read(client, project)

    @classmethod
    def is_void(cls, history: Path) -> bool:
        return not was_read(history, LOG)

    async def _change(self, client: Client, project: str, *, twice: bool) -> None:
        with client.attempt("prepare a merge"):
            if client.name not in self._clones:
                self._clones[client.name] = await _left_by_killed(client)
            clones = self._clones[client.name]
            while clones:
                with suppress(NotFound):
                    await client.fs.workspaces.delete(clones[-1])
                clones.pop()
            await self._merge(client, project, twice=twice)

    async def _read(self, client: Client, project: str) -> None:
        async def read() -> str:
            async with client.fs.pinned(client.path(REPOSITORY)) as view:
                return await value_of(view, client.path(REPOSITORY), project)

        await client.do("read", None, read(), key=project, shown=str)

    async def _merge(self, client: Client, project: str, *, twice: bool) -> None:
        fs, value = client.fs, client.new_value()
        repository, clone = client.path(REPOSITORY), client.path(f"{TOP}/{client.number}-{value}")
        self._clones[client.name].append(clone)

        async def make_clone() -> str:
            await fs.clone(repository, clone, keep_base=True)
            return await value_of(fs, clone, project)

        async def merge() -> int:
            return (await fs.merge(clone, repository, message=value, keep_s=KEEP_S)).id

        async def count(merged: int) -> str:
            if twice:  # The clone has nothing new.
                await merge()
            log = await fs.log(repository)
            found = [one.id for one in log.entries if one.message == value]
            is_dropped = not found and log.dropped and merged < log.entries[-1].id
            return ONCE if found == [merged] or is_dropped else f"merge {merged} as {found}"

        old = await client.do("read", None, make_clone(), key=project, shown=str)
        if old is None:
            return
        await fs.remove_tree(f"{clone}/{project}/{old}")
        await _write(fs, clone, project, value)
        merged = await client.do("cas", [old, value], merge(), key=project)
        if merged is not None:
            await client.do("read", None, count(merged), key=LOG, shown=str)


async def _left_by_killed(client: Client) -> list[str]:
    """Return the clones of a client's predecessors, which would add up to the limit of a volume."""
    top = client.path(TOP)
    names = await client.fs.listdir(top) if client.number else []
    return [f"{top}/{name}" for name in names if name.startswith(f"{client.number}-")]


def _files(project: str, value: str) -> dict[str, bytes]:
    """Return two files that each merge changes, and one in a directory that it adds."""
    names = ("head", "tail", f"{value}/new")
    return {name: f"{value} {name}".encode().ljust(PROJECTS[project]) for name in names}


async def _write(fs: AsyncClient, top: str, project: str, value: str) -> None:
    await fs.mkdir(f"{top}/{project}/{value}", parents=True)
    for name, body in _files(project, value).items():
        await fs.write_bytes(f"{top}/{project}/{name}", body)


async def value_of(fs: ReadHandle, top: str, project: str) -> str:
    """Return the merge that a project shows, or what is wrong with it."""
    path = f"{top}/{project}"
    try:
        value = (await fs.read_bytes(f"{path}/head")).partition(b" ")[0].decode(errors="replace")
        for name, body in _files(project, value).items():
            if await fs.read_bytes(f"{path}/{name}") != body:
                return f"{value} with wrong bytes in {name}"
        more = set(await fs.listdir(path)) - {"head", "tail", value}
    except NotFound as error:
        return f"incomplete: {error}"
    return f"{value} beside {sorted(more)}" if more else value
