"""A directory and its clone, which tests change with a few words of a shell."""

from __future__ import annotations

import asyncio
import functools
import inspect
import posixpath
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import pytest
from tests.merging.trees import Copier, look
from tests.merging.watching import temporary_snapshots
from tests.unit.client import loopback

from nokv import Conflict, MergeResult
from nokv.client import AsyncClient
from nokv.errors import MergeConflict, NokvError
from nokv.state.check import invariants
from nokv.types.values import Caller

REPO, COPY = "/w/repo", "/w/copy"
ALICE, BOB = Caller(1000, 1000), Caller(1001, 1001)


async def do(fs: AsyncClient, top: str, script: str) -> None:
    """Run commands such as `mkdir d; put d/f text; mv d e` in a directory."""
    for line in filter(None, script.split("; ")):
        verb, name, *rest = line.split(" ", 2)
        path, word = f"{top}/{name}", "".join(rest)
        match verb:
            case "put":
                await fs.write_text(path, word)
            case "save":  # as editors do
                await fs.write_text(f"{path}.tmp", word)
                await fs.rename(f"{path}.tmp", path)
            case "append":
                await fs.append(path, word.encode())
            case "mkdir":
                await fs.mkdir(path, parents=True)
            case "workspace":
                await fs.workspaces.create(path)
            case "rm":
                await (fs.remove_tree if await fs.is_dir(path) else fs.unlink)(path)
            case "mv":
                await fs.rename(path, f"{top}/{word}")
            case "ln":
                await fs.link(path, posixpath.normpath(f"{top}/{word}"))
            case "symlink":
                await fs.symlink(word, path)
            case "chmod":
                await fs.chmod(path, int(word, 8))
            case _:
                assert verb == "xattr"
                key, value = word.split("=")
                await fs.setxattr(path, f"user.{key}", value.encode())


class Scene(NamedTuple):
    cluster: loopback.Cluster
    fs: AsyncClient

    async def begin(self, base: str, theirs: str = "", ours: str = "") -> None:
        """Fill REPO and clone it as COPY. Then change the copy and the original."""
        await self.ours(base)
        await self.fs.clone(REPO, COPY)
        await self.theirs(theirs)
        await self.ours(ours)

    async def ours(self, script: str) -> None:
        await do(self.fs, REPO, script)

    async def theirs(self, script: str) -> None:
        await do(self.fs, COPY, script)

    async def merge(self, **options: Any) -> MergeResult:
        return await self.fs.merge(COPY, REPO, **options)

    async def files(self, top: str = REPO) -> str:
        """Return a tree as text, such as `d/ d/f=text`."""
        tree = await Copier(self.fs).copy(top)
        return " ".join(
            f"{path}/" if thing.is_dir else f"{path}={thing.data.decode()}"
            for path, thing in sorted(tree.items())[1:]
        )

    async def refused(self, kind: type[NokvError], **options: Any) -> Any:
        """Return the error of a merge, which must have changed nothing."""
        before = await look(self.fs, REPO)
        with pytest.raises(kind) as caught:
            await self.merge(**options)
        assert await look(self.fs, REPO) == before
        return caught.value

    async def conflicts(self, **options: Any) -> tuple[Conflict, ...]:
        return (await self.refused(MergeConflict, **options)).conflicts

    @asynccontextmanager
    async def seen_by(self, **how: Any) -> AsyncIterator[Scene]:
        """Yield the scene with another client."""
        async with self.cluster.connect(**how) as fs:
            yield Scene(self.cluster, fs)


@asynccontextmanager
async def scene(**how: Any) -> AsyncIterator[Scene]:
    """Yield a scene with an empty REPO, which belongs to Alice."""
    async with loopback.cluster(1, **how) as running, running.connect() as fs:
        await fs.mkdir(REPO, parents=True)
        await fs.chmod("/w", 0o777)
        await fs.mkdir("/.nokv")
        await fs.chmod("/.nokv", 0o1777)
        await fs.chown(REPO, ALICE.uid, ALICE.gid)
        yield Scene(running, fs)
        invariants.check(running.machine._txn.present)


def in_scene(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run a coroutine as a test, with a new scene as its first argument."""

    @functools.wraps(test)
    def run(**arguments: Any) -> None:
        async def main() -> None:
            async with scene() as new:
                await test(new, **arguments)
                assert not await temporary_snapshots(*new)

        asyncio.run(main())

    run.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
    return run
