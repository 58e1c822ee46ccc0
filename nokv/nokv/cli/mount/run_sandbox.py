"""`nokv run --sandbox`: its options, and the parts of NoKV that no grant may expose."""

from __future__ import annotations

import argparse
import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from nokv.cli import output
from nokv.cli.arguments import add_flag, filled
from nokv.cli.mount import run_view
from nokv.errors import ConfigError, NotPermitted, UsageError
from nokv.settings import default_cluster
from nokv.settings.user_folders import user_folder
from nokv.settings.variables import AZURE_VARIABLES, ENDPOINT_ENV, KEY_VARIABLES, KEYS_ENV

if TYPE_CHECKING:
    from nokv.client import AsyncClient
    from nokv.client.inner import Core, Run
    from nokv_fuse.sandbox.destinations import Destinations, Endpoint
    from nokv_fuse.sandbox.files import Files
    from nokv_fuse.sandbox.grants import Grants
    from nokv_fuse.sandbox.program import Confined

GRANTS: Final = ("read", "home", "env", "allow", "proxy", "publish", "conversations")

SECRETS: Final = ("NOKV_TOKEN", "NOKV_CLUSTER_TOKEN")
SECRET_FILES: Final = (
    *("NOKV_TOKEN_FILE", "NOKV_TLS_KEY", KEYS_ENV, "AWS_SHARED_CREDENTIALS_FILE"),
    *("AWS_CONFIG_FILE", "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
    "AZURE_FEDERATED_TOKEN_FILE",
)
"""The variables that contain credentials, and those that name files with them."""
STORE_SECRETS: Final = {
    "s3": KEY_VARIABLES,
    "azure": (
        *(*AZURE_VARIABLES, "AZURE_STORAGE_MASTER_KEY", "AZURE_STORAGE_TOKEN"),
        *("AZURE_CLIENT_SECRET", "AZURE_STORAGE_CLIENT_SECRET"),
    ),
}


def add_sandbox(parser: argparse._ActionsContainer) -> None:
    """Add `--sandbox` and `GRANTS`."""
    add_flag(
        parser, "--sandbox",
        "confine the command to its copy, the system's programs and public HTTPS; needs bubblewrap",
    )  # fmt: skip
    parser.add_argument(
        "--home", type=filled, metavar="DIR",
        help="keep its home in this folder (default: an empty one that is not kept)",
    )  # fmt: skip
    parser.add_argument(
        "--proxy", type=partial(_parse, "proxy"), metavar="URL",
        help="reach public servers through this HTTP proxy (default: directly)",
    )  # fmt: skip
    for flag, kind, metavar, text in (
        ("--read", filled, "PATH", "let it read this file or folder of the machine"),
        ("--env", filled, "NAME", "give it this environment variable"),
        ("--allow", partial(_parse, "allow"), "HOST:PORT", "let it connect to this server"),
        ("--publish", partial(_parse, "publish"), "[OUTSIDE:]PORT", "show its port on 127.0.0.1"),
        (
            "--conversations",
            partial(_parse, "conversations"),
            "DIR",
            "keep this folder of its home for each copy, as for the known agents",
        ),
    ):
        parser.add_argument(
            flag, action="append", type=kind, default=[], metavar=metavar,
            help=f"{text}; repeatable",
        )  # fmt: skip


def _parse(name: str, text: str) -> object:
    from nokv_fuse.sandbox.grants import PARSERS

    try:
        return PARSERS[name](text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def gather_grants(options: argparse.Namespace, mounted: str) -> tuple[Grants, list[str]]:
    """Add the user's entry for the program to the options. Return all grants, and the command."""
    from nokv_fuse.sandbox.grants import Grants
    from nokv_fuse.sandbox.grants_file import find_entry

    grants, command = Grants(), options.command
    if path := _grants_file():
        try:
            if found := find_entry(path, command, _project(options, mounted)):
                output.note(f"using the grants of [{Path(command[0]).name}] in {path}")
                grants, command = found
        except NotPermitted as error:
            output.note(f"{path.name} is not used, because {error.message}")
    grants = grants.plus(Grants(**{name: getattr(options, name) for name in GRANTS}))
    vars(options).update(grants._asdict())
    return grants, command


def _grants_file() -> Path | None:
    with suppress(ConfigError):
        path = user_folder("XDG_CONFIG_HOME") / "grants.toml"
        return path if os.path.lexists(path) else None
    return None


def _project(options: argparse.Namespace, mounted: str) -> dict[Path, str]:
    """Return the folders that can contain the project's files, and what each one is."""
    from nokv.host.mounts import FILESYSTEM, mount_table

    others = [path for path, one in mount_table().items() if one.filesystem == FILESYSTEM]
    found = {Path(one): "a mount of NoKV" for one in (mounted, *others)}
    return found | ({Path(options.checkout): "the checkout"} if options.checkout else {})


def check_options(options: argparse.Namespace) -> None:
    """Raise UsageError for options that need a sandbox, or that would defeat it."""
    given = [name for name in GRANTS if getattr(options, name)]
    if given and not options.sandbox:
        raise UsageError(
            f"--{given[0]} needs --sandbox", hint="options of the command come after --"
        )
    if options.sandbox and options.accept_if_ok:
        message = "--accept-if-ok would bring the git hooks of a sandboxed copy"
        raise UsageError(message, hint="use --merge-if-ok")


def find_files(core: Core, options: argparse.Namespace, mounted: str, copy: Path) -> Files:
    """Return the files that the command sees, with its copy at a path in a mounted directory.

    Raises:
        UsageError: the command would get a credential, another mount, or the state of NoKV.
    """
    from nokv_fuse.process.tool_settings import pnpm_store
    from nokv_fuse.sandbox.files import Files

    keys = () if core.caller.token else STORE_SECRETS.get(core.volume.kind, ())
    for name in options.env:
        if name in SECRETS or name in keys:
            message = f"--env {name} would give the command a credential of the cluster"
            raise UsageError(message, hint="leave it out: the copy works without it")
    protected = {_real(one): "which is for the state of NoKV" for one in _state_folders(core)}
    project = _project(options, mounted)
    originals = project if options.path else [Path(options.checkout or copy)]
    for one in map(_real, filter(None, ["~/.aws", "~/.azure", *map(os.environ.get, SECRET_FILES)])):
        if any(map(one.is_relative_to, originals)) and one.exists():
            raise UsageError(f"the copy would contain the credentials in {one}", hint="move them")
        protected[one] = "which is for credentials"
    if path := _grants_file():  # it may be a link into a folder of dotfiles
        protected[_real(path)] = "which has your grants"
    protected |= project
    home, store = options.home or "", pnpm_store(options.checkout)
    return Files(copy, options.read, home, protected, options.conversations, store)


@asynccontextmanager
async def confining(
    program: Confined,
    files: Files,
    destinations: Destinations,
    options: argparse.Namespace,
    fs: AsyncClient,
    run: Run,
) -> AsyncIterator[None]:
    """Give a program the conversations of its copy, and serve its sandbox during the block."""
    from nokv_fuse.sandbox.conversations import place_of

    if options.path:
        hint = f"show it to an editor: {run_view.command_for(run.name, options)}"
        output.note(f"only the command sees the sandboxed copy in {options.path}", hint)
    if files.kept:
        files.prepare_home(await place_of(fs, run, files.kept))
    async with program.confining(files, destinations):
        yield


def _real(path: str | Path) -> Path:
    return Path(os.path.realpath(os.path.expanduser(str(path).strip())))  # noqa: PTH111 - never raises


def _state_folders(core: Core) -> list[Path]:
    found = [Path("/etc/nokv"), Path("/var/lib/nokv"), *_local_clusters(core)]
    for variable in ("XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME"):
        with suppress(ConfigError):
            found.append(user_folder(variable))
    if core.volume.kind == "local" and core.volume.bucket:
        found.append(Path(core.volume.bucket))
    if core.storage.disk is not None:
        found.append(core.storage.disk.folder.path)
    return found


def _local_clusters(core: Core) -> list[Path]:
    """Return the folders of `nokv up`: the usual one, and the one with this volume's objects."""
    found = [Path(core.volume.bucket).parent] if core.volume.kind == "local" else []
    with suppress(ConfigError):
        found.append(default_cluster.default_folder())
    return [one for one in found if os.access(one / "cluster.json", os.R_OK)]


async def find_destinations(core: Core, options: argparse.Namespace) -> Destinations:
    """Return the servers that the command may connect to."""
    from nokv.objects.s3.bucket_urls import BUCKET_MARK, server_url, without_bucket
    from nokv.wire.address import parse_address
    from nokv_fuse.sandbox.destinations import HTTPS, Destinations

    members = (await core.router.leader_status(options.timeout)).members
    known = {text for one in members for text in (one.rpc, one.peer, one.configured_peer) if text}
    for folder in _local_clusters(core):  # only there are the ports of the status pages
        with suppress(ValueError, LookupError, TypeError):
            for ports in json.loads((folder / "cluster.json").read_bytes())["members"]:
                known |= {f"127.0.0.1:{ports[name]}" for name in ("rpc", "peer", "http")}

    def nodes() -> list[Endpoint]:
        return [parse_address(one) for one in known | {node.address for node in core.router.nodes}]

    volume = core.volume
    names = ENDPOINT_ENV, "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"
    urls = [volume.endpoint, *map(os.environ.get, names)]
    urls += [server_url(volume.bucket, url, "") for url in urls if url and BUCKET_MARK in url]
    stores = []
    for url in filter(None, urls):
        with suppress(ValueError):
            parts = urlsplit(without_bucket(url.strip()))
            stores.append(
                (parts.hostname or "", parts.port or (80 if parts.scheme == "http" else HTTPS))
            )
    return Destinations(options.allow, nodes, stores, volume.bucket if volume.kind == "s3" else "")
