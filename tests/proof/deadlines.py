"""`pytest --failures-in FOLDER`: create the file `late` or `wrong` there for each failure."""

from __future__ import annotations

import subprocess
import traceback
from collections.abc import Generator
from pathlib import Path

import pytest

from nokv.errors import DeadlineExceeded


def is_missed_deadline(error: BaseException) -> bool:
    """Return whether a test gave up waiting, as opposed to hanging or seeing a wrong result."""
    earlier = error
    while earlier := earlier.__context__:  # the cleanup after a failed assertion may time out
        if isinstance(earlier, AssertionError) and not is_missed_deadline(earlier):
            return False
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_missed_deadline, error.exceptions))
    frames = traceback.extract_tb(error.__traceback__)
    if isinstance(error, AssertionError):
        return bool(frames) and frames[-1].line.startswith("assert time.monotonic() <")
    return isinstance(error, TimeoutError | subprocess.TimeoutExpired | DeadlineExceeded)


class Deadlines:
    """Writes at once, because the cleanup after a failure may hang."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        report.is_late = bool(call.excinfo) and is_missed_deadline(call.excinfo.value)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:  # The report of a crashed worker has neither attribute.
            is_late = getattr(report, "is_late", False) and not getattr(report, "undeclared", ())
            (self.folder / ("late" if is_late else "wrong")).touch()
