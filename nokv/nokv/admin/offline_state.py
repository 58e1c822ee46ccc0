"""Reads and changes the state of a backup, which no cluster serves."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from operator import attrgetter
from typing import cast

from msgspec.structs import replace

from nokv.admin.fsck import paths_using
from nokv.admin.missing_objects import Missing
from nokv.kv.lmdb_store import LmdbKV
from nokv.state.machine import StateMachine
from nokv.state.ops.maintenance import STEP_MAX
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.kv_interface import KV
from nokv.types.commands import (
    COMMAND_FORMAT,
    Command,
    ExpireSession,
    Op,
    OpenSession,
    Reap,
)
from nokv.types.limits import SESSION_TTL_NS_MIN
from nokv.types.results import Reaped, Result, SessionOpened
from nokv.types.shards import ListPlaced, PlacedReply
from nokv.types.sources import ListSources, Source, SourcesReply
from nokv.types.values import Caller, text_of
from nokv.wire.codec import checked, encode_command, result_codec


def sources_in(kv: KV) -> tuple[Source, ...]:
    """Return the sources of imports in a state of shard 0."""
    return cast("SourcesReply", StateMachine(kv).read(Caller(), ListSources())[1]).sources


def placed_paths(kv: KV) -> dict[int, bytes]:
    """Return the path of each placed directory in a state of shard 0."""
    found = cast("PlacedReply", StateMachine(kv).read(Caller(), ListPlaced())[1])
    return {one.number: one.path for one in found.placed}


def with_paths(kv: LmdbKV, missing: list[Missing], placed: dict[int, bytes]) -> list[Missing]:
    """Add the paths of the files that need each object, from a committed state."""

    def full(shard: int, path: bytes) -> bytes:
        _, tree, *rest = path.split(b"/")
        top = placed.get(int(tree)) if shard and tree.isdigit() else None
        return b"/".join([top, *rest]) if top else path

    with kv.open_reader() as state:
        name_of = attrgetter("session", "upload", "chunk", "block", "piece")
        found = paths_using(state, {one.object for one in missing}, name_of)
    return [
        replace(one, paths=tuple(text_of(full(one.shard, p)) for p in found.get(one.object, ())))
        for one in missing
    ]


def _run(machine: StateMachine, op: Op, session: int = 0, seq: int = 0) -> Result:
    """Apply a command to a state that no cluster has yet."""
    at, counters = machine.applied(), machine.counters
    command = Command(COMMAND_FORMAT, session, seq, 0, Caller(), op)
    (answer,) = machine.apply(
        replace(at, index=at.index + 1),
        counters.wall_ns,
        counters.cluster_ns,
        [encode_command(command)],
    )
    return checked(result_codec.decode(answer))


def reap(kv: KV) -> None:
    """Finish the removals in an image. The backup does not keep the objects of their files."""
    if next(kv.scan(Family.META, keys.JOB_PREFIX, keys.after_prefix(keys.JOB_PREFIX)), None):
        machine, more = StateMachine(kv), True
        while more:
            more = cast("Reaped", _run(machine, Reap(STEP_MAX)).value).more
            machine.commit()


@contextmanager
def in_session(machine: StateMachine) -> Iterator[Callable[[Op], Result]]:
    """Yield a function that applies a command in a session. Commit at the end."""
    opened = _run(machine, OpenSession(secrets.token_bytes(16), SESSION_TTL_NS_MIN)).value
    assert isinstance(opened, SessionOpened)
    seqs = count(1)
    yield lambda op: _run(machine, op, opened.session, next(seqs))
    _run(machine, ExpireSession(opened.session))
    machine.commit()
