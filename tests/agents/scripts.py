"""Run a script as a user who has the coding agents. Only `enter.sh` may start them."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

ENTER = Path(__file__).with_name("enter.sh")
INSTALLED = ENTER.parents[2] / ".venv/agents/.installed"

MARKS = [
    pytest.mark.agents,
    pytest.mark.skipif(not INSTALLED.exists(), reason="`make test-agents` installs the agents"),
]

BOX = "--sandbox --allow localhost:8000"


def as_user(script: str) -> list[str]:
    """Run a script in a new home, and return the lines of its output."""
    command = ["sh", ENTER, "timeout", "800", "bash", "-ec", script]
    return subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True).splitlines()
