"""What people do with their programs: on a mount and on a local filesystem, with the same result.

Each file of `sessions` runs on both, in an empty directory. Its first line names the programs, or
the Python packages, that it needs.
"""

from __future__ import annotations

import importlib.util
import os
import shutil
import sys
from pathlib import Path
from typing import Final

import pytest
from tests.posix.conftest import Namespace

import nokv

pytestmark = [pytest.mark.fuse, pytest.mark.mount]

SESSIONS: Final = sorted((Path(__file__).parent / "sessions").iterdir())
ORDINARY: Final = {"git", "editing"}
"""Sessions of an ordinary user. The others need root, or a Python that only root may read."""
USER: Final = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
ENV: Final = ("env", "--unset=MAKELEVEL", "--unset=MAKEFLAGS")
"""Below another make, such as `make test-mount`, make would print its directory."""
BUSY: Final = ("test_utime_current", "test_utime_current_old", "*_many_open_files", "test_fd_leak")
"""Tests of Python that expect a time within 50 ms, or list thousands of directories."""
SOURCE: Final = Path(nokv.__file__).parent / "types"


def run(namespace: Namespace, directory: str, session: Path) -> str:
    """Return what a session prints in a new directory."""
    text = session.read_text()
    program = ("sh", "-ec") if session.suffix == ".sh" else (sys.executable, "-c")
    user = USER if session.stem in ORDINARY else ()
    setting = (f"--chdir={directory}", f"SOURCE={SOURCE}", f"PYTHON={sys.executable}")
    namespace.shell(f"mkdir -m 777 {directory}; chmod 777 {directory}")
    done = namespace.run(*ENV, *setting, *user, *program, text, timeout_s=280)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.timeout(600)
@pytest.mark.parametrize("session", SESSIONS, ids=lambda path: path.stem)
def test_the_result_is_that_of_a_local_filesystem(mount: Namespace, session: Path) -> None:
    find = shutil.which if session.suffix == ".sh" else importlib.util.find_spec
    needs = session.read_text().partition("\n")[0].removeprefix("# needs:").split()
    if missing := [name for name in needs if find(name) is None]:
        pytest.skip(f"not installed: {', '.join(missing)}")
    expected = run(mount, "/mnt/local", session)
    assert run(mount, f"{mount.directory}/{session.stem}", session) == expected


@pytest.mark.timeout(1300)
def test_the_tests_of_python(mount: Namespace) -> None:
    """All pass, as on a local filesystem, if the machine is not busy."""
    if not Path(os.__file__).with_name("test").joinpath("test_os.py").is_file():
        pytest.skip("not installed: the tests of Python (Debian: libpython3-testsuite)")
    ignored = [f"--ignore={name}" for name in BUSY]
    directory = f"{mount.directory}/tests"
    mount.shell(f"mkdir {directory}")
    done = mount.run(
        *("env", f"TMPDIR={directory}", sys.executable, "-m", "test", f"--tempdir={directory}"),
        *(*ignored, "test_mmap", "test_os", "test_shutil", "test_tempfile"),
        timeout_s=1200,
    )
    assert done.returncode == 0, done.stdout + done.stderr
