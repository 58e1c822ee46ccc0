"""Campaigns in real containers, as in CI, and what interrupted runs leave."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import yaml
from tests.containers.engine import Engine, engine, missing

from nokv.testing.programs import ProgramUnavailable, add_to_path
from nokv_campaign import containers, runs
from nokv_campaign.nemeses import NEMESES
from nokv_campaign.runs import Options, Outcome

ROOT = Path(__file__).parents[2]
WORKFLOW = ROOT / ".github" / "workflows" / "campaigns.yml"
SECONDS = 20
SEED = 8
"""Leaders are killed and cut off, and both faults overlap."""
USAGE = 2
"""The exit code if the machine cannot run the containers."""

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.xdist_group("containers"),
    pytest.mark.skipif(bool(missing()), reason=f"no containers here: {missing()}"),
]


@pytest.fixture(scope="module", name="docker")
def _docker() -> Iterator[Engine]:
    try:
        add_to_path("seaweedfs")  # Otherwise its image would be downloaded.
    except ProgramUnavailable as error:
        pytest.skip(str(error))
    with ExitStack() as stack:
        try:
            running = stack.enter_context(engine())
        except AssertionError as error:
            pytest.skip(f"Docker's engine does not start: {str(error)[-500:]}")
        yield running


def wait(condition: Callable[[], Any], timeout_s: float = 120.0) -> None:
    end_s = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < end_s
        time.sleep(0.05)


def campaign(docker: Engine, folder: Path, *options: str) -> subprocess.Popen[str]:
    """Start a campaign with this environment."""
    command = [sys.executable, "-m", "nokv_campaign.main", "--dir", str(folder), "run", *options]
    return subprocess.Popen(
        [*docker.enter, *command],
        env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


@pytest.mark.images
@pytest.mark.timeout(600)
def test_a_cluster_in_containers_is_harmed(docker: Engine, tmp_path: Path) -> None:
    harm = ["--workload", "publish", "--nemesis", "kill,partition"]
    with campaign(docker, tmp_path, *harm, "--time", f"{SECONDS}", "--seed", f"{SEED}") as process:
        told, _ = process.communicate()
    if process.returncode == USAGE:
        pytest.skip(f"this machine cannot run the containers: {told[-500:]}")
    assert process.returncode == 0, told
    (run,) = runs.all_runs(tmp_path)
    assert {fault.name for fault in run.faults} == {"kill", "partition"}
    assert not left(docker)


@pytest.mark.images
@pytest.mark.timeout(1800)
def test_every_nemesis_acts_in_containers(docker: Engine, tmp_path: Path) -> None:
    harm = ["--workload", "appends", "--nemesis", "all", "--time", "90", "--seed", f"{SEED}"]
    with campaign(docker, tmp_path, *harm) as process:
        told, _ = process.communicate()
    assert process.returncode == 0, told
    (run,) = runs.all_runs(tmp_path)
    assert {fault.name for fault in run.faults} == set(NEMESES)
    assert not run.cluster.exists()
    assert not left(docker)


@pytest.mark.images
@pytest.mark.timeout(900)
def test_a_lost_cluster_is_restored_from_s3(docker: Engine, tmp_path: Path) -> None:
    harm = ["--workload", "restore", "--nemesis", "kill,partition"]
    with campaign(docker, tmp_path, *harm, "--time", f"{SECONDS}", "--seed", f"{SEED}") as process:
        told, _ = process.communicate()
    assert process.returncode == 0, told
    (run,) = runs.all_runs(tmp_path)
    assert {fault.name for fault in run.faults} == {"kill", "partition", "drill", "loss"}
    assert not left(docker)


@pytest.mark.images
@pytest.mark.timeout(900)
def test_the_workflow_for_pull_requests(docker: Engine, tmp_path: Path) -> None:
    """Its commands install a fresh clone, and harm a cluster in containers."""
    job = yaml.safe_load(WORKFLOW.read_text())["jobs"]["quick"]
    clone, tools = tmp_path / "nokv", tmp_path / "venv" / "bin"
    subprocess.run(["git", "clone", "-q", ROOT, clone], check=True)
    subprocess.run([sys.executable, "-m", "venv", tools.parent], check=True)
    environ = os.environ | {name: str(value) for name, value in job["env"].items()}
    environ |= {"SECONDS_OF_FAULTS": str(SECONDS), "PATH": f"{tools}:{os.environ['PATH']}"}
    for command in [step["run"] for step in job["steps"] if "run" in step]:
        beside = docker.enter if command.startswith("nokv-campaign") else []  # pip needs a network.
        done = subprocess.run(
            [*beside, "sh", "-ec", f'cd "$0"; {command}', clone],
            env=environ,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert done.returncode == 0, f"{command}\n{done.stdout}"
    (installed,) = tools.parent.glob("lib/python*/site-packages/nokv_campaign/deploy")
    assert (installed / "compose.yaml").read_text() == (ROOT / "deploy/compose.yaml").read_text()
    (run,) = runs.all_runs(clone / "nokv-campaigns")
    assert run.options.hosts == "containers"
    assert run.verdict is not None
    assert run.verdict.outcome == Outcome.HELD
    assert {fault.name for fault in run.faults} == {"kill", "partition"}
    assert not run.cluster.exists()
    assert not left(docker)


def left(docker: Engine) -> list[Any]:
    """Everything that runs have left in the engine."""
    own = {"label": containers.LABEL}
    found = docker.client.containers.list(all=True, filters=own, ignore_removed=True)
    return [*found, *docker.client.networks.list(filters=own)]


@pytest.mark.images
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_an_interrupted_run_leaves_nothing(
    docker: Engine, tmp_path: Path, number: signal.Signals
) -> None:
    with campaign(docker, tmp_path) as process:
        wait(lambda: any(one.name.endswith("-node-3") for one in docker.client.containers.list()))
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        os.kill(int(children[0]), number)
        assert process.wait() == (-number if number == signal.SIGKILL else 130)
    wait(lambda: not left(docker))


@pytest.mark.long
def test_the_next_run_removes_what_a_dead_one_left(
    docker: Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DOCKER_HOST", docker.host)
    options = [Options("registers", (), 60.0, seed, hosts="containers") for seed in range(3)]
    dead, alive = (runs.create(tmp_path, one) for one in options[:2])
    for run in (dead, alive):
        run.cluster.mkdir()
        docker.client.networks.create(run.name, labels={containers.LABEL: run.name})
    with alive.running():
        runs.create(tmp_path, options[2])
        assert [one.name for one in left(docker)] == [alive.name]
    assert not left(docker)
