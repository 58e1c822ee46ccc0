"""Parts shared by all commands: the connection to the cluster, paths and argument types."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import os
import posixpath
import re
import select
import signal
import stat
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, Self

from nokv import default_cluster
from nokv._guard import need_extra
from nokv.cli import output
from nokv.cli.main import EXIT_FAILED, complain, filled, one_line
from nokv.cli.relative import (
    is_read,
    mount_with,
    name_resolver,
    path_if_known,
    present_cluster,
    present_mount,
    refresh_mount,
    resolve,
)
from nokv.errors import (
    ConfigError,
    DataDirectoryError,
    NokvError,
    NotADirectory,
    NotFound,
    UsageError,
    quoted,
)
from nokv.types import units
from nokv.types.limits import SYMLINK_HOPS_MAX

if TYPE_CHECKING:
    from nokv.client.cluster.core import Core
    from nokv.client.connect import Connecting
    from nokv.client.fs import AsyncClient
    from nokv.client.reads import ReadHandle
    from nokv.server.config import TlsConfig
    from nokv.types.values import Attr, Caller

Work = Callable[["AsyncClient", argparse.Namespace], Awaitable[int]]
Reading = Callable[["ReadHandle", argparse.Namespace], Awaitable[int]]

_CENTURY_S: Final = 100 * 365 * 86_400

OWN_CONFIG: Final = Path("node.toml")

OUTPUT_POLL_S: Final = 0.2
"""How often a command that got a signal checks whether it waits for its reader."""

PLACED_SHOWN: Final = 5
"""Placed directories that a warning names."""

MATCHES_MAX: Final = 1 << 20
"""Maximum number of paths that one pattern may match."""


def cluster_of(options: argparse.Namespace) -> str:
    """Return the addresses of the cluster to use. Raise the errors of `find_cluster`."""
    return find_cluster(options)[0]


def find_cluster(options: argparse.Namespace) -> tuple[str, str]:
    """Return the addresses of the cluster to use and its id; an empty id accepts any cluster.

    The first of these applies: --cluster, NOKV_CLUSTER, the node of --config, the present
    mount, the cluster started by `nokv up`, and for a command with --config the node of
    ./node.toml. The process then uses the certificate of that node: see `use_certificate`.

    Raises:
        ConfigError: no cluster is named.
        Unavailable: the cluster of `nokv up` is stopped.
    """
    named: str = options.cluster or os.environ.get("NOKV_CLUSTER", "")
    settings: Path | None = getattr(options, "config", None)
    if not (named or settings or getattr(options, "has_token", False)):
        named = present_cluster()
    if "config" in options and not (named or settings) and default_cluster.find() is None:
        settings = OWN_CONFIG if OWN_CONFIG.exists() else None
    if settings is not None:
        from nokv.server.config import load

        config = load(settings)
        use_certificate(config.tls)
        if not named:
            return config.rpc.advertise or config.rpc.listen, ""
    if named:
        _refuse_stopped(named)
        return named, getattr(options, "cluster_id", "")
    local = default_cluster.find_running()
    return local.addresses, local.cluster_id


def use_certificate(tls: TlsConfig) -> None:
    """Let this process connect with a node's certificate, unless the environment names one."""
    from nokv.wire.tls import CA_ENV, CERT_ENV, KEY_ENV, files_from_environment

    if tls.enabled and files_from_environment() is None:
        os.environ.update({CA_ENV: tls.ca, CERT_ENV: tls.cert, KEY_ENV: tls.key})


def _refuse_stopped(addresses: str) -> None:
    """Raise Unavailable if these are the addresses of the `nokv up` cluster and it is stopped."""
    from nokv.local.ports import is_free

    with contextlib.suppress(ConfigError):
        local = default_cluster.find()
        if local is None or local.running or local.addresses != addresses:
            return
        if all(is_free(int(address.rpartition(":")[2])) for address in addresses.split(",")):
            raise default_cluster.stopped()


# ---------------------------------------------------------------- the token


def add_gone(parser: argparse.ArgumentParser, text: str) -> None:
    """Add `--gone`, which declares that another cluster sharing the bucket no longer exists."""
    parser.add_argument("--gone", action="append", default=[], metavar="CLUSTER", help=text)


