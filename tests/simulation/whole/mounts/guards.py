"""Checks promises inside the product, where a break rarely reaches a program.

- A read sees each entry that any node had applied when the read began.
- A client that takes a command for refused is right.
- The cluster refuses to renew only a session that has expired.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.simulation.whole.cluster import Cluster
from tests.simulation.whole.mounts.reference import Reference

from nokv.client.cluster.command_stream import Call, CommandStream
from nokv.client.cluster.session import Session
from nokv.errors import NokvError, SessionExpired
from nokv.types.commands import Command
from nokv_replication.group import Group


def guard(cluster: Cluster, reference: Reference) -> None:
    """Add the violations of this process to the findings of `reference`, from now on."""
    _guard_reads(cluster, reference)
    _guard_refusals(reference)
    _guard_renewals(reference)


def _guard_reads(cluster: Cluster, reference: Reference) -> None:
    read_index = Group.read_index

    def read_and_check(group: Group, done: Callable[[Any], None]) -> None:
        shards = (shard for (_, shard), one in cluster.parts.items() if one.group is group)
        applied, _ = reference.positions.get(next(shards, -1), (0, 0))

        def check(index: object) -> None:
            if isinstance(index, int) and group.status().applied_index < applied:
                reference.find(f"A read saw entry {index}, after entry {applied} was applied.")
            done(index)

        read_index(group, check)

    Group.read_index = read_and_check


def _guard_refusals(reference: Reference) -> None:
    failed, applied = CommandStream._failed, set[tuple[CommandStream, int]]()

    def check(stream: CommandStream, call: Call | None, seq: int) -> None:
        is_refused = call is not None and not call.unresolved
        if is_refused and (stream, seq) in applied:
            reference.find(f"Command {seq} was applied, but its client takes it for refused.")

    def on_applied(session: Session, command: Command) -> None:
        applied.add((session.stream, command.seq))
        check(session.stream, session.stream._open.get(command.seq), command.seq)

    def fail_and_check(stream: CommandStream, call: Call, error: NokvError) -> None:
        is_open = stream._open.get(call.seq) is call
        failed(stream, call, error)
        check(stream, call if is_open else None, call.seq)

    reference.on_applied, CommandStream._failed = on_applied, fail_and_check


def _guard_renewals(reference: Reference) -> None:
    renew = Session.renew

    async def renew_and_check(session: Session, timeout_s: float) -> None:
        try:
            await renew(session, timeout_s)
        except SessionExpired:
            reference.note_lost_sessions()
            known = reference.sessions[session.shard, session.id]
            if known.lost_s == known.ended_s == float("inf") and not session._closing:
                reference.find(f"The leader has refused to renew a session of {known.client}.")
            raise

    Session.renew = renew_and_check
