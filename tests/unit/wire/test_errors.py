"""Errors as data: their fields cross the wire, also to and from the released builds."""

from __future__ import annotations

import json
import os
import pickle
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.cluster.builds import KNOWN_FORMATS, unpack_released
from tests.unit.state.shard import Shard, at
from tests.unit.wire.samples import sample

from nokv.errors import AlreadyExists, NokvError, NotFound, PredicateFailed, Remedy
from nokv.server.net.rpc import error_reply
from nokv.state import machine
from nokv.state.store.records import Position
from nokv.types.commands import Absent, Atomic, Command, Exists, Mkdir
from nokv.types.formats import RELEASED_FORMATS
from nokv.types.results import ErrorFields
from nokv.types.views import SnapshotDelete
from nokv.wire.codec import decode_error, encode_command, encode_failure, failure_of, result_codec
from nokv.wire.connection import error_of
from nokv.wire.rpc import Outcome, Response, ResultsReply, StatusReply, response_codec

FORMATS = pytest.mark.parametrize("state_format", KNOWN_FORMATS)
MKDIR = Mkdir(at(), b"my d", 0o755)

DECODE = """
import json, sys
from nokv.wire import codec, rpc
error, results, status = (rpc.response_codec.decode(bytes.fromhex(x)).body for x in sys.argv[1:])
result = codec.result_codec.decode(results.outcomes[0].result)
texts = [[one.code, one.message, one.hint] for one in (error, result)]
print(json.dumps([rpc.__file__, *texts, status.not_ready]))
"""


def fields(error: NokvError) -> tuple[object, ...]:
    return type(error), error.path, error.operation, error.predicate, error.remedy


def failure(shard: Shard, command: Command) -> NokvError:
    """Apply a command, and return the error that a node would answer with."""
    state = shard.machine
    position = Position(state.applied().index + 1, 1, b"")
    [answer] = state.apply(position, shard.wall_ns, shard.cluster_ns, [encode_command(command)])
    return failure_of(result_codec.decode(state.first_answer(answer)))


@FORMATS
def test_a_command_and_its_retry_have_the_same_fields(state_format: int) -> None:
    shard = Shard(state_format=state_format)
    twice = shard.command(Atomic((MKDIR, MKDIR)))
    first = failure(shard, twice)
    assert fields(first) == (AlreadyExists, "/my d", 1, None, None)
    assert str(first).startswith(first.path)
    again = failure(shard, twice)
    assert (fields(again), str(again)) == (fields(first), str(first))

    unless = shard.command(MKDIR, predicates=(Exists(at()), Absent(at())))
    for _ in range(2):
        error = failure(shard, unless)
        assert fields(error) == (PredicateFailed, "", None, 1, None)
        assert error.message == f"predicate 1: {error.reason}"


def test_a_node_remembers_only_the_last_failures(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "FAILURES_MAX", 1)
    shard = Shard()
    old, new = (replace(shard.command(SnapshotDelete("x")), acked=0) for _ in range(2))
    remedies = [failure(shard, one).remedy for one in (old, new, new, old)]
    assert remedies == [*[Remedy.LIST_SNAPSHOTS] * 3, None]


def test_fields_cross_the_wire_and_process_pools() -> None:
    sent = NotFound("{} is gone", "/a: b", hint=Remedy.RESTORE_ELSEWHERE)
    received = error_of(error_reply(sent))
    for error in (received, pickle.loads(pickle.dumps(received)), received.reworded("other")):
        assert fields(error) == (NotFound, "/a: b", None, None, Remedy.RESTORE_ELSEWHERE)
    assert received.reworded(hint="other").remedy is None


def test_an_unknown_remedy_leaves_the_hint() -> None:
    error = decode_error(NotFound.code, "gone", "do this", ErrorFields(remedy="NEWER"))
    assert (error.remedy, error.hint) == (None, "do this")


@pytest.mark.more(keep=1)
@pytest.mark.parametrize("released", RELEASED_FORMATS)
def test_released_clients_ignore_the_fields(released: int, tmp_path: Path) -> None:
    error = NotFound("{} is gone", "/a", hint=Remedy.RESTORE_ELSEWHERE)
    alone, status = error_reply(error), sample(StatusReply)
    error.operation = 2
    bodies = alone, ResultsReply((Outcome(encode_failure(7, error)),)), status
    frames = [response_codec.encode(Response(1, body)).hex() for body in bodies]
    environ = os.environ | unpack_released(tmp_path, released)
    command = [sys.executable, "-c", DECODE, *frames]
    output = subprocess.check_output(command, env=environ, cwd=tmp_path, timeout=60)
    decoder, *decoded = json.loads(output)
    assert Path(decoder).is_relative_to(tmp_path)
    assert decoded == [  # released clients look for these very words
        [NotFound.code, "/a is gone", "say where to restore it to"],
        [NotFound.code, "operation 2: /a is gone", "say where to restore it to"],
        status.not_ready,
    ]