async def own_cluster(core: Core, options: argparse.Namespace) -> str:
    """Return the id of the connected cluster."""
    return (await core.router.find_leader(options.timeout)).hello.cluster


def add_config(parser: argparse.ArgumentParser) -> None:
    """Add the option that names a node's settings, to find the cluster's token."""
    parser.add_argument(
        "--config",
        type=Path,
        default=None,
        metavar="FILE",
        help="settings of a node whose data directory has the cluster's token (default: node.toml,"
        " or the cluster that `nokv up` started); without --cluster and NOKV_CLUSTER, also the node"
        " to connect to",
    )


def add_node(parser: argparse.ArgumentParser) -> None:
    """Add the same option for a command that needs no token."""
    parser.add_argument(
        "--config", type=Path, default=None, metavar="FILE",
        help="settings of the node to connect to, without --cluster and NOKV_CLUSTER",
    )  # fmt: skip


def config_path(named: Path | None) -> Path:
    """Return a node's settings: the named ones, ./node.toml, or those of the `nokv up` cluster.

    Commands that need them also need the packages of a node.
    """
    need_extra("server")
    if named is not None:
        return named
    if OWN_CONFIG.exists():
        return OWN_CONFIG
    from nokv.local.folder import ClusterFolder

    try:
        folder = ClusterFolder(default_cluster.default_folder())
    except DataDirectoryError:
        message = "this command needs the cluster's token, which each node has"
        hint = (
            "name the settings of a node: --config /etc/nokv/node.toml, or DIR/node-1/node.toml"
            " after nokv up --dir DIR"
        )
        raise ConfigError(message, hint=hint) from None
    return folder.first_path / "node.toml"


def _note_own_config() -> None:
    """Print a note if other commands would use another cluster than that of ./node.toml."""
    with contextlib.suppress(ConfigError):
        if default_cluster.find() is not None:
            output.note("using the cluster of ./node.toml")


def cluster_token(options: argparse.Namespace) -> str:
    """Return the cluster's token, from the data directory of a node.

    If that is the node of ./node.toml, it becomes the one of --config, so the command goes there.

    Raises:
        ConfigError, DataDirectoryError: the settings or the data directory cannot be read.
    """
    from nokv.server.config import load
    from nokv.server.datadir import read_identity

    path = config_path(options.config)
    options.has_token = True  # it is not that of the present mount's cluster
    if path == OWN_CONFIG:
        if not (options.config or options.cluster or os.environ.get("NOKV_CLUSTER")):
            _note_own_config()
        options.config = path
    try:
        return read_identity(Path(load(path).data_dir)).cluster.worker_token
    except DataDirectoryError as error:
        if isinstance(error.__cause__, PermissionError):
            hint = "this command needs the cluster's token: run it as root, or as the node's user"
            raise DataDirectoryError(error.message, hint=hint) from None
        if path != OWN_CONFIG:
            raise
        message = f"./node.toml: {error.message}"
        hint = "use --config to name the settings of a node of this cluster"
        raise DataDirectoryError(message, hint=hint) from None


# ---------------------------------------------------------------- running


def with_client(
    work: Work, *, operator: bool = False, relative: tuple[str, ...] = (), only_reads: bool = False
) -> Callable[[argparse.Namespace], int]:
    """Return a command function that runs `work` with a connected client.

    `operator`: authenticate with the cluster's token, for administration (see `add_config`).
    `relative`: options whose relative paths the mount resolves, with links. See `Named` too.
    `only_reads`: it changes no files, so it accepts the paths of a read-only mount.
    """

    def run(options: argparse.Namespace) -> int:
        options.only_reads = only_reads
        resolve(options, relative)
        _resolve_named(options)
        token = cluster_token(options) if operator else ""
        code = asyncio.run(_connected(work, options, token))
        if not only_reads:
            refresh_mount()
        return code

    return run


