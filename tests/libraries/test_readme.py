"""The wheel runs the examples of the README outside the checkout, with only their extras."""

import sys

import pytest
from tests.deploy.test_release import run
from tests.manual.transcripts import ROOT, compare, run_alone


@pytest.mark.fuse
def test_the_wheel_runs_the_examples(tmp_path):
    run("make", "dist", f"DIST={tmp_path}")
    (wheel,), python = tmp_path.glob("*.whl"), tmp_path / "venv/bin/python"
    uv = sys.executable, "-m", "uv"
    run(*uv, "venv", "--python", sys.executable, tmp_path / "venv")
    versions = [f"--constraints=requirements/{name}.lock" for name in ("dev", "libraries")]
    run(*uv, "pip", "install", "--python", python, *versions, f"{wheel}[server,torch]")
    text = (ROOT / "README.md").read_text(encoding="utf-8")
    compare(text, run_alone(text, 0, python))
