"""Checks of `nokv doctor` for `nokv run` and its sandbox."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from typing import Final

from nokv.cli import output
from nokv.cli.admin.doctor_local import Finding

TRIAL_S: Final = 30.0


def findings() -> Iterator[Finding]:
    """Try both as this user. A refusal is no warning, because most machines need neither."""
    if find_spec("uvloop") is None:  # the finding for mounts names the extra
        return
    try:
        done = subprocess.run(
            [sys.executable, "-P", "-m", "nokv_fuse.sandbox.trial"],
            input="", capture_output=True, errors="replace", timeout=TRIAL_S, check=False,
        )  # fmt: skip
    except subprocess.TimeoutExpired:
        yield Finding("warning", "nokv run", f"its trial did not end within {TRIAL_S:g} s")
        return
    results = map(json.loads, done.stdout.splitlines())
    for subject in ("nokv run", "sandbox"):
        error, hint = next(results, ("its trial has failed", ""))
        if error:
            text = ": ".join(["not possible", error, *done.stderr.splitlines()[-1:]])
            yield Finding("ok", subject, output.shown(text), hint)
            return
        yield Finding("ok", subject, "possible for this user")
