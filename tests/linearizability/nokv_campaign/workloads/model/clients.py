"""Clients publish, rename, remove, snapshot, clone and roll back in one tiny tree."""

from __future__ import annotations

import asyncio
import random
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, partial
from pathlib import Path
from typing import Any, Final

from nokv import errors
from nokv.client.cluster.calls import ask
from nokv.client.cluster.command_stream import CommandStream
from nokv.client.fs import AsyncClient
from nokv.client.paths import at, components
from nokv.client.readonly import PinnedView
from nokv.client.reads import ReadHandle
from nokv.client.versions.moments import list_moments
from nokv.objects.layout import parse_name, volume_prefix
from nokv.testing.evidence import list_names
from nokv.types.limits import CHUNK_BYTES
from nokv.types.reads import BodyMap, BodyMapReply
from nokv.types.shards import shard_of
from nokv.types.values import At
from nokv_campaign.record import BROKEN, MAYBE, PROCESSES, Client
from nokv_campaign.workloads import collector
from nokv_campaign.workloads.model import calls, dying, replay
from nokv_campaign.workloads.model.calls import CHANGES, DONE, TOP, Argument, absolute, body_of
from nokv_campaign.workloads.model.oracle import listing, object_text
from nokv_campaign.workloads.workload import Finding, Step, Workload

DIRECTORIES: Final = "abc"
FILES: Final = "xyz"
KEPT: Final = "kept"
"""This directory is published once, so that its objects grow old."""
LEASES_S: Final = (2, 30)
HELD: Final = "all-held"
"""This snapshot lasts for the whole run, and has a file whose object nothing else needs."""
PAUSE_S: Final = 0.04
NODE_S: Final = 0.3
"""How long a client waits for a read from a chosen node, which may be cut off."""
FAULTS: Final = (
    errors.NoSpace,
    errors.NotLeader,
    errors.NotReady,
    errors.ObjectStoreError,
    errors.Overloaded,
    errors.SessionExpired,
)
"""A fault may cause these errors. They are no answers, and the call must have had no effect."""
CONTENDED: Final = {
    "rename": errors.PredicateFailed,  # A file kept changing on its way to another view.
    "snapshot": errors.LockHeld,  # With shards, another client claims the name.
}
"""Other clients may cause these."""
RELEASED: Final = (errors.Stale, errors.VersionNotPinned)
"""The end of a session causes these, because it releases open files and pins."""
DEATH_STEPS: Final = 150
"""Each client lets another one die once in so many steps."""
HISTORY_STEPS: Final = 10
"""It reads one time of the history once in so many."""

_on_send: Final[ContextVar[Callable[[object], None]]] = ContextVar("on_send")


class ModelWorkload(Workload):
    """Each answer is the reference model's, and the bucket has the objects that the model names."""

    top = TOP
    needs_cluster = True
    needs_log = True
    expected = frozenset(kind.__name__ for kind in CONTENDED.values())

    def __init__(self) -> None:
        self._steps = 0

    async def begin(self, client: Client) -> None:
        await client.fs.mkdir(TOP, exist_ok=True)
        attr = await client.fs.stat(TOP)
        client.note("top", (attr.view, attr.inode), key=TOP)
        for name in (*DIRECTORIES, KEPT):
            await call(client, "publish", name, client.new_value(), "create")
            await call(client, "snapshot", f"{name}-0", LEASES_S[-1])
        await call(client, "write", f"{KEPT}/held", "held", "create")
        await call(client, "snapshot", HELD, 10**7)
        await call(client, "unlink", f"{KEPT}/held")
        await call(client, "die", KEPT, 1)

    async def step(self, client: Client) -> None:
        await asyncio.sleep(client.rng.uniform(0, PAUSE_S))
        await call(client, *_choose(client.rng, client.new_value()))
        self._steps += 1
        if not self._steps % HISTORY_STEPS and isinstance(
            times := await call(client, "times"), list
        ):
            for version in client.rng.sample(times, min(1, len(times))):
                await call(client, "history", version)
        if self._steps % DEATH_STEPS == DEATH_STEPS // 5:
            await call(client, "die", client.rng.choice(DIRECTORIES), client.rng.randint(1, 2))

    def last_steps(self, client: Client) -> list[Step]:
        one = client.rng.choice(DIRECTORIES)
        return [
            lambda: call(client, "publish", one, client.new_value(), "replace"),
            lambda: call(client, "write", f"{one}/x", client.new_value(), "replace"),
            partial(call, client, "rename", f"{one}/x", f"{one}/y"),
            partial(call, client, "read", f"{one}/y", 0),
            partial(call, client, "past", HELD),
            partial(call, client, "tree"),
        ]

    async def finish(self, client: Client) -> None:
        await call(client, "tree")
        # Let the collector reach a last removed file, while snapshots and clones still exist.
        await call(client, "write", f"{KEPT}/last", "last", "create")
        last = await _objects_of(client.fs, absolute(f"{KEPT}/last"))
        await call(client, "unlink", f"{KEPT}/last")
        await _await_collection(client.fs, last)
        await call(client, "objects")
        for snapshot in await client.fs.snapshots.list(TOP):
            if not snapshot.automatic:
                await call(client, "past", snapshot.name)
                await call(client, "forget", snapshot.name)
        # A clone may retain replaced files of its origin, which the model leaves open.
        view = (await client.fs.stat(TOP)).view
        async for entry in client.fs.scandir(TOP):
            if entry.attr and entry.attr.view != view:
                await call(client, "rename", f"{entry.name}/x", f"{KEPT}/{entry.name}")
                await call(client, "remove", entry.name)
        await call(client, "collected")
        await call(client, "tree")

    @classmethod
    def check(cls, history: Path) -> list[Finding]:
        return replay.check(history)

    @classmethod
    def is_void(cls, history: Path) -> bool:
        events = calls.read_history(history).events
        has_times = any(
            one.argument == ("times",) and one.end == "ok" and one.answer for one in events
        )
        done = {
            one.argument[0]
            for one in events
            if one.process > PROCESSES and one.end == "ok" and not hasattr(errors, str(one.answer))
        }
        return not done >= {*CHANGES, "die", "read", "past", *["history"] * has_times}


