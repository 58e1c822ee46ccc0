"""Commands that a released build applied have the same results and leave the same records today."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.fixtures.released_commands import load, replay

from nokv.state.store.families import Family
from nokv.types.formats import RELEASED_FORMATS
from nokv.types.results import Result
from nokv.wire.codec import decode_command, result_codec
from nokv.wire.legacy_errors import error_fields

FIXTURES = Path(__file__).parents[2] / "fixtures"
PARTS = 8


def replicated(answer: bytes, state_format: int) -> object:
    """Return what replicas must agree on: after format 1, each build words its own errors."""
    result = result_codec.decode(answer)
    return (result.version, result.code) if result.code and state_format > 1 else answer


def need_same_fields(old: Result, new: Result) -> None:
    """A client finds in the answer of a released node what this build sends as fields."""
    if new.fields is not None and new.message == old.message and new.message.isascii():
        assert (old.fields or error_fields(old.message, old.hint)) == new.fields, old


@pytest.mark.more(keep=len(RELEASED_FORMATS))
@pytest.mark.long(keep=2 * len(RELEASED_FORMATS))
@pytest.mark.parametrize("part", range(PARTS))
@pytest.mark.parametrize("released", RELEASED_FORMATS)
def test_replay_has_equal_results_and_digests(released: int, part: int) -> None:
    logs = load(FIXTURES / f"commands-format-{released}.msgpack.xz")
    for number, log in list(enumerate(logs))[part::PARTS]:
        assert log.state_format == released
        answers = replay(log.entries, released)
        for entry, old, new in zip(log.entries, log.answers.results, answers.results, strict=True):
            for command, before, now in zip(entry.commands, old, new, strict=True):
                if replicated(before, released) != replicated(now, released):
                    pytest.fail(
                        f"log {number}: {decode_command(command)}\n"
                        f"released build: {result_codec.decode(before)}\n"
                        f"this build:     {result_codec.decode(now)}"
                    )
                need_same_fields(result_codec.decode(before), result_codec.decode(now))
        families = log.answers.digests.keys() | answers.digests.keys()
        differing = [
            Family(family).name
            for family in sorted(families)
            if log.answers.digests.get(family) != answers.digests.get(family)
        ]
        assert not differing, f"log {number}: records of these families differ"
        assert log.answers.fingerprint == answers.fingerprint


@pytest.mark.planted("state", "a correction reaches a released format")
def test_a_change_of_a_released_format_is_noticed(monkeypatch) -> None:
    monkeypatch.setattr("nokv.state.ops.contents.stage.SAME_DIRECTORY_FORMAT", 1)
    with pytest.raises((AssertionError, pytest.fail.Exception)):
        [test_replay_has_equal_results_and_digests(1, part) for part in range(PARTS)]
