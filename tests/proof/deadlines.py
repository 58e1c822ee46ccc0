"""`pytest --late-file PATH`: create that file if every failure is a missed deadline."""

from __future__ import annotations

import subprocess
import traceback
from collections.abc import Generator
from pathlib import Path

import pytest

from nokv.errors import DeadlineExceeded


def is_missed_deadline(error: BaseException) -> bool:
    """Return whether a test gave up waiting, as opposed to seeing a wrong result."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_missed_deadline, error.exceptions))
    frames = traceback.extract_tb(error.__traceback__)
    if isinstance(error, pytest.fail.Exception):
        return any(Path(frame.filename).stem == "pytest_timeout" for frame in frames[-3:-1])
    if isinstance(error, AssertionError):
        return bool(frames) and frames[-1].line.startswith("assert time.monotonic() <")
    return isinstance(error, TimeoutError | subprocess.TimeoutExpired | DeadlineExceeded)


class Deadlines:
    """Judges in the process that runs a test, and writes in the one that prints."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.are_late: list[bool] = []

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        report.is_late = bool(call.excinfo) and is_missed_deadline(call.excinfo.value)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self.are_late.append(getattr(report, "is_late", False))  # not if its worker crashed

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if set(self.are_late) == {True} and not hasattr(session.config, "workerinput"):
            self.file.touch()
