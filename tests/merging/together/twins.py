"""Two users do the same work through the SDK and through S3. Both must merge alike."""

from __future__ import annotations

from typing import NamedTuple

from hypothesis import strategies as st
from tests.merging.machine import SEEN
from tests.merging.together.doors import bucket, keys_in
from tests.merging.together.expected import assert_equal, files, put
from tests.merging.together.settings import assert_kept
from tests.merging.together.world import SCRATCH, World
from tests.merging.trees import parent

from nokv.errors import MergeConflict


class Work(NamedTuple):
    door: str
    changes: list[tuple[str, str]]
    """Verbs and keys. With `upload`, all users write the same bytes."""


KEYS = st.sampled_from(["q/a", "q/b", "q/r/a"])
VERBS = st.sampled_from(["put", "clear", "upload", "delete", "mkdir"])
DOORS = st.sampled_from(["S3", "S3", "S3", "SDK"])
WORKS = st.builds(Work, DOORS, st.lists(st.tuples(VERBS, KEYS), min_size=1, max_size=2))


async def compare(world: World, first: Work, ours: Work, theirs: Work, setting: str) -> None:
    """`first` precedes the clone. After that, the original's `q` gets a setting."""
    works = first, ours, theirs
    try:
        wanted = await _merged(world, *(one._replace(door="SDK") for one in works), setting)
    except MergeConflict:
        return
    try:
        found = await _merged(world, *works, setting)
    except MergeConflict as error:
        raise AssertionError("this work merges only through the SDK") from error
    assert_equal(found, wanted, "the merged work")
    SEEN["twins"] += 1


async def _merged(world: World, first: Work, ours: Work, theirs: Work, setting: str):
    fs, top = world.fs, f"{SCRATCH}/{next(world.numbers)}"

    async def settings():
        return await world.settings.find(put({}, top, await world.copy(top)))

    await fs.mkdir(top, 0o777)
    await _do(world, "alice", top, first, b"first")
    await fs.clone(top, f"{top}-copy", keep_base=True)
    if await fs.exists(f"{top}/q"):
        await world.settings.attach(setting, f"{top}/q")
    before = await settings()
    await _do(world, "alice", top, ours, b"ours")
    await _do(world, "bob", f"{top}-copy", theirs, b"theirs")
    await fs.merge(f"{top}-copy", top)
    assert_kept(before, await settings())
    return files(await world.copy(top))


async def _do(world: World, user: str, top: str, work: Work, own: bytes) -> None:
    fs = world.users[user]
    async with bucket(world, user, top) as s3:
        for verb, key in work.changes:
            path, data = f"{top}/{key}", own if verb == "put" else b"the same"
            if verb in ("clear", "delete"):
                for one in sorted(await keys_in(world, top)):
                    if verb == "delete" and one != path:
                        continue
                    if work.door == "S3":
                        await s3.delete(one)
                    elif not one.endswith("/"):
                        await fs.unlink(one)
            elif work.door == "S3" and verb == "mkdir":
                await s3.put(f"{parent(path)}/")
            elif work.door == "S3":
                await getattr(s3, verb)(path, data)
            else:
                for one in (f"{top}/q", parent(path)):
                    await fs.mkdir(one, 0o775, exist_ok=True)
                if verb != "mkdir":
                    await fs.write_bytes(path, data, mode=0o664)
