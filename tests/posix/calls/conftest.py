"""Runs each test of this folder in a directory of its own: on tmpfs, on ext4 and on a mount.

A test is a plain function that uses relative paths. It runs in a child process inside the mount's
namespaces, as root and as an ordinary user. If it fails locally, the test is wrong.
"""

from __future__ import annotations

import faulthandler
import os
import signal
import tempfile
import traceback
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
from tests.posix.calls.system import OTHER_GROUP, USER, call
from tests.posix.conftest import Namespace
from tests.unit.client.loopback import served

LIMIT_S: Final = 30

DIFFERENCES: Final = {
    "test_reading_marks_the_access_time": "each read would cost a commit",
}
"""Tests that fail on the mount, with the reason. docs/reference/mount.md explains them."""

LACKING: Final = {
    "test_a_default_list_is_inherited": "the kernel applies the umask",
    "test_a_file_gets_its_name_later": "pyfuse3 has no O_TMPFILE",
    "test_a_lock_remains_when_the_file_gets_its_name": "pyfuse3 has no O_TMPFILE",
    "test_a_file_without_a_name_is_locked_and_opened_again": "pyfuse3 has no O_TMPFILE",
    "test_the_flag_can_change": "only open(2) tells pyfuse3 about O_APPEND",
    "test_the_size_can_stay": "pyfuse3 has no fallocate(2)",
    "test_files_that_do_not_change": "pyfuse3 has no ioctl(2)",
    "test_only_root_may_set_these_flags": "pyfuse3 has no ioctl(2)",
    "test_a_file_that_is_open_for_appending": "libfuse does not let the kernel map it",
}
"""Further ones that fail with `--binding pyfuse3`."""


def pytest_itemcollected(item: pytest.Function) -> None:
    """Use one mount for all tests of this folder, and expect the known differences."""
    item.add_marker(pytest.mark.fuse)
    item.add_marker(pytest.mark.xdist_group("calls"))
    known = {"mount": DIFFERENCES, "pyfuse3": DIFFERENCES | LACKING}
    if reason := known.get(item.callspec.params["place"], {}).get(item.originalname):
        item.add_marker(pytest.mark.xfail(reason=reason))


@pytest.fixture(scope="session")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Namespace]:
    """The mount, and tmpfs at its parent directory."""
    with (
        served(tmp_path_factory.mktemp("bucket")) as address,
        Namespace(address, tmp_path_factory.mktemp("mount")) as namespace,
    ):
        namespace.mount()
        yield namespace
        namespace.unmount()


@pytest.fixture(scope="session")
def other(shared: Namespace) -> Iterator[str]:
    """A second mount, through pyfuse3."""
    pytest.importorskip("pyfuse3", exc_type=ImportError)
    own = "/mnt/pyfuse3"
    shared.shell(f"mkdir {own}")
    log = ("--log", f"{shared.log}.2")
    shared.nokv("mount", own, "--daemon", *log, "--binding", "pyfuse3", *shared.options)
    yield own
    shared.nokv("umount", own)


@pytest.fixture(scope="session")
def ext4(shared: Namespace, tmp_path_factory: pytest.TempPathFactory) -> str:
    """The folder for temporary files, at a place that all users can enter."""
    folder = tmp_path_factory.mktemp("ext4")
    if shared.shell(f"findmnt -no FSTYPE -T {folder}").split()[-1] != "ext4":
        pytest.skip("temporary files are not on ext4")
    shared.shell(f"chmod 755 {folder}; mkdir /mnt/ext4; mount --bind {folder} /mnt/ext4")
    return "/mnt/ext4"


SLOWER: Final = [pytest.param(name, marks=pytest.mark.mount) for name in ("ext4", "pyfuse3")]


@pytest.fixture(
    autouse=True, params=[pytest.param("tmpfs", marks=pytest.mark.more), "mount", *SLOWER]
)
def place(request: pytest.FixtureRequest, shared: Namespace, check_log: Any) -> str:
    """The directory below which the test runs."""
    if request.param == "tmpfs":
        return str(shared.directory.parent)
    if request.param == "ext4":
        return str(request.getfixturevalue("ext4"))
    found, log = str(shared.directory), shared.log
    if request.param == "pyfuse3":
        found, log = request.getfixturevalue("other"), Path(f"{log}.2")
    check_log(log, log.stat().st_size)
    return found


@pytest.fixture(autouse=True, params=[0, USER], ids=["root", "user"])
def uid(request: pytest.FixtureRequest) -> int:
    """The user that runs the test."""
    return int(request.param)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool:
    """Run a test in a child process and report its failure."""
    spaces = pyfuncitem.funcargs["shared"].spaces
    with tempfile.TemporaryFile("w+") as report:
        _enter(f"{spaces}/pid_for_children")
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            child = os.fork()  # the threads of the cluster do not matter to the child
        if not child:
            try:
                _enter(f"{spaces}/mnt")
                _run(pyfuncitem)
            except BaseException:  # noqa: BLE001 - the parent reports it
                traceback.print_exc(file=report)
                report.flush()
            finally:
                os._exit(0)
        _enter("/proc/self/ns/pid")
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        report.seek(0)
        failure = report.read() + (f"ended by signal {-code}" if code else "")
    if failure:
        pytest.fail(failure, pytrace=False)
    return True


def _enter(space: str) -> None:
    """Enter a namespace: of PIDs with new children, of mounts with this process."""
    fd = os.open(space, os.O_RDONLY)
    call("setns", fd, 0)
    os.close(fd)


def _run(item: pytest.Function) -> None:
    """Run a test as its user in a new directory, until the time limit."""
    faulthandler.disable()  # some tests provoke signals
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(LIMIT_S)
    os.umask(0o022)
    uid = item.funcargs["uid"]
    directory = f"{item.funcargs['place']}/{item.path.stem}.{item.name}"
    os.mkdir(directory)
    os.chown(directory, uid, uid)
    os.chdir(directory)
    os.setgroups([OTHER_GROUP] if uid else [])
    os.setresgid(uid, uid, uid)
    os.setresuid(uid, uid, uid)
    item.obj(**{name: item.funcargs[name] for name in item._fixtureinfo.argnames})
