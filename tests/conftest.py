"""What holds for every test: declared log lines, repeatable examples, no network but loopback.

A log line of WARNING or above that the test did not declare fails it: with the marker
`@pytest.mark.allow_logs("pattern")`, or the fixture `allow_logs("pattern")`, whose patterns are
searched for in `logger name: message`. The logs of child processes are held to the same rule by
`check_log(path)`, which reads the file when the test ends.
"""

from __future__ import annotations

import argparse
import functools
import gc
import ipaddress
import json
import logging
import os
import re
import signal
import socket
import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from pathlib import Path
from typing import Any

import hypothesis
import pytest
from _pytest import runner
from hypothesis.internal.conjecture import providers
from hypothesis.internal.constants_ast import Constants
from tests.proof.deadlines import Deadlines
from tests.targets import TARGETS, Targets
from tests.times import Times

from nokv.kv.image import LmdbImageSink
from nokv.kv.lmdb_store import LmdbKV
from nokv.testing.minio import MinIO
from nokv.testing.programs import ProgramUnavailable, add_to_path
from nokv.testing.s3server import S3Server

HERE = Path(__file__).parent
DEFAULT_SEEDS = 3
"""Seeds a test with a `seed` argument tries when neither it nor the command line says."""

# The same examples in every run: a failure belongs to the change, and its blob replays it. The
# campaign draws new ones and searches longer; it prints a blob to paste into the failing test.
hypothesis.settings.register_profile(
    "ci",
    derandomize=True,
    deadline=None,
    database=None,
    print_blob=True,
    max_examples=50,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.register_profile(
    "campaign",
    derandomize=False,
    deadline=None,
    database=None,
    print_blob=True,
    max_examples=2_000,
    stateful_step_count=100,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("ci")


# --- seeds ----------------------------------------------------------------------------------------


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("nokv")
    group.addoption("--seeds", type=int, help="how many seeds each simulation tries")
    group.addoption("--first-seed", type=int, default=0, help="the first of these seeds")
    group.addoption("--target", action="append", choices=TARGETS, help="run what this target runs")
    group.addoption("--times", action="store_true", help="print the time by folder")
    group.addoption("--times-file", type=Path, help="with --times: write each test's time there")
    group.addoption("--failures-in", type=Path, help="a folder for `make proof`")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Give a test with an undeclared `seed` argument one run a seed; the test id names the seed."""
    if "seed" not in metafunc.fixturenames:
        return
    declared: set[str] = set()
    for mark in metafunc.definition.iter_markers("parametrize"):
        names = mark.args[0]
        declared.update(re.split(r"[,\s]+", names) if isinstance(names, str) else names)
    if "seed" in declared:
        return
    marker = metafunc.definition.get_closest_marker("seeds")
    count = metafunc.config.getoption("--seeds")
    more: list[int] = []
    if count is None:
        count, *more = marker.args if marker else (DEFAULT_SEEDS,)
    first = metafunc.config.getoption("--first-seed")
    metafunc.parametrize("seed", [*range(first, first + count), *more])


# --- order and workers ----------------------------------------------------------------------------


@pytest.hookimpl(tryfirst=True)  # xdist reads the marks in the same hook
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Group the tests that share fixtures, so that only one worker creates these.

    A group is a file, or all tests of a folder that use real clusters. Those take longest, so they
    begin first.
    """
    for item in items:
        if planted := item.get_closest_marker("planted"):
            layer, name = planted.args
            values = item.callspec.params if hasattr(item, "callspec") else {}
            item.user_properties.append(("bug", (layer, values.get(name, name))))
        if not _group(item):
            folder = item.path.relative_to(HERE).parts[0]
            file = f"{item.path.parent.name}.{item.path.stem.removeprefix('test_')}"
            item.add_marker(pytest.mark.xdist_group(folder if _has_cluster(item) else file))
    items.sort(key=lambda item: not _has_cluster(item))


def _group(item: pytest.Item) -> str:
    marker = item.get_closest_marker("xdist_group")
    return marker.args[0] if marker else ""


def _has_cluster(item: pytest.Item) -> bool:
    return item.get_closest_marker("cluster") is not None


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
    """Stop shared clusters at the end of their group: idle nodes use the processor too."""
    if nextitem and _has_cluster(item) and _group(item) != _group(nextitem):
        return runner.pytest_runtest_protocol(item, None)  # as if the session ended
    return None


def pytest_collection_finish() -> None:
    """Let the garbage collector skip the tests themselves, which live to the end."""
    gc.freeze()


# --- S3 servers -----------------------------------------------------------------------------------


@pytest.fixture(scope="session")
def rclone() -> None:
    """Let `nokv.testing.s3server` find rclone."""
    try:
        add_to_path("rclone")
    except ProgramUnavailable as error:
        pytest.skip(str(error))


@pytest.fixture(scope="session")
def shared_s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    """One S3 server for all tests of this process; each test uses its own bucket."""
    server = MinIO(tmp_path_factory.mktemp("minio"))
    try:
        server.start()
    except ProgramUnavailable as error:
        pytest.skip(str(error))
    yield server
    server.stop()


@pytest.fixture
def s3(shared_s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> S3Server:
    """A running S3 server, with its keys in the environment."""
    for name, value in shared_s3.environment.items():
        monkeypatch.setenv(name, value)
    return shared_s3


@pytest.fixture(params=["obstore", pytest.param("aioboto3", marks=pytest.mark.long)])
def s3_client(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Each value of NOKV_S3_CLIENT."""
    monkeypatch.setenv("NOKV_S3_CLIENT", request.param)
    return request.param


# --- LMDB -----------------------------------------------------------------------------------------


@pytest.fixture(autouse=True)
def _stores_closed() -> Iterator[None]:
    """Close the stores that a test leaves open, before another thread can collect them.

    An open store holds a robust mutex, which only its own thread can unlock. Another thread would
    unmap it while it is locked, and closing the next store here would crash the process.
    """
    opened: list[Callable[[], None]] = []
    thread = threading.current_thread()

    def recording(start: Callable[..., None], end: Callable[..., None]) -> Callable[..., None]:
        def init(store: object, path: Path) -> None:
            start(store, path)
            if threading.current_thread() is thread:
                opened.append(lambda: end(store))

        return init

    with pytest.MonkeyPatch.context() as patch:
        for kind, end in ((LmdbKV, LmdbKV.close), (LmdbImageSink, LmdbImageSink.abort)):
            patch.setattr(kind, "__init__", recording(kind.__init__, end))
        yield
    for close in opened:
        close()


# --- log lines ------------------------------------------------------------------------------------


class _Collector(logging.Handler):
    """Remembers the lines of WARNING and above since it was last emptied."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.lines: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(f"{record.levelname} {record.name}: {record.getMessage()}")

    def take(self) -> list[str]:
        lines, self.lines = self.lines, []
        return lines


_collector = _Collector()
_ALLOWED = pytest.StashKey[list[str]]()
_LOG_FILES = pytest.StashKey[list[tuple[Path, int]]]()


def _undeclared(lines: Iterable[str], allowed: Iterable[str]) -> list[str]:
    patterns = [re.compile(pattern) for pattern in allowed]
    return [line for line in lines if not any(pattern.search(line) for pattern in patterns)]


def loud_lines(text: str) -> list[str]:
    """The lines of a process's log that are of WARNING or above, and tracebacks.

    Lines of JSON are judged by their `level`; any other line by the words in it.
    """
    return [line for line in text.splitlines() if _is_loud(line)]


def _is_loud(line: str) -> bool:
    try:
        value = json.loads(line)
    except ValueError:
        value = None
    if isinstance(value, dict):
        return str(value.get("level", "")).upper() in {"WARNING", "ERROR", "CRITICAL"}
    return bool(re.search(r"\b(WARNING|ERROR|CRITICAL)\b|^Traceback ", line))


@pytest.fixture
def allow_logs(request: pytest.FixtureRequest) -> Callable[..., None]:
    """Declare log lines of WARNING and above: `allow_logs("pattern", ...)`."""

    def allow(*patterns: str) -> None:
        request.node.stash[_ALLOWED].extend(patterns)

    return allow


@pytest.fixture
def check_log(request: pytest.FixtureRequest) -> Callable[..., None]:
    """Hold the log file of a child process to the same rule: `check_log(path)`, at any time.

    `check_log(path, start)` judges what comes after so many bytes.
    """

    def check(path: Path, start: int = 0) -> None:
        request.node.stash[_LOG_FILES].append((path, start))

    return check


def pytest_runtest_setup(item: pytest.Item) -> None:
    item.stash[_ALLOWED] = [
        pattern for marker in item.iter_markers("allow_logs") for pattern in marker.args
    ]
    item.stash[_LOG_FILES] = []


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Turn a phase that passed, but logged what nobody declared, into a failure."""
    report = yield
    lines = _collector.take()
    if call.when == "teardown":
        for path, start in item.stash.get(_LOG_FILES, None) or []:
            text = path.read_bytes()[start:].decode(errors="replace") if path.exists() else ""
            lines += [f"{path.name}: {line}" for line in loud_lines(text)]
    allowed = item.stash.get(_ALLOWED, None) or []
    undeclared = report.undeclared = _undeclared(lines, allowed)
    if undeclared and report.passed:
        report.outcome = "failed"
        report.longrepr = "\n".join(["log lines that the test did not declare:", *undeclared])
    return report


# --- network --------------------------------------------------------------------------------------


class NetworkForbiddenError(AssertionError):
    """A test tried to reach an address other than loopback."""


def _is_local(address: Any) -> bool:
    if not isinstance(address, tuple):
        return True  # a Unix socket
    host = address[0]
    if host in ("localhost", ""):
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


_connect = socket.socket.connect
_connect_ex = socket.socket.connect_ex


def _guarded_connect(self: socket.socket, address: Any) -> None:
    if not _is_local(address):
        raise NetworkForbiddenError(f"tests may connect to loopback only, not to {address!r}")
    _connect(self, address)


def _guarded_connect_ex(self: socket.socket, address: Any) -> int:
    if not _is_local(address):
        raise NetworkForbiddenError(f"tests may connect to loopback only, not to {address!r}")
    return _connect_ex(self, address)


@pytest.fixture(scope="session", autouse=True)
def _no_cluster_of_the_user(tmp_path_factory: pytest.TempPathFactory) -> Generator[None]:
    """Hide the clusters that `nokv up` and the environment name, and the user's disk cache."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_DATA_HOME", str(tmp_path_factory.mktemp("data-home")))
        patch.setenv("NOKV_CACHE_DIR", "")
        for name in ("NOKV_CLUSTER", "NOKV_CACHE_SIZE", "NOKV_TOKEN", "NOKV_TOKEN_FILE"):
            patch.delenv(name, raising=False)
        yield


@pytest.fixture(autouse=True)
def _default_cache_remains_off() -> Generator[None]:
    """A campaign that a test starts in this process removes all variables of NoKV."""
    yield
    os.environ.setdefault("NOKV_CACHE_DIR", "")


@pytest.fixture(scope="session", autouse=True)
def _loopback_only() -> Generator[None]:
    patch = pytest.MonkeyPatch()
    patch.setattr(socket.socket, "connect", _guarded_connect)
    patch.setattr(socket.socket, "connect_ex", _guarded_connect_ex)
    yield
    patch.undo()


def pytest_configure(config: pytest.Config) -> None:
    gc.set_threshold(50_000, 20, 100)  # as in a node
    if config.getoption("--target"):
        config.pluginmanager.register(Targets(config.getoption("--target")))
    if config.getoption("--times"):
        config.pluginmanager.register(Times(config.getoption("--times-file")))
    if config.getoption("--failures-in"):
        config.pluginmanager.register(Deadlines(config.getoption("--failures-in")))
    # Without credentials, botocore asks the metadata service of the machine's cloud for some.
    os.environ.setdefault("AWS_EC2_METADATA_DISABLED", "true")
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        # So a shell starts what runs in the background, and the programs under test inherit it.
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        # The same under nohup. Programs do not inherit a handler.
        signal.signal(signal.SIGHUP, lambda *_: None)
    if hypothesis.settings.get_current_profile_name() == "ci":
        # It draws constants of the modules imported so far too: the tests that a worker happened
        # to run before would choose the examples.
        providers._get_local_constants = Constants
    # argparse searches the disk for translations of its texts: a quarter of a command's time here.
    argparse._ = functools.cache(argparse._)
    logging.getLogger().addHandler(_collector)


def pytest_unconfigure(config: pytest.Config) -> None:
    del config
    logging.getLogger().removeHandler(_collector)
