"""Runs a public test suite on a mount."""

from __future__ import annotations

from typing import Final

import pytest
from tests.posix.conftest import Namespace

COMPILES: Final = pytest.mark.timeout(900)
"""In a new checkout, the first test also compiles its program."""
STRESS_S: Final = 5
"""A stressor with long rounds stops after this time."""


def check(mount: Namespace, *command: object) -> str:
    """Run a program, which must succeed, and return its output."""
    done = mount.run("env", "NO_COLOR=1", "RUST_BACKTRACE=0", *map(str, command), timeout_s=280)
    output = done.stdout + done.stderr
    print(output)
    assert done.returncode == 0, output
    return output


def stress(mount: Namespace, name: str, rounds: str, *, workers: int) -> None:
    """Run a stressor of stress-ng. Further options may follow the number in `rounds`."""
    folder = mount.directory / f"stress-ng-{name}"
    mount.shell(f"mkdir {folder}")
    options = (f"--{name}", workers, f"--{name}-ops", *rounds.split(), "-t", STRESS_S)
    output = check(mount, "env", "-C", folder, "stress-ng", "--verify", "--metrics-brief", *options)
    assert "skipping" not in output
    assert not mount.shell(f"ls -A {folder}")
