"""`nokv mount` and `nokv umount`: the namespace as a filesystem of this machine."""

from __future__ import annotations

import argparse
import asyncio
import errno
import logging
import os
import re
import select
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Final

from nokv._guard import install_hint
from nokv.cli import output
from nokv.cli.arguments import (
    SnapshotName,
    add_cache_options,
    add_flag,
    count,
    filled,
    seconds,
    set_examples,
    size_bytes,
)
from nokv.cli.connection import connect_to, default_cache_of, find_cluster, show_waiting
from nokv.cli.error_output import complain
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.cli.paths import new_path
from nokv.errors import ConfigError, NotFound, Stale, Unavailable, UsageError, quoted
from nokv.settings.user_folders import home
from nokv.settings.variables import AZURE_VARIABLES, KEY_VARIABLES, KEYS_ENV, read_variables
from nokv.types.values import At, Caller

if TYPE_CHECKING:
    from nokv.host.mounts import Mounted
    from nokv.wire.secret import TokenFile

HELD_S: Final = 2.0
"""After this time, `nokv umount` says why a mount does not end."""

WAIT_S: Final = 300.0
MEMORY_BYTES: Final = 256 << 20
CACHE_METADATA_ENV: Final = "NOKV_CACHE_METADATA"
CACHE_LOCKS_ENV: Final = "NOKV_CACHE_LOCKS"

MEMORY_BYTES_MIN: Final = 16 << 20
FOREVER_S: Final = 999_999.0
"""The longest deadline of a client."""
LOG: Final = "/var/log/nokv-mount.log"
LOG_OF_USERS: Final = ".local/state/nokv-mount.log"
"""In the home directory."""


