"""Local checks of `nokv doctor`: this machine, a disk and a node's configuration."""

from __future__ import annotations

import errno
import importlib.util
import os
import resource
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from nokv._guard import install_hint
from nokv.cli import output
from nokv.errors import ConfigError, DataDirectoryError, NokvError, quoted
from nokv.settings.default_cluster import is_locked

if TYPE_CHECKING:
    from nokv.server.config import NodeConfig
    from nokv.server.datadir import NodeFile

MIB: Final = 1 << 20
FDS_MIN: Final = 4096
FREE_BYTES_MIN: Final = 2048 * MIB
SYNCS: Final = 40
SYNC_BYTES: Final = 4096
SYNC_SLOW_S: Final = 0.005
"""Slower disks delay every commit noticeably."""
SYNC_NONE_S: Final = 0.000_008
"""A faster sync cannot have reached a disk."""

RESTARTING_S: Final = 10.0
"""A node that runs so soon after a failure may be in a loop of restarts."""

SERVER_PACKAGES: Final = ("lmdb", "pysyncobj", "crc32c", "cryptography", "uvloop")
CLIENT_PACKAGES: Final = ("msgspec", "xxhash", "obstore", "botocore", "rich")


class Finding(NamedTuple):
    """The result of one check."""

    level: str
    """'ok', 'warning' or 'failure'."""
    subject: str
    text: str
    advice: str = ""
    """The remedy; may be empty."""


# ---------------------------------------------------------------- machine


def machine() -> Iterator[Finding]:
    """Check the interpreter, the packages and the limits of this machine."""
    version = ".".join(str(part) for part in sys.version_info[:3])
    yield Finding("ok", "python", f"{version}, assertions are on")
    yield _packages("client", CLIENT_PACKAGES, install_hint(), "failure")
    yield _packages(
        "server", SERVER_PACKAGES, f"only nodes need them; {install_hint('server')}", "warning"
    )
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)  # a node raises its soft limit to this
    if hard == resource.RLIM_INFINITY or hard >= FDS_MIN:
        yield Finding("ok", "open files", f"{hard} allowed")
    else:
        advice = f"a node with many clients needs more: raise the hard limit to {FDS_MIN} or more"
        yield Finding("warning", "open files", f"{hard} allowed", advice)


def mounts() -> Iterator[Finding]:
    """Check whether this user can mount the namespace, and whether updatedb reads all of it."""
    from nokv.host.mounts import FILESYSTEM, check, is_shared

    try:
        check()
        if importlib.util.find_spec("uvloop") is None:
            advice = install_hint("mount")
            yield Finding("ok", "mount", "not possible: its packages are not installed", advice)
        elif is_shared():
            yield Finding("ok", "mount", "possible for this user")
        else:
            advice = "to show its mounts to others, add user_allow_other to /etc/fuse.conf"
            yield Finding("ok", "mount", "possible for this user, who alone sees it", advice)
    except ConfigError as error:
        yield Finding("ok", "mount", f"not possible: {error.message}", error.hint)
    updatedb = Path("/etc/updatedb.conf")
    is_mounted = f" {FILESYSTEM} " in Path("/proc/self/mounts").read_text()
    if is_mounted and updatedb.exists() and FILESYSTEM not in updatedb.read_text():
        advice = f"add {FILESYSTEM} to PRUNEFS in {updatedb}"
        yield Finding("warning", "mount", "updatedb lists all files of a mount each night", advice)


def _packages(side: str, names: tuple[str, ...], advice: str, level: str) -> Finding:
    missing = [name for name in names if importlib.util.find_spec(name) is None]
    if not missing:
        return Finding("ok", f"{side} packages", "installed")
    return Finding(level, f"{side} packages", f"missing: {', '.join(missing)}", advice)


# ---------------------------------------------------------------- the node's process


def has_run(data_dir: Path) -> bool:
    """Return whether a node has ever started. Before that, it is no fault that it does not run."""
    from nokv.server.datadir import state_path

    return state_path(data_dir).exists()


def replacing(node: int) -> str:
    """Return the advice for a node that cannot return."""
    return f"replace it: run the playbook with -e nokv_replace={node}, or follow nokv member --help"


def node_process(data_dir: Path) -> Iterator[Finding]:
    """Report a node that has stopped, or that its service keeps restarting."""
    from nokv.server import last_failure
    from nokv.server.datadir import read_identity
    from nokv_replication.storage.segments import KEEP

    try:
        failure, is_running = last_failure.read(data_dir), is_locked(data_dir / "lock")
    except PermissionError:  # the check of the configuration reports it
        return
    age_s = max(0.0, time.time() - failure.time_s) if failure else 0.0
    if failure is not None and (age_s < RESTARTING_S or not is_running):
        text = f"it failed {output.duration(age_s)} ago: {output.shown(failure.text)}"
        advice = "read its log: journalctl -u nokv -e"
        if KEEP in failure.text:  # its log is damaged
            with suppress(NokvError):
                advice = replacing(read_identity(data_dir).node)
        yield Finding("failure", "this node", text, advice)
    elif not is_running and has_run(data_dir):
        yield Finding("failure", "this node", "it does not run", "start it: systemctl start nokv")


# ---------------------------------------------------------------- disk


