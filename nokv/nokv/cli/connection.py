"""Finds the cluster and its admin secret, and runs a command with a connected client."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import os
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from nokv._guard import need_extra
from nokv.cli import deployed, output, paths
from nokv.cli.arguments import add_cluster
from nokv.cli.error_output import Skipped, complain
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.cli.mount_paths import (
    present_cluster,
    refresh_mount,
)
from nokv.cli.signals import cancelled_by_signals
from nokv.errors import (
    ConfigError,
    DataDirectoryError,
    NokvError,
    NotADirectory,
)
from nokv.settings import default_cluster

if TYPE_CHECKING:
    from nokv.client.cluster.core import Core
    from nokv.client.connect import Connecting
    from nokv.client.fs import AsyncClient
    from nokv.client.reads import ReadHandle
    from nokv.objects.cache.disk import CacheSettings
    from nokv.server.config import NodeConfig, TlsConfig
    from nokv.types.values import Caller

Work = Callable[["AsyncClient", argparse.Namespace], Awaitable[int]]
Reading = Callable[["ReadHandle", argparse.Namespace], Awaitable[int]]


OWN_CONFIG: Final = Path("node.toml")


PLACED_SHOWN: Final = 5
"""Placed directories that a warning names."""


def find_cluster(options: argparse.Namespace, *, with_members: bool = False) -> tuple[str, str]:
    """Return the addresses of the cluster to use and its id; an empty id accepts any cluster.

    The first of these applies: --cluster, NOKV_CLUSTER, the node of --config, the present
    mount, the cluster started by `nokv up`, for a command with --config the node of ./node.toml,
    this machine's node, the mount of an absolute path, and the variables of this machine's mounts.
    The process then uses that node's certificate: see `use_certificate`.
    `with_members`: if that node is stopped, add the other members.

    Raises:
        ConfigError: no cluster is named.
        Unavailable: the cluster of `nokv up` is stopped.
    """
    guard_exported_secret()
    named: str = options.cluster or os.environ.get("NOKV_CLUSTER", "")
    settings: Path | None = getattr(options, "config", None)
    if not (named or settings or getattr(options, "has_token", False)):
        named = present_cluster()
    if "config" in options and not (named or settings) and default_cluster.find() is None:
        settings = OWN_CONFIG if OWN_CONFIG.exists() else None
    if not (named or settings):
        settings = deployed.own_node(options)
    if settings is not None:
        from nokv.server.config import load

        config = load(settings)
        use_certificate(config.tls)
        deployed.use_bucket_keys(settings)
        options.node_token = node_token(config)
        if not named:
            return cluster_around(config) if with_members else (config.rpc.address, "")
    if named:
        _refuse_stopped(named)
        return deployed.use_mounts_certificate(options, named), getattr(options, "cluster_id", "")
    if default_cluster.find() is None:
        mounted = getattr(options, "mounted_cluster", "")
        if mounted := deployed.use_mounts_certificate(options, mounted):
            options.cluster = mounted
            return mounted, ""
    local = default_cluster.find_running()
    return local.addresses, local.cluster_id


def cluster_around(config: NodeConfig) -> tuple[str, str]:
    """Return a node's address and no id, or for a stopped node, the first members and their id."""
    from nokv.server.datadir import read_identity

    data_dir = Path(config.data_dir)
    with contextlib.suppress(NokvError, OSError):
        if not default_cluster.is_locked(data_dir / "lock"):
            identity = read_identity(data_dir)
            others = [one.rpc for one in identity.cluster.members if one.node != identity.node]
            return ",".join(dict.fromkeys([config.rpc.address, *others])), identity.cluster.cluster
    return config.rpc.address, ""


def use_certificate(tls: TlsConfig) -> None:
    """Let this process connect with a node's certificate, unless the environment names one."""
    from nokv.wire.tls import CA_ENV, CERT_ENV, KEY_ENV, files_from_environment

    if tls.enabled and files_from_environment() is None:
        os.environ.update({CA_ENV: tls.ca, CERT_ENV: tls.cert, KEY_ENV: tls.key})


def read_secret(data_dir: Path) -> str:
    """Return a node's admin secret. From now on, this process sends it to no other cluster."""
    from nokv.server.datadir import read_identity
    from nokv.server.keyring import read_keyring
    from nokv.wire.secret import CLUSTER_OF_SECRET

    keyring, cluster = read_keyring(data_dir), read_identity(data_dir).cluster.cluster
    CLUSTER_OF_SECRET.update({one.encode(): cluster for one in (keyring.current, keyring.newest)})
    return keyring.newest