def show_waiting(*, always: bool = False) -> None:
    """At a terminal, or `always`, print what the client waits for if that takes long.

    Its warnings appear in any case.
    """
    import logging

    warnings = logging.StreamHandler()
    warnings.setFormatter(logging.Formatter("nokv: warning: %(message)s"))
    warnings.setLevel(logging.WARNING)
    logging.lastResort = warnings
    log, shown = logging.getLogger("nokv.client.waiting"), logging.StreamHandler()
    shown.setFormatter(logging.Formatter("nokv: %(message)s"))
    is_shown = always or sys.stderr.isatty()
    log.handlers, log.propagate = [shown] if is_shown else [], not is_shown
    log.setLevel(logging.INFO if is_shown else logging.NOTSET)


async def _connected(work: Work, options: argparse.Namespace, token: str) -> int:
    show_waiting()
    limits = {"umask": own_umask()}
    with _cancelled_by_signals():
        async with connect_to(options, options.timeout, token, limits=limits) as fs:
            at = getattr(options, "at", None)
            skipped = Skipped()
            if at:
                await _enter_snapshot(fs, at, options)
            await _expand(fs.at(at) if at else fs, options, skipped)
            try:
                return await work(fs, options) or skipped.code
            except NotADirectory:
                await _refuse_link(fs, getattr(options, "path", None))
                raise


async def _refuse_link(fs: AsyncClient, path: str | None) -> None:
    """Explain NotADirectory of a command that replaces a directory, if its path is a link."""
    if isinstance(path, str) and await is_link(fs, name := path.rstrip("/") or path):
        message = f"{name} is a symbolic link to {await fs.readlink(name)}"
        raise NotADirectory(message, hint="give the path of the directory itself")


@contextmanager
def _cancelled_by_signals() -> Iterator[None]:
    """Let SIGTERM and SIGHUP cancel the command's task, as asyncio does for Ctrl-C.

    The command line's own handler raises KeyboardInterrupt. In the middle of the event loop that
    can lose a callback for which the cleanup then waits for ever.

    A task that waits for the reader of its output cannot be cancelled, so that write is ended.
    """
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None
    interrupt: dict[int, Callable[[int, FrameType | None], object]] = {}
    is_signalled = is_cut = False

    def check_output(*_: object) -> None:
        nonlocal is_cut
        is_cut = is_cut or _cut_full_output()

    def cancel(number: int, frame: FrameType | None) -> None:
        nonlocal is_signalled
        is_signalled = True
        signal.signal(signal.SIGALRM, check_output)  # the task may print more before it waits
        signal.setitimer(signal.ITIMER_REAL, OUTPUT_POLL_S, OUTPUT_POLL_S)
        try:
            interrupt[number](number, frame)
        except KeyboardInterrupt:
            if number == signal.SIGINT:  # the second one
                raise
            loop.call_soon_threadsafe(task.cancel)

    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
        handler = signal.getsignal(number)
        if callable(handler):
            interrupt[int(number)] = handler
            signal.signal(number, cancel)
    try:
        yield
    except BrokenPipeError:
        if is_cut:
            raise asyncio.CancelledError from None
        raise
    finally:
        for kept, handler in interrupt.items():
            signal.signal(kept, handler)
        if is_signalled:
            signal.setitimer(signal.ITIMER_REAL, 0)
            check_output()
        if is_cut:  # the interpreter flushes it again at exit
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _cut_full_output() -> bool:
    """If standard output takes no more bytes, make all writes to it fail. Return whether it did."""
    try:
        fd = sys.stdout.fileno()
    except OSError:  # a program that calls `main` has replaced it
        return False
    if select.select((), (fd,), (), 0)[1]:
        return False
    reading, writing = os.pipe()
    os.dup2(writing, fd)
    os.close(reading)
    os.close(writing)
    return True


class Skipped:
    """Reports the directories that a walk or pattern skips. Pass it as `onerror`."""

    code = 0
    """The exit code: EXIT_FAILED if any directory was skipped."""

    def __call__(self, error: NokvError) -> None:
        """Report a directory that the caller may not read."""
        complain(error, about=os.fsdecode(error.filename))
        self.code = EXIT_FAILED


def warning_if_partial(work: Work) -> Work:
    """Return `work` so that it warns and fails if a silent shard makes its list incomplete."""

    async def run(fs: AsyncClient, options: argparse.Namespace) -> int:
        code = 0

        def warn(error: NokvError) -> None:
            nonlocal code
            complain(error)
            code = EXIT_FAILED

        fs.core.shards.on_silent = warn
        return await work(fs, options) or code

    return run


