"""Errors: replicas agree on the code, and under state format 1 on the text too."""

from __future__ import annotations

import pytest
from tests.unit.state.shard import Shard, at

from nokv.errors import AlreadyExists, NokvError
from nokv.state import format1_errors
from nokv.types.commands import Atomic, Mkdir
from nokv.types.results import Result
from nokv.types.views import SnapshotDelete


def run(shard: Shard, *ops: Mkdir | SnapshotDelete | Atomic) -> list[Result]:
    return shard.entry(*[shard.command(op) for op in ops])


def failing(shard: Shard) -> list[Result]:
    """Send commands of which most fail: alone, and inside an Atomic."""
    mkdir = Mkdir(at(), b"d", 0o755)
    return run(shard, mkdir, mkdir, SnapshotDelete("\U0001fae8"), Atomic((mkdir,)))


def reworded(self: NokvError, message: str = "", *values: object, hint: str = "") -> None:
    """Make an error as another build does, with another text."""
    self.template, self.values, self.own_hint = message, values, hint and "do this"
    self.message, self.hint = "in other words", self.own_hint


def test_builds_with_other_texts_agree(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second, old = Shard(), Shard(), Shard(state_format=1)
    results = failing(first)
    failing(old)
    assert first.machine.fingerprint() != old.machine.fingerprint()
    monkeypatch.setattr(NokvError, "__init__", reworded)
    others = failing(second)
    assert [one.code for one in others] == [one.code for one in results]
    assert [one.message for one in others if one.code] == ["in other words"] * 3
    assert "d: file exists" in results[1].message
    assert first.machine.fingerprint() == second.machine.fingerprint()
    assert first.kv.snapshot() == second.kv.snapshot()


def test_a_retry_gets_the_text_of_the_class() -> None:
    shard = Shard()
    run(shard, Mkdir(at(), b"d", 0o755))
    command = shard.command(Mkdir(at(), b"d", 0o755))
    [first], [again] = shard.entry(command), shard.entry(command)
    assert first.code == again.code == AlreadyExists.code
    assert first.message != again.message == AlreadyExists().message


def test_a_retry_under_format_1_gets_the_same_text() -> None:
    shard = Shard(state_format=1)
    run(shard, Mkdir(at(), b"d", 0o755))
    command = shard.command(Mkdir(at(), b"d", 0o755))
    assert shard.entry(command) == shard.entry(command)


def test_format_1_keeps_its_texts() -> None:
    missing = SnapshotDelete("x")
    old, new = Shard(state_format=1), Shard()
    [found] = run(old, missing)
    assert (found.message, found.hint) == (
        "no snapshot 'x'",
        "see what there is: nokv snapshot list",
    )
    [inner, _] = run(old, Atomic((Mkdir(at(b"no"), b"x", 0o755),) * 2), missing)
    assert inner.message == "operation 0: /no: no such file or directory"
    assert run(new, missing)[0].message != found.message


def test_a_name_that_looks_like_a_template_is_only_a_name() -> None:
    for template in format1_errors.TEXTS:
        error = AlreadyExists(template)
        assert format1_errors.restore_text(error) is error
