"""Three agents change one repository side by side, each in its own copy, and all three merge.

export NOKV_CLUSTER=127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
python examples/three_agents.py

The merge by lines needs git.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import nokv
from nokv.errors import MergeConflict

REPO = "/three-agents"

STATS = """\
def mean(values):
    return sum(values) / (len(values) + 1)


def largest(values):
    return min(values)
"""

Task = Callable[[nokv.AsyncClient, str], Awaitable[None]]


async def edit(fs: nokv.AsyncClient, path: str, old: str, new: str) -> None:
    """Replace a text in a file."""
    await fs.write_text(path, (await fs.read_text(path)).replace(old, new))


async def tidy(fs: nokv.AsyncClient, copy: str) -> None:
    """Move the module into a package."""
    await fs.mkdir(f"{copy}/src")
    await fs.rename(f"{copy}/stats.py", f"{copy}/src/stats.py")


async def fix_mean(fs: nokv.AsyncClient, copy: str) -> None:
    """Edit the module at its old path."""
    await edit(fs, f"{copy}/stats.py", "(len(values) + 1)", "len(values)")


async def fix_largest(fs: nokv.AsyncClient, copy: str) -> None:
    """Edit another line of the same module."""
    await edit(fs, f"{copy}/stats.py", "min(", "max(")


async def agent(task: Task, all_started: asyncio.Barrier) -> None:
    """Do a task in a private copy, and merge the result."""
    async with nokv.connect() as fs:
        run = await fs.runs.start(REPO, command=["agent", task.__name__])
        await all_started.wait()
        await task(fs, run.copy)
        try:
            await fs.runs.merge(run.name, message=task.__name__)
        except MergeConflict as error:
            for conflict in error.conflicts:
                print(f"{task.__name__}: {conflict.path} was {conflict.kind}; merging by lines")
            await fs.runs.merge(run.name, message=task.__name__, text=True)
        await fs.runs.discard(run.name)


async def main() -> None:
    """Publish a repository, let the agents work, and show its history."""
    async with nokv.connect() as fs:
        if await fs.exists(REPO):
            await fs.remove_tree(REPO)
        await fs.publish(REPO, {"stats.py": STATS.encode()})
        tasks = tidy, fix_mean, fix_largest
        all_started = asyncio.Barrier(len(tasks))
        await asyncio.gather(*[agent(task, all_started) for task in tasks])

        assert await fs.listdir(REPO) == ["src"]
        fixed = STATS.replace("(len(values) + 1)", "len(values)").replace("min(", "max(")
        assert await fs.read_text(f"{REPO}/src/stats.py") == fixed
        for entry in (await fs.log(REPO)).entries:
            print(entry.kind, entry.id, entry.message)
        maker = (await fs.lineage(f"{REPO}/src/stats.py")).maker
        assert maker is not None
        print(f"src/stats.py was made by {maker.kind} {maker.id}: {maker.command}")


if __name__ == "__main__":
    asyncio.run(main())
