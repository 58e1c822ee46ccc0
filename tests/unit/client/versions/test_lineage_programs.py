"""After random programs, a lineage names only commands that have put the contents there."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress

import pytest
from tests.unit.client.loopback import client

from nokv.client import AsyncClient
from nokv.client.shell.move_between_shards import move
from nokv.errors import NokvError
from nokv.types.commands import ReserveNames

STEPS = 60


async def tree(fs: AsyncClient, top: str) -> tuple[list[str], dict[str, int]]:
    """Return the directories, and the generation of each file."""
    directories, files = [top], {}
    for directory in directories:
        for name in await fs.listdir(directory):
            attr = await fs.lstat(path := f"{directory}/{name}")
            if attr.generation:
                files[path] = attr.generation
            else:
                directories.append(path)
    return directories, files


async def step(fs: AsyncClient, rng: random.Random, name: str, clones: list[tuple[str, str]]):
    """Do one random thing, which may fail."""
    directories, files = await tree(fs, "/top")
    runs, snapshots = await fs.runs.list(), await fs.snapshots.list()
    one, new = rng.choice(directories), f"{rng.choice(directories)}/{name}"
    run = rng.choice(runs) if runs else None
    match rng.randrange(13):
        case 0:
            await fs.write_bytes(rng.choice([new, *files]), name.encode())
        case 1:
            mode = rng.choice(["create", "replace", "merge"])
            path = new if mode == "create" or one == "/top" else one
            await fs.publish(path, {"f": name.encode(), "d/g": name.encode()}, mode=mode)
        case 2:
            await move(fs, rng.choice([*directories[1:], *files, "/none"]), new)
        case 3 if len(files) < 30:
            await fs.clone(one, new, keep_base=True)
            clones.append((one, new))
        case 4:
            await fs.snapshots.create(one, name)
        case 5 if snapshots:
            snapshot = rng.choice(snapshots)
            await fs.rollback(snapshot.path, snapshot.name)
        case 6 | 7:
            await fs.write_bytes(f"{(await fs.runs.start(one)).copy}/{name}", name.encode())
        case 8 if run:
            await fs.runs.accept(runs[-1].name)
        case 9 if run:
            await fs.runs.merge(run.name, theirs="*")
        case 10 if clones:
            await fs.merge(*rng.sample(rng.choice(clones), 2), theirs="*")
        case 11 if run and one != "/top":
            await move(fs, one, f"{run.copy}/{name}")
        case 12:
            await fs.mkdir(new)


async def check(seed: int) -> int:
    """Run a program, and return how many makers were named."""
    rng, clones, named = random.Random(seed), [], 0
    made: dict[int, set[int]] = {}
    """The generations that a command has added to the tree, by its record."""
    shown: dict[int, set[int]] = {}
    """Those in its directory afterwards."""
    async with client(1) as (running, fs):
        running.internal(ReserveNames())
        await fs.mkdir("/top")
        before: set[int] = set()
        for number in range(STEPS):
            with suppress(NokvError):
                await step(fs, rng, f"n{number}", clones)
            directories, files = await tree(fs, "/top")
            for directory in directories:
                for entry in (await fs.log(directory)).entries[:1]:
                    below = {g for path, g in files.items() if path.startswith(f"{directory}/")}
                    shown.setdefault(entry.id, below)
                    made.setdefault(entry.id, below - before)
            before = set(files.values())
            for path, generation in files.items() if number % 10 == 9 else ():
                found = await fs.lineage(path)
                if found.maker and found.is_certain:
                    named += 1
                    assert generation in made[found.maker.id], (seed, found)
                assert all(generation in shown[one.id] for one in found.steps), (seed, found)
    return named


@pytest.mark.more
@pytest.mark.long(keep=1)
@pytest.mark.parametrize("seed", range(10))
def test_no_wrong_maker_is_named(seed: int) -> None:
    assert asyncio.run(check(seed))