async def warn_of_placed(fs: AsyncClient, path: str, what: str, cure: str) -> None:
    """Name the directories below a path that are on other shards, where `what` ends."""
    from nokv.client.paths import decode_name, encode_name

    placed = await fs.core.shards.below(encode_name(path))
    if placed:
        paths = [one_line(decode_name(one.path)) for one in placed]
        more = f" and {len(paths) - PLACED_SHOWN} more" if len(paths) > PLACED_SHOWN else ""
        sys.stderr.write(
            f"nokv: warning: {what} leaves out the contents of directories on other shards:"
            f" {', '.join(paths[:PLACED_SHOWN])}{more}\n"
            f"hint: {cure} these directories, too\n"
        )


def own_umask() -> int:
    """Return this process's umask, which limits what a command creates."""
    umask = os.umask(0)
    os.umask(umask)
    return umask


def connect_to(
    options: argparse.Namespace,
    deadline_s: float,
    token: str = "",
    caller: Caller | None = None,
    limits: Mapping[str, Any] | None = None,
) -> Connecting:
    """Return a connection to the selected cluster, to enter with `async with`.

    `caller`: the user whose permissions apply; None: that of this process. `limits`: further fields
    of `ClientConfig`.
    """
    from nokv.client.cluster.core import ClientConfig
    from nokv.client.connect import connect

    config = ClientConfig(deadline_s=deadline_s, agent=f"nokv-cli:{os.getpid()}")
    config = dataclasses.replace(config, **(limits or {}))
    cluster, cluster_id = find_cluster(options)
    root = getattr(options, "root", "/")
    return connect(
        cluster, config=config, caller=caller, cluster_id=cluster_id, token=token, root=root
    )


# ---------------------------------------------------------------- paths


class Named(str):
    """Argument type: a path in the namespace, which may be relative inside a mount."""

    __slots__ = ()

    def __new__(cls, text: str) -> Self:
        """Merge repeated slashes, so that commands can compare paths as text."""
        return super().__new__(cls, new_path(text))


class Existing(Named):
    """Argument type: the same for a path that must exist.

    `with_client` replaces a pattern such as `/models/*` with the matching paths.
    """

    __slots__ = ()


def new_path(text: str) -> str:
    """Argument type: a path in the namespace that may not exist yet. Merges repeated slashes.

    Shells complete arguments of this type. It accepts `nokv:///path` too; other text remains as it
    is.
    """
    is_path = filled(text).startswith(("/", "nokv:///"))
    return re.sub("//+", "/", text.removeprefix("nokv:")) if is_path else text


def _resolve_named(options: argparse.Namespace) -> None:
    """Replace the relative paths among the options with paths of the namespace."""
    path_of = name_resolver(options)

    def resolved(name: str, value: object) -> object:
        return type(value)(path_of(name, value)) if isinstance(value, Named) else value

    for name, value in list(vars(options).items()):
        if isinstance(value, list):
            setattr(options, name, [resolved(name, one) for one in value])
        elif isinstance(value, Named):
            setattr(options, name, resolved(name, value))


async def _enter_snapshot(fs: AsyncClient, at: str, options: argparse.Namespace) -> None:
    """Follow the links that lead the paths among the options into a snapshot's directory.

    The snapshot does not have these links, so they count as they are now.
    """
    try:
        top = (await fs.at(at).info()).path_text.rstrip("/")
    except NotFound:  # the command reports it
        return

    async def entered(value: object) -> object:
        if not isinstance(value, Named) or not value.startswith("/"):
            return value
        path = str(value)
        for _ in range(SYMLINK_HOPS_MAX):
            if f"{path}/".startswith(f"{top}/"):
                return type(value)(path)
            if not (link := await _first_link_above(fs, path)):
                break
            target = posixpath.join(posixpath.dirname(link), await fs.readlink(link))
            path = posixpath.normpath(target) + path.removeprefix(link)
        return value

    for name, value in list(vars(options).items()):
        if is_read(options, name):
            is_list = isinstance(value, list)
            found = [await entered(one) for one in (value if is_list else [value])]
            setattr(options, name, found if is_list else found[0])