def guard_exported_secret() -> None:
    """Keep the secret of `nokv up` from other clusters, also if the environment has it."""
    if {"NOKV_TOKEN", "NOKV_TOKEN_FILE"} & os.environ.keys():
        with contextlib.suppress(NokvError, ImportError):  # a client may lack a node's packages
            if default_cluster.find():
                from nokv.local.folder import ClusterFolder

                read_secret(ClusterFolder(default_cluster.default_folder()).first_path / "data")


def node_token(config: NodeConfig) -> str:
    """Return the admin secret, if a command that names a node needs it and can read it.

    It needs it if the node requires a token, or if the environment has one with fewer rights.
    """
    from nokv.wire.secret import TOKEN_ENV, TOKEN_FILE_ENV

    if config.auth.required or TOKEN_ENV in os.environ or TOKEN_FILE_ENV in os.environ:
        with contextlib.suppress(DataDirectoryError):
            return read_secret(Path(config.data_dir))
    return ""


def found_token(options: argparse.Namespace) -> str:
    """Return the token of a command after `find_cluster`: its node's, or the environment's."""
    from nokv.wire.secret import token_from_environment

    return getattr(options, "node_token", "") or token_from_environment()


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
    """Add the option that names a node's settings, to find the admin secret."""
    parser.add_argument(
        "--config",
        type=Path,
        metavar="FILE",
        help="settings of a node whose data directory has the admin secret (default: node.toml,"
        " or the cluster that `nokv up` started); without --cluster and NOKV_CLUSTER, also the node"
        " to connect to",
    )


