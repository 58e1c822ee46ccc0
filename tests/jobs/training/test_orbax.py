"""A job of JAX saves on one mount, and resumes on another."""

import sys
from pathlib import Path

import pytest
from tests.posix.conftest import Namespace


@pytest.mark.fuse
def test_orbax_resumes_and_keeps_three_steps(fs, nokv_cluster, tmp_path):
    job, printed = Path(__file__).with_name("orbax_job.py"), []
    for name in "first", "second":
        (tmp_path / name).mkdir()
        with Namespace(nokv_cluster.addresses, tmp_path / name) as machine:
            machine.mount()
            script = f"[ -e /mnt/ai ] || ln -s $M /mnt/ai; JAX_PLATFORMS=cpu {sys.executable} {job}"
            printed += map(int, machine.shell(script, timeout_s=180).split())
            machine.unmount()
    assert printed == [200_001, 400_004, 800_011, 1_600_026]
    assert fs.listdir("/team/run") == ["2", "3", "4"]