async def _first_link_above(fs: ReadHandle, path: str) -> str:
    """Return the first symbolic link before the last name of a path; empty without one."""
    names = path.split("/")
    for end in range(2, len(names)):
        if await is_link(fs, above := "/".join(names[:end])):
            return above
    return ""


async def _expand(fs: ReadHandle, options: argparse.Namespace, skipped: Skipped) -> None:
    """Replace the patterns among the options with the matching paths."""
    is_needed = not getattr(options, "force", False)
    for name, value in vars(options).items():
        first = value[0] if isinstance(value, list) and value else value
        if isinstance(first, Named) or (name in {"path", "target"} and isinstance(first, str)):
            await note_mounted(fs, first)
        if isinstance(value, Existing):
            found = await _matches(fs, value, skipped, is_needed=is_needed)
            if len(found) > 1:
                message = f"{value} matches {len(found)} paths, but only one is allowed"
                raise UsageError(message, hint="give one of them")
            setattr(options, name, found[0])
        elif isinstance(value, list) and any(isinstance(one, Existing) for one in value):
            found = [
                path
                for one in value
                for path in await _matches(fs, one, skipped, is_needed=is_needed)
            ]
            setattr(options, name, found)


async def note_mounted(fs: ReadHandle, path: str) -> None:
    """Print a note if a path is that of a local mount.

    The namespace may well have a directory such as /data too. One such as /mnt/ai is probably left
    from the same mistake, so it gets the note.

    Raises:
        UsageError: the path is below the present mount, as in `nokv mkdir -p $PWD/new`.
    """
    top = mount_with(path) if path.startswith("/") else ""
    try:
        exists = bool(top) and await _names_something(fs, top)
    except NokvError:  # the command reports it
        return
    if not top or (exists and top.count("/") == 1):
        return
    text = f"{top} is a mount on this machine"
    if there := path_if_known(path):  # in `nokv run`, it is that of the copy
        text += f"; the path in the namespace is {there}"
    if not exists and path.rstrip("/") != top and top == present_mount():
        hint = f"give a relative path; if you mean it, first: nokv mkdir -p {quoted(top)}"
        raise UsageError(text, hint=hint)
    output.note(text)


async def _matches(fs: ReadHandle, path: str, skipped: Skipped, *, is_needed: bool) -> list[str]:
    """Return the paths that match a pattern. Return the path itself if it exists or none match.

    Brackets alone do not make a pattern: a repeated `rm -f /log[1]` must not remove `/log1`.
    """
    if not re.match(r"/.*[*?]", path, re.DOTALL) or await _names_something(fs, path):
        return [str(path)]
    found: list[str] = []
    async for one in fs.glob(await literal_where_it_exists(fs, path), onerror=skipped):
        if len(found) == MATCHES_MAX:
            raise UsageError(
                f"{path} matches more than {MATCHES_MAX} paths", hint="use a narrower pattern"
            )
        found.append(one)
    if not found and is_needed and re.search(r"[*?].*/[^/]", path, re.DOTALL):
        output.note(f"nothing matches {path}")  # the error would name only the first wildcard
    return found or [str(path)]


async def literal_where_it_exists(fs: ReadHandle, pattern: str) -> str:
    """Escape the directories at the start of a pattern that exist under these very names.

    Otherwise `/run[1]/*` would match the files of `/run1`.
    """
    literal = 0
    for name in re.finditer(r"[^/]*[*?[][^/]*(?=/)", pattern):
        if not await _names_something(fs, pattern[: name.end()]):
            break
        literal = name.end()
    return re.sub(r"[*?[]", r"[\g<0>]", pattern[:literal]) + pattern[literal:]


async def _names_something(fs: ReadHandle, path: str) -> bool:
    try:
        await fs.lstat(path)
    except (NotFound, NotADirectory):
        return False
    return True


