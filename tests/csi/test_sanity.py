"""The conformance suite of Kubernetes, csi-sanity."""

from __future__ import annotations

import re
import subprocess

import pytest

from nokv.testing.programs import program

pytestmark = [pytest.mark.csi, pytest.mark.cluster, pytest.mark.fuse]


def test_csi_sanity(machine):
    command = [
        *(*machine.enter, program("csi-sanity"), "--ginkgo.no-color", "--ginkgo.v"),
        *("--csi.endpoint", machine.endpoint("node")),
        *("--csi.controllerendpoint", machine.endpoint("controller")),
        *("--csi.mountdir", "/mnt/sanity-target", "--csi.stagingdir", "/mnt/sanity-staging"),
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    print(done.stdout)  # pytest -rP shows which cases were skipped, and why
    assert done.returncode == 0, done.stderr
    assert re.search(r"SUCCESS! -- [1-9]\d* Passed", done.stdout)
    assert not machine.mounts("/mnt/sanity-staging")