def add_node(parser: argparse.ArgumentParser) -> None:
    """Add the same option for a command that needs no token."""
    parser.add_argument(
        "--config", type=Path, metavar="FILE",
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
        message = "this command needs the admin secret, which each node has"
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


def admin_secret(options: argparse.Namespace) -> str:
    """Return the admin secret, from the data directory of a node.

    Without --config, the environment may have it instead. If the node is that of ./node.toml, it
    becomes the one of --config, so the command goes there.

    Raises:
        ConfigError, DataDirectoryError: the settings or the data directory cannot be read.
    """
    from nokv.wire.secret import is_scoped, token_from_environment

    with contextlib.suppress(ConfigError):
        given = "" if options.config else token_from_environment()
        if given and not is_scoped(given.encode()):
            return given
    is_elsewhere = options.config or OWN_CONFIG.exists() or default_cluster.find()
    if deployed.is_compute_node() and not is_elsewhere:
        raise ConfigError("this command needs the admin secret", hint="run it as root on a node")
    from nokv.server.config import load

    if not (options.config or OWN_CONFIG.exists()):
        options.config = deployed.own_node(options)
    path = config_path(options.config)
    options.has_token = True  # it is not that of the present mount's cluster
    if path == OWN_CONFIG:
        if not (options.config or options.cluster or os.environ.get("NOKV_CLUSTER")):
            _note_own_config()
        options.config = path
    try:
        return read_secret(Path(load(path).data_dir))
    except DataDirectoryError as error:
        if isinstance(error.__cause__, PermissionError):
            hint = "this command needs the admin secret: run it as root, or as the node's user"
            raise DataDirectoryError(error.message, hint=hint) from None
        if path != OWN_CONFIG:
            raise
        message = f"./node.toml: {error.message}"
        hint = "use --config to name the settings of a node of this cluster"
        raise DataDirectoryError(message, hint=hint) from None


def act_as_operator(options: argparse.Namespace) -> None:
    """Let a command act as root if it has the admin secret. Otherwise it keeps its user's rights.

    The secret is that of the environment, or else that of the cluster of `nokv up` if it is used.
    """
    from nokv.types.values import Caller
    from nokv.wire.secret import is_scoped, token_from_environment

    secret = token_from_environment()
    if not secret and (local := default_cluster.find()) and local.running:
        from nokv.local.folder import ClusterFolder

        if find_cluster(options)[0] == local.addresses:
            config = ClusterFolder(default_cluster.default_folder()).first_path / "node.toml"
            secret = admin_secret(argparse.Namespace(config=config))
    if secret and not is_scoped(secret.encode()):
        options.node_token, options.caller = secret, Caller()


# ---------------------------------------------------------------- running


def with_client(
    work: Work, *, operator: bool = False, only_reads: bool = False
) -> Callable[[argparse.Namespace], int]:
    """Return a command function that resolves its paths, and runs `work` with a connected client.

    `operator`: authenticate with the admin secret, for administration (see `add_config`).
    `only_reads`: it changes no files, so the present mount need not look again afterwards.
    """

    def run(options: argparse.Namespace) -> int:
        paths.locate(options)
        token = admin_secret(options) if operator else ""
        code = asyncio.run(_connected(work, options, token))
        if not only_reads:
            refresh_mount()
        return code

    return run


def set_for_operators(parser: argparse.ArgumentParser, work: Work) -> None:
    """Add the options of a command that needs the admin secret, and let it run `work`."""
    add_cluster(parser)
    add_config(parser)
    parser.set_defaults(run=with_client(work, operator=True))


def show_waiting(*, always: bool = False) -> None:
    """At a terminal, or `always`, print what the client waits for if that takes long.

    Its warnings appear in any case.
    """
    import logging

    from nokv.host.log_lines import line_handler

    warnings = line_handler("nokv: warning: %(message)s")
    warnings.setLevel(logging.WARNING)
    logging.lastResort = warnings
    log, shown = logging.getLogger("nokv.client.waiting"), line_handler("nokv: %(message)s")
    is_shown = always or sys.stderr.isatty()
    log.handlers, log.propagate = [shown] if is_shown else [], not is_shown
    log.setLevel(logging.INFO if is_shown else logging.NOTSET)


async def _connected(work: Work, options: argparse.Namespace, token: str) -> int:
    show_waiting()
    limits = {"umask": own_umask()}
    with cancelled_by_signals():
        async with (
            connect_to(options, options.timeout, token, limits=limits) as fs,
            AsyncExitStack() as stack,
        ):
            skipped = Skipped()
            await paths.expand(fs, options, skipped, stack)
            return await work(fs, options) or skipped.code


def explaining_links(work: Work) -> Work:
    """Return `work`, which replaces the directory `path`, so that it explains a link there."""

    async def run(fs: AsyncClient, options: argparse.Namespace) -> int:
        from nokv.client.shell.globs import link_text

        try:
            return await work(fs, options)
        except NotADirectory:
            if text := await link_text(fs, name := options.path.rstrip("/")):
                hint = "give the path of the directory itself"
                raise NotADirectory("{} is a symbolic link to {}", name, text, hint=hint) from None
            raise

    return run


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
        names = [output.shown(decode_name(one.path)) for one in placed]
        more = f" and {len(names) - PLACED_SHOWN} more" if len(names) > PLACED_SHOWN else ""
        text = f"{what} leaves out the contents of directories on other shards"
        some = ", ".join(names[:PLACED_SHOWN])
        output.warn(f"{text}: {some}{more}", f"{cure} these directories, too")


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
    from nokv.wire.secret import find_token

    agent = f"nokv-cli/{os.uname().nodename}:{os.getpid()}"
    config = ClientConfig(deadline_s=deadline_s, agent=agent)
    config = dataclasses.replace(config, **(limits or {}))
    cluster, cluster_id = find_cluster(options)
    root = getattr(options, "root", "/")
    token = token or getattr(options, "node_token", "")
    if not token and "own_token" not in options:  # all clients of a command act as one token
        options.own_token = find_token()
    return connect(
        cluster,
        config=config,
        caller=caller or getattr(options, "caller", None),
        cluster_id=cluster_id,
        token=token or options.own_token,
        root=root,
        cache_dir=getattr(options, "cache_dir", None),
        cache_size=getattr(options, "cache_size", None),
    )


def default_cache_of(options: argparse.Namespace, hidden: str = "") -> CacheSettings | None:
    """Return `find_default` unless the user has decided. It takes `--cache-size` from `options`."""
    from nokv.objects.cache.default_place import find_default, is_default

    if not is_default(options.cache_dir):
        return None
    size, options.cache_size = options.cache_size, None
    return find_default(size, hidden)


def with_reader(
    work: Reading, prepare: Callable[[AsyncClient], Awaitable[None]] | None = None
) -> Callable[[argparse.Namespace], int]:
    """Return a command function that runs `work` on the live tree, or on the snapshot of --at."""

    async def read(fs: AsyncClient, options: argparse.Namespace) -> int:
        if prepare is not None:
            await prepare(fs)
        if not options.at:
            return await work(fs, options)
        snapshot = fs.at(options.at)
        await snapshot.top()  # report a missing snapshot once, not for each path
        return await work(snapshot, options)

    return with_client(warning_if_partial(read), only_reads=True)