class SnapshotName(argparse.Action):
    """Refuses an empty name, as from an unset variable, which would select the default."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: object,
        option_string: str | None = None,
    ) -> None:
        """Store the name."""
        if not values:
            parser.error(f"{option_string} needs the name of a snapshot, got an empty text")
        setattr(namespace, self.dest, values)


def add_at(parser: argparse.ArgumentParser) -> None:
    """Add the option that selects a snapshot to read; see `with_reader`."""
    parser.add_argument(
        "--at",
        action=SnapshotName,
        default="",
        metavar="SNAPSHOT",
        help="read the state in this snapshot, under the same paths (default: the present state)",
    )


def with_reader(work: Reading) -> Callable[[argparse.Namespace], int]:
    """Return a command function that runs `work` on the live tree, or on the snapshot of --at."""

    async def read(fs: AsyncClient, options: argparse.Namespace) -> int:
        if not options.at:
            return await work(fs, options)
        snapshot = fs.at(options.at)
        await snapshot.info()  # report a missing snapshot once, not for each path
        return await work(snapshot, options)

    return with_client(warning_if_partial(read), only_reads=True)


async def top(fs: ReadHandle) -> str:
    """Return the top path of a handle: the snapshot's directory, or the root."""
    from nokv.client.paths import decode_name
    from nokv.client.readonly import SnapshotView

    return decode_name((await fs.info()).path) if isinstance(fs, SnapshotView) else "/"


async def each(paths: list[str], work: Callable[[str], Awaitable[Any]], *, target: str = "") -> int:
    """Run `work` for every path. Report errors and continue; return the exit code.

    `target` is added to the errors' paths.
    """
    code = 0
    for path in paths:
        try:
            await work(path)
        except NokvError as error:
            complain(error, about=f"{path} to {target}" if target else path)
            code = EXIT_FAILED
    return code


def is_directory(attr: Attr) -> bool:
    """Return whether an inode is a directory."""
    return stat.S_ISDIR(attr.mode)


async def is_link(fs: ReadHandle, path: str) -> bool:
    """Return whether a path names a symbolic link; False after any error."""
    try:
        return stat.S_ISLNK((await fs.lstat(path)).mode)
    except NokvError:
        return False


async def stat_or_none(fs: ReadHandle, path: str) -> Attr | None:
    """Return the attributes of a path, or None if it does not exist."""
    try:
        return await fs.stat(path)
    except (NotFound, NotADirectory):
        return None


def duration_ns(text: str) -> int:
    """Argument type: a duration such as `30d`, `12h`, `5m` or `10s`. Return ns."""
    length_ns = units.duration_ns(text)
    if length_ns is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a duration: write 30d, 12h, 5m or 10s")
    if length_ns > _CENTURY_S * 1_000_000_000:
        raise argparse.ArgumentTypeError(f"{text!r} is longer than a hundred years")
    return length_ns


def size_bytes(text: str) -> int:
    """Argument type: a size such as `10GiB`, `500M` (also binary) or `4096`. Return bytes."""
    n_bytes = units.size_bytes(text)
    if n_bytes is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a size: write 10GiB, 500MiB or 4096")
    return n_bytes


def seconds(text: str) -> float:
    """Argument type: a number of seconds, at least 0."""
    try:
        number = float(text)
    except ValueError:
        number = -1.0
    if not 0 <= number <= _CENTURY_S:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of seconds")
    return number


def count(text: str) -> int:
    """Argument type: an integer, at least 0."""
    number = int(text)
    if number < 0:
        raise ValueError(text)
    return number


def join(directory: str, name: str) -> str:
    """Return the path of a name in a directory."""
    if name == "." and basename(directory) == ".":
        return directory
    return f"{directory.rstrip('/')}/{name}"


def basename(path: str) -> str:
    """Return the last name of a path; empty for the root."""
    return path.rstrip("/").rpartition("/")[2]


def refuse_same_names(sources: list[str]) -> None:
    """Refuse sources that would replace each other in one target directory.

    Raises:
        UsageError: two sources have the same name, or one is the contents of a directory (`DIR/.`).
    """
    seen: dict[str, str] = {}
    for source in sources:
        name = basename(source)
        if name in {"", ".", ".."} and len(sources) > 1:
            message = f"the contents of {source} can have the same names as other sources"
            raise UsageError(message, hint="nothing was changed; make it the only source")
        if seen.setdefault(name, source) != source:
            message = f"{seen[name]} and {source} have the same name, and one would be lost"
            raise UsageError(message, hint="nothing was changed; give each one a new path")
