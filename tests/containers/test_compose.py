"""The published Dockerfile and compose file, without a registry.

The image is built on a bare Debian from wheels in the build context.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.containers.engine import Engine, engine, missing
from tests.hosts.software import add_python

from nokv.testing.programs import program

ROOT = Path(__file__).parents[2]
BASE = "python:3.15-slim"
STORE = "chrislusf/seaweedfs:4.18"
DEBIAN = "bookworm"
PACKAGES = "ca-certificates,wget"

pytestmark = [
    pytest.mark.images,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(bool(missing()), reason=f"no containers here: {missing()}"),
    pytest.mark.skipif(shutil.which("debootstrap") is None, reason="debootstrap is not installed"),
]


def sh(command: str, *beside: str, cwd: Path, **environ: str) -> str:
    """Run a shell command and return its output."""
    done = subprocess.run(
        [*beside, "sh", "-ec", f'cd "$0"; {command}', cwd],  # nsenter(1) changes to the root.
        env=os.environ | environ,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"{command}\n{done.stdout}"
    return done.stdout


@pytest.fixture(scope="module", name="docker")
def _docker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    """An engine with a bare Debian under the names of the images that the files use."""
    folder = tmp_path_factory.mktemp("debian")
    mirror = os.environ.get("DEBIAN_MIRROR", "http://deb.debian.org/debian")
    make = f"debootstrap --variant=minbase --include={PACKAGES} {DEBIAN} tree {mirror}"
    sh(make, "unshare", "--mount", cwd=folder)
    add_python(folder / "tree", "python-3.15")
    with engine() as running:
        sh(f"tar -C tree -c . | docker import - {BASE}", *running.enter, cwd=folder)
        shutil.copy(program("seaweedfs"), folder / "tree" / "usr" / "bin")
        sh(f"tar -C tree -c . | docker import - {STORE}", *running.enter, cwd=folder)
        yield running


@pytest.fixture(scope="module", name="folder")
def _folder(docker: Engine, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the published files, after they have built the image."""
    folder = tmp_path_factory.mktemp("published")
    shutil.copytree(ROOT / "deploy", folder / "deploy")
    pip = f"{program('python-3.15')} -m pip wheel --quiet --wheel-dir {folder / 'deploy'}"
    sh(f"{pip} '.[server,mount,campaign,console,csi]'", cwd=ROOT)
    compose(docker, folder, "build --build-arg PIP_NO_INDEX=1")
    return folder


def compose(docker: Engine, folder: Path, command: str) -> str:
    """Run docker-compose with the published file."""
    script = f"{program('docker-compose')} --file deploy/compose.yaml {command}"
    return sh(script, *docker.enter, cwd=folder)


def test_a_cluster_of_the_compose_file(docker: Engine, folder: Path) -> None:
    """It becomes healthy, keeps a file while all containers are replaced, and survives a kill."""

    def run(command: str) -> str:
        return compose(docker, folder, command)

    run("up --detach --wait")
    run("run --rm --volume $PWD/deploy:/here nokv put /here/compose.yaml /file")
    run("kill node-1")
    assert run("run --rm nokv cat /file").endswith((ROOT / "deploy/compose.yaml").read_text())
    run("down")
    run("up --detach --wait")
    assert run("run --rm nokv cat /file").endswith((ROOT / "deploy/compose.yaml").read_text())
    run("down")


@pytest.mark.usefixtures("folder")
def test_a_campaign_runs_the_image(docker: Engine, tmp_path: Path) -> None:
    nemesis = "upgrade,power,clock,mount-kill"
    run = f"--image nokv --workload locks --nemesis {nemesis} --time 30 --seed 1"
    path = os.pathsep.join(sys.path)
    sh(
        f"{sys.executable} -m nokv_campaign.main run {run}",
        *docker.enter,
        cwd=tmp_path,
        PYTHONPATH=path,
    )
