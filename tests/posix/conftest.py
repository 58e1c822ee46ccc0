"""A mount for tests, in namespaces of its own.

The mount and every program that uses it run in one mount and PID namespace. The kernel ends all of
them, and the mount with them, when the test process ends or closes a pipe.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, Self

import pytest
from tests.unit.client.loopback import served

from nokv.errors import ConfigError
from nokv.host import mounts

PREPARE = "mount -t tmpfs tests /mnt; mkdir /mnt/nokv; echo ready; exec cat"
"""Other users cannot enter the temporary directories of pytest."""

WITH_CACHES: Final = bool(os.environ.get("NOKV_TEST_CACHES"))
"""Whether all mounts and commands of a namespace use the disk cache and that of metadata."""

WITH_WRITE_BACK: Final = bool(os.environ.get("NOKV_TEST_WRITE_BACK"))
"""Whether the tests of WRITE_BACK_MODULES mount a workspace with write-back, and runs use it."""

WITH_READERS: Final = bool(os.environ.get("NOKV_TEST_READERS"))
"""Whether `Namespace.mount` gives each snapshot two readers."""

READ_BY_READERS: Final = {"test_a_second_pass_costs_nothing", "test_a_snapshot_that_ends"}
"""The tests that then fail unless readers have answered. They read small files from objects."""

WRITE_BACK_MODULES: Final = {
    *("calls", "test_comparing", "test_comparing_faults", "test_failures", "test_loads"),
    *("test_large_directory", "test_machines", "test_programs", "test_suite_scripts"),
    *("test_fsx", "test_pjdfstest", "test_stress_ng", "test_stress_ng_links"),
}
"""The others test options of their own, which choose what is mounted."""

ONLY_PLAIN: Final = {
    "test_synced_bytes_survive_a_killed_mount": "its cluster never ends the dead holder's session",
    "test_without_a_majority_programs_wait_and_then_fail": "mkdir(2) does not wait",
    "test_a_full_store": "close(2) does not wait, and a refused batch stops the mount",
    "test_a_mount_that_was_paused_for_longer_than_its_session": "a lost lock stops the mount",
    "test_vim_asks_before_it_overwrites_what_another_machine_has_saved": "nobody syncs",
}
"""The tests of these modules that keep the plain mount, and why."""

NOKV = (sys.executable, "-m", "nokv")

RELEASE = tuple(int(number) for number in re.findall(r"\d+", os.uname().release)[:2])
"""That of the kernel."""

SIGNALLING = """
import os, select, signal, sys
from nokv.host.mounts import pidfd_open
server, keeper = (int(os.getxattr(sys.argv[1], name)) for name in sys.argv[2:4])
number, ends = int(sys.argv[4]), [pidfd_open(server), pidfd_open(keeper)]
os.kill(server if number == signal.SIGSTOP else keeper, number)
for ended in ends if number == signal.SIGKILL else ():
    select.select([ended], [], [])