def disk(directory: Path, *, named: bool) -> Iterator[Finding]:
    """Measure the free space and the duration of a sync in a data directory."""
    place = _existing(directory)
    free = shutil.disk_usage(place).free
    subject = f"disk of {place}" if named else f"disk of the working directory {place}"
    if free >= FREE_BYTES_MIN:
        yield Finding("ok", subject, f"{output.size(free)} free")
    else:
        advice = "free space, or move data_dir to a disk with more: a full node refuses new files"
        yield Finding("warning", subject, f"{output.size(free)} free", advice)
    try:
        median_s, worst_s = sync_cost_s(place)
    except OSError as error:
        advice = _disk_advice(error, place) if named else "choose another directory with --dir"
        yield Finding("failure" if named else "warning", subject, str(error), advice)
        return
    text = f"one fdatasync of 4 KiB: median {median_s * 1e3:.2f} ms, worst {worst_s * 1e3:.2f} ms"
    if median_s > SYNC_SLOW_S:
        yield Finding("warning", subject, text, "each commit waits for a sync: use a faster disk")
    elif median_s < SYNC_NONE_S:
        advice = "this is not a disk (tmpfs?): acknowledged changes would not survive a power cut"
        yield Finding("warning", subject, text, advice)
    else:
        yield Finding("ok", subject, text)


def _disk_advice(error: OSError, place: Path) -> str:
    if isinstance(error, PermissionError):
        return "the node needs permission to write here"
    if error.errno in {errno.ENOSPC, errno.EDQUOT}:
        return f"the disk is full: free space, or enlarge it; see: df -h {quoted(str(place))}"
    return "the disk fails, or was mounted read-only; see: journalctl -k -p warning"


def _existing(path: Path) -> Path:
    path = path.absolute()
    while not path.is_dir():
        path = path.parent
    return path


def sync_cost_s(directory: Path) -> tuple[float, float]:
    """Return the median and the longest duration of an fdatasync in an existing file.

    Raises:
        OSError: the directory is not writable.
    """
    with tempfile.NamedTemporaryFile(prefix=".nokv-doctor-", dir=directory) as file:
        fd = file.fileno()
        os.write(fd, b"\0" * SYNC_BYTES * SYNCS)
        os.fsync(fd)
        times_s, sync = [], getattr(os, "fdatasync", os.fsync)  # macOS lacks it
        for number in range(SYNCS):
            os.pwrite(fd, bytes([number + 1]) * SYNC_BYTES, number * SYNC_BYTES)
            started_s = time.perf_counter()
            sync(fd)
            times_s.append(time.perf_counter() - started_s)
    return statistics.median(times_s), max(times_s)


# ---------------------------------------------------------------- configuration


def settings(config_path: Path) -> NodeConfig | None:
    """Return a node's settings; None if they cannot be read."""
    from nokv.server.config import load

    try:
        return load(config_path)
    except ConfigError:
        return None


def configuration(config_path: Path) -> Iterator[Finding]:
    """Check a node's settings, its data directory and its ports."""
    from nokv.server.config import load, warnings
    from nokv.server.datadir import read_identity

    subject = str(config_path)
    try:
        config = load(config_path)
    except NokvError as error:
        yield Finding("failure", subject, error.message, error.hint)
        return
    yield Finding("ok", subject, "all settings are valid")
    for warning in warnings(config):
        yield Finding("warning", subject, warning)
    data_dir = Path(config.data_dir)
    running = False
    try:
        identity = read_identity(data_dir)
        text = f"node {identity.node} of cluster {identity.cluster.cluster}"
        yield Finding("ok", str(data_dir), text)
        running = is_locked(data_dir / "lock")
        if config.tls.enabled:
            yield _certificate(config, identity)
    except DataDirectoryError as error:
        yield Finding("failure", str(data_dir), error.message, error.hint)
    if running:
        yield Finding("ok", "node", "running")
        return
    for name, address in (
        ("peer.listen", config.peer.listen),
        ("rpc.listen", config.rpc.listen),
        ("http.listen", config.http.listen),
    ):
        if address:
            yield _port(name, address)


def _certificate(config: NodeConfig, identity: NodeFile) -> Finding:
    """Check a node's certificate and the permissions of its key."""
    from nokv.server.tls import load_tls

    path = config.tls.cert
    try:
        tls = load_tls(config.tls, identity.cluster.cluster, identity.node)
    except ConfigError as error:
        return Finding("failure", path, error.message, error.hint)
    assert tls is not None, "TLS is configured"
    if tls.warning():
        return Finding("warning", path, tls.warning(), "nokv certs node NUMBER")
    mode = Path(config.tls.key).stat().st_mode
    if mode & 0o077:
        text = f"other users can read it: mode {mode & 0o777:o}"
        return Finding("warning", config.tls.key, text, f"chmod 600 {config.tls.key}")
    return Finding("ok", path, f"valid for {tls.left_s / 86_400:.0f} more days")


def _port(name: str, address: str) -> Finding:
    from nokv.local.ports import is_free
    from nokv.wire.address import parse_address

    _, port = parse_address(address)
    if port == 0 or is_free(port):
        return Finding("ok", name, f"{address} is free")
    advice = f"see which program listens there: ss -ltnp 'sport = :{port}'"
    return Finding("failure", name, f"{address} is in use", advice)
