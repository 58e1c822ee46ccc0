"""The examples run as they are."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from nokv.local.cluster import LocalCluster

pytestmark = pytest.mark.cluster

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("name", ["publish_checkpoint.py", "three_agents.py", "work_queue.py"])
def test_scripts(name: str, nokv_cluster: LocalCluster) -> None:
    done = subprocess.run(
        [sys.executable, "-W", "error", str(EXAMPLES / name)],
        env=os.environ | {"NOKV_CLUSTER": nokv_cluster.addresses},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout


@pytest.mark.long
def test_an_agent_runs_as_another_user_with_only_a_token(nokv_cluster: LocalCluster) -> None:
    nobody = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", sys.executable)
    if not os.geteuid() and subprocess.run([*nobody, "-c", "import nokv"], check=False).returncode:
        pytest.skip("other users cannot run the Python of these tests")
    config = nokv_cluster.folder.first_path / "node.toml"
    done = subprocess.run(
        [sys.executable, "-W", "error", str(EXAMPLES / "agent_with_token.py"), str(config)],
        env=os.environ | {"NOKV_CLUSTER": nokv_cluster.addresses},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "[auth] required" in done.stderr
    speakers = sorted(line.partition(":")[0] for line in done.stdout.splitlines())
    assert speakers == ["agent"] * 3 + ["operator"] * 2
    assert "['data', 'results']" in done.stdout


@pytest.mark.long
def test_the_fixture_works_in_somebody_elses_tests(pytester: pytest.Pytester) -> None:
    pytester.copy_example(str(EXAMPLES / "test_with_cluster.py"))
    pytester.runpytest_subprocess("-W", "error").assert_outcomes(passed=1)
