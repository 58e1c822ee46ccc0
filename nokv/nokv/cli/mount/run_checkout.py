"""`nokv run` in a git checkout on a local disk: its options, and the cluster that may get it."""

from __future__ import annotations

import argparse
import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from nokv.cli import output
from nokv.cli.arguments import add_flag, filled, size_bytes
from nokv.cli.connection import find_cluster, read_secret
from nokv.errors import ConfigError, NokvError, UsageError
from nokv.settings import default_cluster

if TYPE_CHECKING:
    from nokv.client import AsyncClient
    from nokv.client.inner import Run

OPTIONS: Final = ("branch", "upload", "exclude", "max_size")


def add_checkout(parser: argparse._ActionsContainer) -> None:
    """Add `OPTIONS`."""
    parser.add_argument(
        "--branch", type=_branch, metavar="NAME",
        help="begin on this new branch, at your HEAD and without your uncommitted work; the same"
        " command continues the copy, and brings your new commits",
    )  # fmt: skip
    add_flag(
        parser, "--upload",
        "let the cluster store the checkout, with ignored files such as .env; not needed for your"
        " own `nokv up --require-token` with a local store",
    )  # fmt: skip
    parser.add_argument(
        "--exclude", action="append", type=filled, default=[], metavar="PATH",
        help="leave this untracked file or folder out of the copy; repeatable",
    )  # fmt: skip
    parser.add_argument(
        "--max-size", type=size_bytes, metavar="SIZE",
        help="refuse a larger checkout (default: 5GiB)",
    )  # fmt: skip


def _branch(text: str) -> str:
    if not text:  # as from an unset variable; the copy would be on the owner's branch
        raise argparse.ArgumentTypeError("the name is empty")
    return text


def top_of(directory: Path) -> Path | None:
    """Return the nearest directory with a `.git`, at or above this one."""
    above = (directory, *directory.parents)
    return next((one for one in above if os.path.lexists(one / ".git")), None)


def present() -> str:
    """Return the top of the checkout that the user is in. Raise if it cannot be copied."""
    from nokv.client.inner import check_checkout

    if (top := top_of(Path.cwd())) is None:
        hint = "enter one, or name a directory: nokv run --from /repo --on /mnt -- COMMAND"
        raise UsageError("this is not in a mount of nokv, nor in a git checkout", hint=hint)
    check_checkout(top)
    return str(top)


def use_own_cluster(options: argparse.Namespace) -> str:
    """Return the cluster's secret if it is the user's `nokv up --require-token`, or nothing.

    The command then connects with it, unless the environment has a token.
    """
    import tomllib

    from nokv.wire.secret import token_from_environment

    local = None
    with suppress(ConfigError):
        local = default_cluster.find()
    if local is None or not local.running or find_cluster(options)[0] != local.addresses:
        return ""
    nodes = sorted(default_cluster.default_folder().glob("node-*/node.toml"))
    with suppress(LookupError, ValueError, NokvError):
        settings = [tomllib.loads(one.read_text()) for one in nodes]
        if all(one["auth"]["required"] for one in settings):
            secret = read_secret(nodes[0].parent / "data")
            options.cluster_id = local.cluster_id
            options.node_token = "" if token_from_environment() else secret
            return secret
    return ""


def prepare(options: argparse.Namespace) -> None:
    """Refuse the options that a copy of a checkout cannot have, and hide the cluster's secret."""
    from nokv.wire.secret import TOKEN_ENV, TOKEN_FILE_ENV, token_from_environment

    if options.merge_if_ok or options.accept_if_ok:
        option = "--merge-if-ok" if options.merge_if_ok else "--accept-if-ok"
        hint = "leave it out, and get the work afterwards: nokv run --fetch NAME"
        raise UsageError(f"{option} cannot change a local checkout", hint=hint)
    is_there = "/" not in (options.resume or "") and Path(options.checkout).is_dir()
    if not (is_there or options.on):
        message = f"you have no checkout of this copy at {output.shown(options.checkout)}"
        raise UsageError(message, hint="name a directory to show the copy in: --on DIR")
    if options.at:
        raise UsageError("a local checkout has no snapshots for --at", hint="leave it out")
    if options.own_secret and token_from_environment() == options.own_secret:
        options.node_token = options.own_secret
        for name in TOKEN_ENV, TOKEN_FILE_ENV:
            os.environ.pop(name, None)


async def start(fs: AsyncClient, options: argparse.Namespace, *, sandboxed: bool) -> Run:
    """Upload the checkout, and return a new copy of it."""
    if not (options.upload or (options.own_secret and fs.core.volume.kind == "local")):
        message = (
            f"this would upload {output.shown(options.checkout)}, with ignored files such as .env,"
            " to a cluster or store that others may reach"
        )
        hint = (
            "allow it with --upload; or use a new cluster of your own: nokv up --require-token;"
            " or work in a git clone in a mount"
        )
        raise UsageError(message, hint=hint)
    with output.status():
        return await fs.runs.start_checkout(
            options.checkout,
            options.name,
            branch=options.branch or "",
            exclude=[str(Path.cwd() / one) for one in options.exclude],
            max_bytes=options.max_size,
            command=options.command,
            sandboxed=sandboxed,
        )