"""

QUICK: Final = {
    "test_what_is_written_is_there_after_a_remount",
    "test_contents",
}
"""What `make test` runs with pyfuse3, too. `make test-mount` runs all others."""

DIRECT_MODULES: Final = {
    "test_comparing",
    "test_comparing_faults",
    "test_fstab",
    "test_readers",
    "test_in_flight",
    "test_run_servers",
    "test_runs",
    "test_sandbox",
    "test_sessions",
    "test_successors",
    "test_unit",
    "test_users",
    "test_write_back_commands",
    "test_write_back_kills",
}
"""Modules without pyfuse3. Other programs choose the options of `nokv mount`, or the tests need
what it lacks: locks between machines, and mappings of files that are open for appending."""

ONLY_DIRECT: Final = {
    **{
        f"test_an_open_database_is_not_merged[pyfuse3-work{n}]": "it has local locks"
        for n in range(3)
    },
    "test_two_machines_count_under_locks[pyfuse3]": "its locks hold on one machine only",
    "test_a_lock_shows_the_present_file_and_path[pyfuse3]": "it has local locks",
    "test_absent_names_are_remembered[pyfuse3]": "it ignores --absent-ttl",
    "test_names_in_a_new_directory_are_absent_without_a_read[pyfuse3]": "it ignores --absent-ttl",
    "test_a_killed_program_does_not_wait_for_the_store[pyfuse3]": "it does not name the program",
    "test_a_quota[pyfuse3]": "it has no fallocate(2)",
    "test_a_mount_that_was_paused_for_longer_than_its_session[pyfuse3]": "it has local locks",
    "test_cases[pyfuse3-sqlite_wal]": "its locks hold on one machine only",
    "test_cases[pyfuse3-deleted_lock_file]": "its locks hold on one machine only",
    "test_cases[pyfuse3-quota_exceeded]": "it shows no quotas of single directories in statfs(2)",
    "test_a_notification_does_not_stop_the_mount[pyfuse3]": "the test is about device.py",
    "test_the_kernel_forgets_a_file[pyfuse3-nodes]": "the test is about device.py",
    "test_the_kernel_forgets_a_file[pyfuse3-names]": "the test is about device.py",
    "test_a_mount_that_stood_still_opens_the_present_file[pyfuse3]": "it does not know the delay",
    "test_a_mount_can_be_killed_while_a_notification_waits[pyfuse3]": "the test is about device.py",
    "test_a_directory_of_a_million_entries[pyfuse3]": "it keeps all inodes during a listing",
    "test_many_open_files[pyfuse3-100000]": "it takes too long",
    "test_wrong_directories[pyfuse3]": "nothing is mounted",
}
"""The tests that do not run with pyfuse3, and why."""


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run each test on both bindings to the kernel."""
    if "binding" not in metafunc.fixturenames:
        return
    marks = [] if metafunc.function.__name__ in QUICK else [pytest.mark.mount]
    bindings = ["direct", pytest.param("pyfuse3", marks=marks)]
    if metafunc.module.__name__.rpartition(".")[2] in DIRECT_MODULES:
        bindings.pop()
    metafunc.parametrize("binding", bindings, indirect=True, scope="module")


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip what cannot run here."""
    if item.name in ONLY_DIRECT:
        pytest.skip(f"pyfuse3: {ONLY_DIRECT[item.name]}")
    if os.geteuid():
        pytest.skip("mounting needs root")
    try:
        mounts.check()
    except ConfigError as error:
        pytest.skip(error.message)


class Namespace:
    """A mount and PID namespace, with an empty directory to mount."""

    def __init__(self, address: str, folder: Path, binding: str = "direct") -> None:
        self.directory = Path("/mnt/nokv")
        self.log = folder / "log"
        self.binding = ("--binding", binding)
        self._environment = os.environ | {"NOKV_CLUSTER": address, "M": str(self.directory)}
        command = ["unshare", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
        self._keeper = subprocess.Popen(
            [*command, "sh", "-ec", PREPARE],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self._keeper.stdout is not None
        assert self._keeper.stdout.readline() == b"ready\n"
        self.spaces = f"/proc/{self._keeper.pid}/ns"
        own = (f"--mount={self.spaces}/mnt", f"--pid={self.spaces}/pid_for_children")
        self._enter = ("nsenter", *own)
        if WITH_CACHES:
            cache = tempfile.mkdtemp(dir=folder)
            self.shell(f"mkdir /mnt/cache; mount --bind {cache} /mnt/cache; chmod 1777 /mnt/cache")
            self._environment |= {"NOKV_CACHE_DIR": "/mnt/cache", "NOKV_CACHE_SIZE": "256MiB"}
            self._environment["NOKV_CACHE_METADATA"] = "1"
        self.top = ""
        """The mounted directory, as the beginning of paths; $TOP in scripts."""
        self.options: tuple[str, ...] = ()
        """What chooses it, and how it is written; $OPTIONS in scripts."""
        test = set(re.split(r"\W+", os.environ["PYTEST_CURRENT_TEST"].partition("[")[0]))
        self._has_readers, self._needs_readers = False, bool(test & READ_BY_READERS)
        if WITH_WRITE_BACK and "test_runs" in test:
            self._environment["NOKV_WRITE_BACK"] = "1"
        elif WITH_WRITE_BACK and test & WRITE_BACK_MODULES and not test & ONLY_PLAIN.keys():
            self.top = f"/{folder.name}"
            self.options = ("--write-back", "--force", "--subdir", self.top)
            self.nokv("workspace", "create", self.top)
        self._environment |= {"TOP": self.top, "OPTIONS": " ".join(self.options)}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """End everything that runs here."""
        self._keeper.communicate()

    def set_variable(self, name: str, value: str) -> None:
        """Give all further programs an environment variable."""
        self._environment[name] = value

    def start(self, *command: str, **how: Any) -> subprocess.Popen[str]:
        """Start a program."""
        return subprocess.Popen(
            [*self._enter, *command], text=True, cwd="/", env=self._environment, **how
        )

    def run(self, *command: str, timeout_s: float = 240) -> subprocess.CompletedProcess[str]:
        """Run a program to its end."""
        with self.start(*command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            try:
                out, err = process.communicate(timeout=timeout_s)
            except subprocess.TimeoutExpired:
                self._keeper.communicate()  # a program that waits for a mount may ignore SIGKILL
                raise
        return subprocess.CompletedProcess(command, process.returncode, out, err)

    def shell(self, script: str, timeout_s: float = 240) -> str:
        """Run a script, in which $M is the mount, and return its output. It must succeed."""
        done = self.run("sh", "-ec", script, timeout_s=timeout_s)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def nokv(self, *arguments: str) -> str:
        """Run a command of nokv, which must succeed, and return its output."""
        done = self.run(*NOKV, *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def signal(self, number: int) -> None:
        """Send a signal to the whole mount. Return after SIGKILL has ended its processes."""
        arguments = (str(self.directory), mounts.PROCESS_XATTR, mounts.KEEPER_XATTR, str(number))
        assert self.run(sys.executable, "-c", SIGNALLING, *arguments).returncode == 0

    def mount(self, *options: str) -> None:
        """Mount the directory in the background."""
        arguments = (str(self.directory), "--daemon", "--log", str(self.log), *self.binding)
        self._has_readers = WITH_READERS and "--snapshot" in options and "direct" in self.binding
        self.nokv(
            "mount", *arguments, *self.options, *["--readers=2"] * self._has_readers, *options
        )
        if self._has_readers:
            self.load("ready")

    def load(self, *arguments: str) -> str:
        """Run a program of `loaders.py`, which must succeed, and return its output."""
        done = self.run(sys.executable, str(Path(__file__).with_name("loaders.py")), *arguments)
        assert done.returncode == 0, done.stderr + self.log.read_text()
        return done.stdout

    def unmount(self) -> None:
        """Unmount the directory."""
        if self._has_readers and self._needs_readers:
            assert int(self.load("answered")) > 0
        self.nokv("umount", str(self.directory))


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory, binding: str) -> Iterator[str]:
    """A cluster in this process, which the tests of a module share for each binding."""
    with served(tmp_path_factory.mktemp(f"bucket-{binding}")) as found:
        yield found


@pytest.fixture(scope="module")
def binding(request: pytest.FixtureRequest) -> str:
    """What connects the mount to the kernel."""
    if request.param == "pyfuse3":
        pytest.importorskip("pyfuse3", exc_type=ImportError)
    return str(request.param)


@pytest.fixture
def namespace(address: str, tmp_path: Path, binding: str) -> Iterator[Namespace]:
    """Namespaces in which nothing is mounted."""
    with Namespace(address, tmp_path, binding) as found:
        yield found


@pytest.fixture
def mount(namespace: Namespace, check_log: Any) -> Iterator[Namespace]:
    """A mount of the whole namespace, in which a test should use its own directory."""
    check_log(namespace.log)
    namespace.mount()
    yield namespace
    namespace.unmount()
