"""Progress appears on a terminal, and leaves redirected output alone."""

from __future__ import annotations

import sys

import pytest

from nokv.cli import output
from nokv.progress import report_step


@pytest.mark.parametrize("is_terminal", [True, False])
@pytest.mark.parametrize("shown", [output.status, lambda: output.progress("work", 9)])
def test_steps_and_output_stay_apart(shown, is_terminal, capsys, monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    with shown():
        report_step("seven")
        output.line({"a": 1})
    out, err = capsys.readouterr()
    assert (out, "seven" in err) == ('{"a":1}\n', is_terminal)
