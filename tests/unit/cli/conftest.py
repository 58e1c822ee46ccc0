"""The whole command line on a cluster inside the test's process: quick, and without real nodes."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import pytest
from tests.unit.client.loopback import served

from nokv.cli import error_output
from nokv.cli.hints import hint_of
from nokv.cli.main import main
from nokv.errors import NokvError


class Done(NamedTuple):
    """What a command ended with."""

    code: int
    out: str
    err: str

    def json(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.out.splitlines()]


@pytest.fixture(scope="module")
def loopback(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a cluster that the tests of a module share."""
    with served(tmp_path_factory.mktemp("bucket")) as address:
        yield address


@pytest.fixture
def reported(monkeypatch: pytest.MonkeyPatch) -> list[NokvError]:
    """The errors that commands have printed, so that tests can assert classes and fields."""
    errors: list[NokvError] = []
    monkeypatch.setattr(
        error_output, "hint_of", lambda error: errors.append(error) or hint_of(error)
    )
    return errors


@pytest.fixture
def nokv(
    loopback: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> Callable[..., Done]:
    """Run a command line on the shared cluster."""
    monkeypatch.setenv("NOKV_CLUSTER", loopback)

    def run(*arguments: str | os.PathLike[str]) -> Done:
        capfd.readouterr()
        code = main([os.fspath(argument) for argument in arguments])
        return Done(code, *capfd.readouterr())

    return run