def _choose(rng: random.Random, value: str) -> Argument:
    one, other = rng.sample(DIRECTORIES, 2)
    name, new_name = rng.sample(FILES, 2)
    file, snapshot = f"{one}/{name}", f"{one}-{rng.randrange(2)}"
    any_snapshot = rng.choice((snapshot, snapshot, snapshot, "all-0"))
    weights: dict[Argument, float] = {
        ("write", file, value, rng.choice(("create", "replace", "replace"))): 10,
        ("publish", one, value, rng.choice(("create", "replace"))): 8,
        ("rename", file, f"{rng.choice((one, other))}/{new_name}"): 6,
        ("rename", one, other): 4,
        ("unlink", file): 4,
        ("remove", one): 5,
        ("snapshot", any_snapshot, rng.choice(LEASES_S)): 6,
        ("forget", any_snapshot): 2,
        ("clone", one, other, rng.choice(("", snapshot))): 12,
        ("rollback", one, snapshot): 5,
        ("read", file, rng.choice((0, 0, rng.randint(1, 5)))): 20,
        ("list", rng.choice(("", one))): 5,
        ("tree",): 3,
        ("past", rng.choice((any_snapshot, any_snapshot, HELD))): 6,
        ("open", file, rng.choice((0.1, 0.3))): 2,
        ("open", file, rng.randint(1, 8)): 0.2,
        ("objects",): 0.5,
    }
    return rng.choices(list(weights), list(weights.values()))[0]


async def call(client: Client, name: str, *arguments: object) -> object:
    """Make a call, record it with its commands, and return its answer if it has one."""

    async def answer() -> object:
        session = client.fs.core.session_now
        try:
            if name not in CHANGES:
                return await _observe(client, (name, *arguments))
            await _change(client.fs, (name, *arguments))
        except errors.SnapshotGone:
            return errors.NotFound.__name__
        except errors.NokvError as error:
            is_fault = isinstance(error, (*MAYBE, *FAULTS, CONTENDED.get(name, ())))
            is_fault |= isinstance(error, RELEASED) and not (session and session.valid)
            if is_fault and not isinstance(error, BROKEN):
                raise
            return type(error).__name__
        return DONE

    _observe_commands()
    key = client.new_value()
    token = _on_send.set(partial(client.note, "sent", key=key))
    try:
        return await client.do(name, arguments, answer(), key=key, shown=lambda found: found)
    finally:
        _on_send.reset(token)


@cache
def _observe_commands() -> None:
    """Let the SDK report the number of each command before it sends the command."""
    submit = CommandStream.submit

    def note_and_submit(self: CommandStream, *arguments: Any, **named: Any) -> Any:
        if self.session and (note := _on_send.get(None)):
            note((self._router.shard, self.session, self._next_seq))
        return submit(self, *arguments, **named)

    CommandStream.submit = note_and_submit  # type: ignore[method-assign]