def add_mount(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv mount`."""
    set_examples(
        parser,
        "[OPTIONS] [CLUSTER] DIR",
        ("--daemon ~/nokv", "everything, until nokv umount"),
        ("--daemon --subdir /project ~/project", "one directory"),
        ("--daemon --snapshot v1 ~/data", "a snapshot, read-only"),
    )
    parser.add_argument(
        "addresses",
        nargs="?",
        default="",
        metavar="CLUSTER",
        help="addresses of nodes, as host:port,host:port (default: as for every command)",
    )
    parser.add_argument(
        "directory", type=filled, metavar="DIR", help="an existing directory of this machine"
    )
    add_flag(parser, "--daemon", "return when the mount is ready, and continue in the background")
    parser.add_argument(
        "--subdir",
        type=new_path,
        default="/",
        metavar="PATH",
        help="the directory of the namespace to show (default: / or that of the snapshot)",
    )
    parser.add_argument(
        "--snapshot",
        action=SnapshotName,
        default="",
        metavar="NAME",
        help="show the state in this snapshot, read-only, and keep the snapshot meanwhile",
    )
    add_flag(parser, "--read-only", "refuse all changes")
    parser.add_argument("--source", default="", help=argparse.SUPPRESS)
    speed = parser.add_argument_group("speed and caches")
    add_flag(
        speed, "--write-back",
        "answer changes from memory and commit them in batches; as on a local disk, only what was"
        " synced survives a crash; --subdir must be a workspace",
    )  # fmt: skip
    add_flag(speed, "--force", "with --write-back: clear the mark of an incomplete workspace")
    add_cache_options(speed)
    add_cache_switches(speed)
    add_flag(
        speed, "--uncached",
        "ask the cluster for all names, attributes and locks each time; slower, but directories"
        " and open files then show their new attributes at once",
    )  # fmt: skip
    speed.add_argument(
        "--absent-ttl",
        type=seconds,
        default=0.0,
        metavar="SECONDS",
        help="how long programs may not see a name that another machine creates, if they looked for"
        " it before or made its directory; speeds up imports of Python, tar and git (default: 0)",
    )
    speed.add_argument(
        "--memory",
        type=size_bytes,
        default=MEMORY_BYTES,
        metavar="SIZE",
        help="limit for what was read ahead, and written and not stored yet; writes then wait"
        " (default: 256MiB)",
    )
    speed.add_argument(
        "--readers",
        type=count,
        metavar="N",
        help="with --snapshot: answer reads in N more processes, at most one for each 64MiB of"
        " --memory (default: up to 8 under load, if processors and memory leave room)",
    )
    operation = parser.add_argument_group("access and operation")
    _add_environment(operation, "AWS_ACCESS_KEY_ID")
    operation.add_argument(
        "--squash",
        choices=("root", "all"),
        default="",
        metavar="root|all",
        help="treat root, or all users, as nobody (uid and gid 65534; default: neither)",
    )
    add_flag(operation, "--noexec", "refuse to run programs that are in the mount")
    operation.add_argument(
        "--wait",
        type=seconds,
        default=WAIT_S,
        metavar="SECONDS",
        help="how long programs wait for a cluster or store that does not answer, before they get"
        f" an error; 0: for ever (default: {WAIT_S:g})",
    )
    operation.add_argument(
        "--log",
        default="",
        metavar="FILE",
        help=f"messages of --daemon (default: {LOG}, or ~/{LOG_OF_USERS} if you are not root)",
    )
    operation.add_argument(
        "--metrics",
        default="",
        metavar="ADDRESS",
        help="serve /metrics for Prometheus at this address: 127.0.0.1:9567 for this machine, or"
        " 0.0.0.0:9567 for all who can reach it",
    )
    add_flag(
        operation, "--reload",
        "let the installed program take over the mount at DIR, with its open files and options",
    )  # fmt: skip
    operation.add_argument(
        "--binding",
        choices=("direct", "pyfuse3"),
        default="direct",
        help="connect to the kernel directly (default), or through pyfuse3 and libfuse, to find out"
        " which part has a fault",
    )
    parser.set_defaults(run=lambda given: _reload(parser, given) if given.reload else _mount(given))
    parser.set_defaults(is_service=True)


def _add_environment(parser: argparse._ActionsContainer, example: str) -> None:
    parser.add_argument(
        "--environment",
        type=Path,
        metavar="FILE",
        help=f"a file with variables such as {example}, one NAME=VALUE per line; those that are set"
        " already have priority",
    )


def add_cache_switches(parser: argparse._ActionsContainer) -> None:
    """Add the options that outrank the volume's setting for metadata and locks."""
    parser.add_argument(
        "--cache-metadata",
        action=argparse.BooleanOptionalAction,
        help="keep names, attributes and maps of files in memory until another machine changes"
        f" them; needs clocks that run at the same speed (default: {CACHE_METADATA_ENV}, or else"
        " the volume's setting)",
    )
    parser.add_argument(
        "--cache-locks",
        action=argparse.BooleanOptionalAction,
        help="keep a file locked between transactions until another machine asks for it"
        f" (default: {CACHE_LOCKS_ENV}, or else the volume's setting)",
    )


def read_cache_switches(options: argparse.Namespace) -> None:
    """Let the variables decide what these options leave open."""
    if options.cache_metadata is None:
        options.cache_metadata = is_on(CACHE_METADATA_ENV)
    if options.cache_locks is None:
        options.cache_locks = is_on(CACHE_LOCKS_ENV)


def is_on(variable: str) -> bool | None:
    """Return whether an environment variable is on; None if it is empty. May raise ConfigError."""
    value = os.environ.get(variable, "").strip().lower()
    if value in {"1", "true", "yes", "on"}:
        return True
    if value not in {"", "0", "false", "no", "off"}:
        message = f"{variable}={value} is neither on nor off"
        raise ConfigError(message, hint="write 1 or 0")
    return False if value else None


def check_memory(n_bytes: int) -> None:
    """Raise UsageError if this `--memory` is too small for a mount."""
    if n_bytes < MEMORY_BYTES_MIN:
        message = f"--memory {n_bytes} is less than 16MiB"
        raise UsageError(message, hint="write a size with its unit, such as 512MiB")


def _check_write_back(options: argparse.Namespace) -> None:
    if options.force and not options.write_back:
        raise UsageError("--force needs --write-back", hint="other mounts ignore the mark")
    if options.write_back and (options.snapshot or options.read_only):
        other = "--snapshot" if options.snapshot else "--read-only"
        message = f"a mount with {other} has no changes to write back"
        raise UsageError(message, hint="leave out --write-back")


def _check_readers(options: argparse.Namespace) -> None:
    from nokv_fuse.readers.limits import check_count

    if options.readers:
        if not options.snapshot or options.binding != "direct":
            needed = "--binding direct" if options.snapshot else "--snapshot"
            raise UsageError(f"--readers needs {needed}", hint="other mounts use one process")
        check_count(options.readers, options.memory)


def _check_packages(extra: str) -> None:
    try:
        import_module("uvloop")
        if extra == "fuse":
            import_module("pyfuse3")
    except ImportError as error:
        message = f"the packages of the mount are not installed: {error}"
        raise ConfigError(message, hint=install_hint(extra)) from None


def _set_up_logs() -> None:
    from nokv.host.log_lines import line_handler

    show_waiting()
    logging.basicConfig(handlers=[line_handler()])


def _mount(options: argparse.Namespace) -> int:
    _check_write_back(options)
    _check_readers(options)
    _check_packages("mount" if options.binding == "direct" else "fuse")
    from nokv.host.mounts import check, check_absent_names
    from nokv.wire.address import parse_address
    from nokv_fuse.live.context import VALID_S
    from nokv_fuse.process import event_loop
    from nokv_fuse.process.keeper_channel import split
    from nokv_fuse.process.serve import run
    from nokv_fuse.process.startup_checks import avoid
    from nokv_fuse.settings import Settings, agent_of, limits_of, raise_file_limit

    check_memory(options.memory)
    if options.metrics:
        parse_address(options.metrics)
    if options.absent_ttl:
        check_absent_names(os.uname().release)
    if options.environment is not None:
        _read_environment(options.environment)
    read_cache_switches(options)
    check()
    directory = _free(options.directory)
    options.own_token = _keep_token(directory)
    if options.addresses.startswith("/"):
        hint = f"to mount a part of the namespace: --subdir {quoted(options.addresses)}"
        raise UsageError(f"{options.addresses} is not the address of a node", hint=hint)
    with suppress(OSError):
        if any(Path(directory).iterdir()):
            output.note(f"the mount hides the local files in {directory} until it ends")
    options.cluster = options.addresses or options.cluster
    # Each request names its own caller. This one publishes what programs have written.
    wait_s = options.wait or FOREVER_S
    raise_file_limit()
    limits = limits_of(wait_s, write_back=options.write_back) | {"agent": agent_of(directory)}
    cache = default_cache_of(options, directory)
    connecting = connect_to(options, options.timeout, caller=Caller(), limits=limits)
    cluster = find_cluster(options)[0]
    source = f"nokv:{cluster}{options.subdir.rstrip('/')}"
    started = _start_daemon(options.log, directory) if options.daemon else _in_foreground
    if started is None:
        return 0

    def ready(consequences: list[str]) -> None:
        for text in consequences:
            output.warn(output.shown(text))
        print(f"{output.shown(directory)} is ready; unmount it with nokv umount", flush=True)
        started()

    _set_up_logs()
    how = Settings(
        wait_s=wait_s,
        subdir=options.subdir,
        snapshot=options.snapshot,
        squash=options.squash,
        valid_s=0.0 if options.uncached else VALID_S,
        absent_s=options.absent_ttl,
        memory_bytes=options.memory,
        read_only=options.read_only,
        noexec=options.noexec,
        metrics=options.metrics,
        binding=options.binding,
        cache_metadata=not options.uncached and options.cache_metadata,
        cache_locks=not options.uncached and options.cache_locks,
        write_back=options.write_back,
        force=options.force,
        cluster=cluster,
        cache_size=options.cache_size,
        readers=options.readers,
    )
    _keep_keys(directory)
    avoid(directory)  # for the keeper and its successors too
    channel = split(directory, started) if options.binding == "direct" else None
    if event_loop.run(
        run(connecting, source, directory, ready, how, channel, options.source, cache)
    ):
        sys.stderr.write(f"nokv: some changes of {output.shown(options.subdir)} were lost\n")
        return EXIT_FAILED
    return 0


def _reload(parser: argparse.ArgumentParser, options: argparse.Namespace) -> int:
    from nokv.host.mounts import process_of, real_path, reload

    defaults = vars(parser.parse_args(["--reload", "DIR"])) | {"directory": options.directory}
    if any(value != getattr(options, name) for name, value in defaults.items()):
        hint = "to change options, unmount it, and mount it again"
        raise UsageError("--reload takes only the directory", hint=hint)
    path = real_path(options.directory)
    process = process_of(path)
    if process is None:
        raise _no_mount(path)
    if not process:
        message = f"the process of the mount at {path} has died"
        raise Unavailable(message, hint="run nokv mount again at the same place")
    if reason := reload(path):
        hint = f"the mount goes on; see nokv stats {quoted(path)}"
        raise Unavailable(f"{path} was not reloaded: {reason}", hint=hint)
    _check_version(path)
    print(f"{output.shown(path)} is reloaded")
    return 0


def _check_version(path: str) -> None:
    """Raise Unavailable if a reloaded mount does not run the version of this program."""
    from nokv.cli.mount.stats import read
    from nokv.wire.clients import VERSION

    if (version := read(path).version or "0.4.0 or older") != VERSION:
        message = f"{path} still runs version {version}, not {VERSION}"
        hint = "a reload uses the installation that made the mount: upgrade that, or mount again"
        raise Unavailable(message, hint=hint)


def _no_mount(path: str) -> UsageError:
    return UsageError(f"{path} is not a mount of nokv", hint="list them: mount -t fuse.nokv")


def _keep_token(directory: str) -> str | TokenFile:
    """Return the token, and move that of a file into the environment.

    A successor must act as the same token, whatever the file has by then.
    """
    from nokv.wire.secret import TOKEN_ENV, TOKEN_FILE_ENV, TokenFile, find_token

    token = find_token()
    if first := token if isinstance(token, str) else token.first:
        os.environ[TOKEN_ENV] = first
        os.environ.pop(TOKEN_FILE_ENV, None)
    if isinstance(token, TokenFile) and Path(token.path).resolve().is_relative_to(directory):
        output.note(f"the mount hides {output.shown(token.path)}, so its token cannot be renewed")
        return first
    return token


def _read_environment(path: Path) -> None:
    """Set the variables of a file, except those that are set. The bucket's keys are read again."""

    def warn(number: int) -> None:  # without the line, which may contain a secret
        where = output.shown(f"{path}, line {number}")
        output.warn(f"{where} is ignored: write NAME=VALUE in UTF-8")

    found = read_variables(path, warn)
    for key, value in found.items():
        os.environ.setdefault(key, value)
    names = *KEY_VARIABLES, *(found.keys() & AZURE_VARIABLES)
    has_keys = all(found.get(name) == os.environ.get(name) for name in names)
    if has_keys and found.keys() & {KEY_VARIABLES[0], *AZURE_VARIABLES}:
        os.environ.setdefault(KEYS_ENV, str(path))


def _keep_keys(directory: str) -> None:
    """Let the mount find the bucket's keys again, unless they are in a pipe or below the mount."""
    if text := os.environ.pop(KEYS_ENV, "").strip():
        path = Path(text).expanduser().absolute()
        if (path.is_file() or path.is_dir()) and not path.resolve().is_relative_to(directory):
            os.environ[KEYS_ENV] = str(path)


def _free(directory: str) -> str:
    """Return the real path of a directory that can be mounted.

    Remove the mount of a process that has ended, because nothing else can be reached there.

    Raises:
        UsageError: it is no directory, or nokv is already mounted there.
    """
    from nokv.host.mounts import is_service, process_of, real_path, unmount

    path = real_path(directory)
    while (found := process_of(path)) is not None:
        if found:
            message = f"{path} is already mounted, by process {found}"
            raise UsageError(message, hint=f"unmount it first: nokv umount {quoted(path)}")
        unmount(path, force=True)
    if not Path(path).exists():
        is_cluster = re.fullmatch(r"[^/]+:\d+", directory)
        hint = "name a directory, too" if is_cluster else f"create it: mkdir -p {quoted(path)}"
        raise UsageError(f"{path} does not exist", hint=hint).passing(when=is_service())
    if not Path(path).is_dir():
        raise UsageError(f"{path} is not a directory", hint="write nokv mount [CLUSTER] DIR")
    return path


def _in_foreground() -> None:
    """Notify systemd, if it has started this process, as sd_notify(3) does."""
    address = os.environ.pop("NOTIFY_SOCKET", "")
    if address:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.sendto(b"READY=1", re.sub("^@", "\0", address))


def _start_daemon(log: str, directory: str) -> Callable[[], None] | None:
    """Continue in a process of its own.

    Return None in the present process, after the other one is ready. In the other one, return the
    function that reports this.

    Raises:
        ConfigError: the log cannot be written.
        SystemExit: the other process ended, with its exit code. It has printed the reason.
    """
    from nokv.host.mounts import find_mount

    path = os.path.realpath(log or (home() / LOG_OF_USERS if os.geteuid() else LOG))
    if Path(path).is_relative_to(directory):
        raise UsageError(f"the log {path} would be inside the mount", hint="name another --log")
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    log_fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
    reader, writer = os.pipe()
    process = os.fork()
    if process:
        os.close(writer)
        os.close(log_fd)
        try:
            with open(reader, "rb") as pipe:
                if pipe.read():
                    return None
        except KeyboardInterrupt:  # the other process has its own session, so it got no signal
            os.kill(process, signal.SIGTERM)
            os.waitpid(process, 0)
            raise
        raise SystemExit(os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]))
    os.close(reader)
    # Until an automount has succeeded, the kernel blocks all process groups but that of systemd.
    is_automount = (below := find_mount(directory)) is not None and below.filesystem == "autofs"
    if not is_automount:
        os.setsid()
    inherited = _inherited_files()

    def started() -> None:
        if is_automount:
            os.setsid()
        for fd in inherited:  # such as a script's lock
            os.close(fd)
        null = os.open(os.devnull, os.O_RDONLY)
        os.dup2(null, 0)
        os.dup2(log_fd, 1)
        os.dup2(log_fd, 2)
        os.close(null)
        os.write(writer, b"ready")
        os.close(writer)

    return started


def _inherited_files() -> list[int]:
    """Return the descriptors that this program was started with, except the standard ones."""
    found = []
    for fd in (int(one.name) for one in Path("/proc/self/fd").iterdir()):
        with suppress(OSError):  # that of the listing is closed by now
            if fd not in (0, 1, 2) and os.get_inheritable(fd):
                found.append(fd)
    return found


# ---------------------------------------------------------------- umount


def add_umount(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv umount`."""
    parser.add_argument(
        "directory", type=filled, metavar="DIR", help="the directory given to nokv mount"
    )
    _add_environment(parser, "NOKV_TLS_CA")
    parser.epilog = (
        "After a mount with --write-back, this asks the cluster whether all changes were stored,"
        " and exits with 1 if some may be missing."
    )
    parser.set_defaults(run=_umount)


def _umount(options: argparse.Namespace) -> int:
    from nokv.host.mounts import find_mount, process_of, real_path

    if options.environment is not None:
        _read_environment(options.environment)
    path = real_path(options.directory)
    mounted, process = find_mount(path), process_of(path)
    if mounted is None or process is None:
        raise _no_mount(path)
    cause = _failure_of(path) if mounted.written and process else ""
    _end(path, process)
    return _report_loss(options, mounted, cause) if mounted.written else 0


def _end(path: str, process: int) -> None:
    """Unmount a directory, and wait until its process has stored everything."""
    from nokv.host.mounts import PATH_XATTR, device_of, find_holder, pidfd_open, seen_here, unmount

    is_dead, process = not process, process and seen_here(path, process)
    if not is_dead and not process:
        with suppress(OSError):  # its end cannot be seen, so let it store everything now
            os.getxattr(path, PATH_XATTR)
    ended, device = pidfd_open(process) if process else None, device_of(path)
    try:
        unmount(path, force=is_dead)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        message = f"{path} is in use"
        hint = f"show the programs that use it: fuser -vm {quoted(path)}"
        raise UsageError(message, hint=hint) from None
    if ended is not None:
        if not select.select([ended], [], [], HELD_S)[0]:
            if holder := find_holder(device):
                text = f"it is unmounted here, but process {holder} has it in a mount namespace"
                output.note(text, f"to end it there too: kill {process}")
            else:
                text = f"process {process} is storing what was written"
                print(f"nokv: unmounted, and waiting: {text}", file=sys.stderr, flush=True)
                select.select([ended], [], [])
        os.close(ended)


def _failure_of(path: str) -> str:
    """Return why a write-back mount has lost changes so far; or an empty string."""
    from nokv.cli.mount.stats import read

    with suppress(OSError):  # the cluster knows of the loss too
        if (found := read(path).write_back) is not None:
            return found.failure
    return ""


def _report_loss(options: argparse.Namespace, mounted: Mounted, cause: str) -> int:
    """Print whether the workspace of a mount that has ended lacks changes. Return the exit code."""
    options.cluster, _, below = mounted.source.removeprefix("nokv:").partition("/")
    path = f"/{below}"
    show_waiting()
    try:
        if not (cause or asyncio.run(_is_incomplete(options, mounted, path))):
            return 0
    except OSError as error:
        complain(error)
        text = f"changes of {path} may be missing: the cluster could not be asked"
        hint = "later, see whether it is marked as incomplete: nokv workspace list"
    else:
        text = f"{path} is incomplete: {cause or 'the mount ended before all changes were stored'}"
        hint = "check its files; nokv mount --write-back --force clears the mark"
    sys.stderr.write(f"nokv: unmounted, but {output.shown(text)}\nhint: {hint}\n")
    return EXIT_FAILED


async def _is_incomplete(options: argparse.Namespace, mounted: Mounted, path: str) -> bool:
    from nokv.client.inner import at
    from nokv_fuse.writeback.workspace import is_incomplete

    assert mounted.written is not None
    async with connect_to(options, options.timeout, caller=Caller()) as fs:
        for root in At(*mounted.written), at(path):  # a rollback puts another view at the path
            with suppress(NotFound, Stale):
                return await is_incomplete(fs.core, fs.core.options, root)
    return False  # it was deleted
