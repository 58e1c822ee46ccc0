"""The workflows are valid, and `make dist` builds packages that work."""

from __future__ import annotations

import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

import nokv
from nokv.testing.programs import ProgramUnavailable, program

ROOT = Path(__file__).parents[2]


def need(name):
    try:
        return program(name)
    except ProgramUnavailable as error:
        pytest.skip(str(error))


def run(*command, cwd=ROOT):
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_actionlint_accepts_the_workflows():
    workflows = (ROOT / ".github" / "workflows").iterdir()
    assert (
        run(need("actionlint"), "-shellcheck", need("shellcheck"), "-pyflakes=", *workflows) == ""
    )


@pytest.mark.long
def test_the_packages_work_outside_the_checkout(tmp_path):
    helm, name = need("helm"), f"nokv-{nokv.__version__}"
    run("make", "dist", f"DIST={tmp_path}")
    with tarfile.open(tmp_path / f"{name}.tar.gz") as source:
        assert {f"{name}/{one}" for one in ("LICENSE", "Makefile")} <= set(source.getnames())

    values = "bucket.url=s3://bucket,bucket.secret=keys,monitoring.grafana=true"
    chart = tmp_path / f"{name.replace('.dev', '-dev')}.tgz"
    assert "StatefulSet" in run(helm, "template", chart, "--set", values)

    run(sys.executable, "-m", "venv", tmp_path / "venv")
    run(tmp_path / "venv/bin/pip", "install", tmp_path / f"{name}-py3-none-any.whl")
    assert nokv.__version__ in run(tmp_path / "venv/bin/nokv", "--version", cwd=tmp_path)