async def _change(fs: AsyncClient, argument: Argument) -> None:
    match argument:
        case "write", path, value, mode:
            await fs.write_bytes(absolute(path), body_of(value), if_absent=mode == "create")
        case "publish", path, value, mode:
            files = {name: body_of(one) for name, one in calls.files_of(value).items()}
            await fs.publish(absolute(path), files, mode)
        case "rename", source, target:
            await fs.rename(absolute(source), absolute(target))
        case "unlink", path:
            await fs.unlink(absolute(path))
        case "remove", path:
            await fs.remove_tree(absolute(path))
        case "snapshot", name, ttl_s:
            await fs.snapshots.create(absolute(calls.directory_of(name)), name, ttl_s=ttl_s)
        case "forget", name:
            await fs.snapshots.delete(name)
        case "clone", source, target, snapshot:
            await fs.clone(absolute(source), absolute(target), at=snapshot or None)
        case "rollback", path, snapshot:
            await fs.rollback(absolute(path), snapshot, keep_s=calls.KEEP_S)


async def _observe(client: Client, argument: Argument) -> object:
    fs = client.fs
    match argument:
        case "read", path, node:
            if node:
                with suppress(errors.InvalidArgument):  # It is no member of the file's shard.
                    there = fs.reading_from(node).within(NODE_S)
                    return calls.value_of(await there.read_bytes(absolute(path)))
            return calls.value_of(await fs.read_bytes(absolute(path)))
        case "open", path, pause_s:
            async with fs.open(absolute(path)) as file:
                await asyncio.sleep(pause_s)
                return calls.value_of(await file.read())
        case "list", path:
            return listing(await fs.read_page(absolute(path)))
        case ("tree",):
            async with fs.pinned(TOP) as pinned:
                return await _read_tree(pinned, TOP)
        case "past", snapshot:
            return await _read_tree(fs.at(snapshot), absolute(calls.directory_of(snapshot)))
        case ("times",):
            rows = (await list_moments(fs.core, fs.core.options, at(TOP))).rows
            return [one.version for one in rows if one.attr]
        case "history", version:
            top, options = await fs.stat(TOP), fs.core.options._replace(at_version=version)
            place = components(TOP), At(top.view, top.inode)
            return await _read_tree(PinnedView(fs.core, options, place), TOP)
        case "die", path, fatal:
            return await _die(client.cluster, absolute(path), fatal)
        case ("objects",):
            return await _list_objects(fs)
        case _:
            return await _await_collection(fs)


async def _read_tree(fs: ReadHandle, path: str) -> dict[str, object]:
    return {
        entry.name: await _read_tree(fs, entry.path)
        if entry.is_dir()
        else calls.value_of(await fs.read_bytes(entry.path))
        async for entry in fs.scandir(path)
    }


async def _die(cluster: str, path: str, fatal: int) -> str:
    command = [sys.executable, "-P", dying.__file__, cluster, path, str(fatal)]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, check=False)
    if done.returncode in (0, -signal.SIGKILL):  # A publish may need fewer commands.
        return DONE
    kind = getattr(errors, done.stdout.decode().strip(), errors.UploadFailed)
    raise kind(done.stderr.decode(errors="replace")[-200:])


async def _list_objects(fs: AsyncClient) -> list[str]:
    names = await list_names(await fs.core.object_store(), volume_prefix(fs.core.volume.volume))
    return sorted(object_text(*parse_name(name)[1:]) for name in names)


async def _objects_of(fs: AsyncClient, path: str) -> set[str]:
    found = await ask(fs.core, fs.core.options, BodyMap(at(path), 0, CHUNK_BYTES), BodyMapReply)
    shard = shard_of(found.attr.inode)
    return {
        object_text(shard, one.session, one.upload, one.chunk, one.block, one.piece)
        for mapped in found.chunks
        for one in mapped.chunk.objects
    }


async def _used_objects(fs: AsyncClient) -> set[str]:
    """Return the objects of live files. This only ends a wait, and the model judges the result."""
    paths = [file.path async for _, _, files in fs.walk(TOP) for file in files]
    return {one for path in paths for one in await _objects_of(fs, path)}


async def _await_collection(fs: AsyncClient, garbage: set[str] | None = None) -> list[str]:
    """Return the stored objects when this garbage, or else all, is gone or stops shrinking."""
    loop = asyncio.get_running_loop()
    fewest, end_s = sys.maxsize, 0.0
    while True:
        stored = await _list_objects(fs)
        left = set(stored) ^ await _used_objects(fs) if garbage is None else garbage & set(stored)
        if len(left) < fewest:
            fewest, end_s = len(left), loop.time() + collector.COLLECT_S
        if not left or loop.time() > end_s:
            return stored
        await asyncio.sleep(0.5)
