"""`nokv mkdir`, `rmdir`, `rm`, `mv` and `ln`: create, remove and move names."""

from __future__ import annotations

import argparse
import os
import shlex
from contextlib import nullcontext
from pathlib import PurePosixPath
from typing import TYPE_CHECKING

from nokv.cli import output
from nokv.cli.arguments import add_cluster, add_flag, set_command
from nokv.cli.connection import add_config, with_client
from nokv.cli.error_output import each
from nokv.cli.mount_paths import (
    awaiting_change,
    has_answered,
    outwait_mounts,
)
from nokv.cli.namespace.chmod_chown import GivenMode, new_mode
from nokv.cli.paths import CHANGE, CREATE, add_path, note_mounted
from nokv.errors import (
    CrossesShard,
    UsageError,
)

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient


# ---------------------------------------------------------------- mkdir


def add_mkdir(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv mkdir`."""
    add_path(parser, "paths", CREATE, "the new directory", "+")
    add_flag(parser, "-p --parents", "also create missing parents; accept existing directories")
    parser.add_argument(
        "-m", "--mode", type=new_mode, default=0o755, metavar="MODE",
        help="permission bits, such as 750 or g=rx (default: 755 less the umask)",
    )  # fmt: skip
    parser.add_argument(
        "--shard", type=int, default=0, metavar="NUMBER",
        help="place the directories and all that will be below on this shard (nokv shard list);"
        " needs the admin secret",
    )  # fmt: skip
    add_cluster(parser)
    add_config(parser)
    parser.set_defaults(run=_run_mkdir)


def _run_mkdir(options: argparse.Namespace) -> int:
    return with_client(_mkdir, operator=options.shard > 0)(options)


async def _mkdir(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.shell import names

    mode, parents = int(options.mode), options.parents

    async def one(path: str) -> None:
        if options.shard:
            is_new = await names.place_directory(fs, path, mode, options.shard, parents=parents)
        else:
            is_new = await names.make_directory(fs, path, mode, parents=parents)
        if is_new and isinstance(options.mode, GivenMode):
            await names.complete_mode(fs, path, mode)

    return await each(options.paths, one)


# ---------------------------------------------------------------- rmdir and rm


def add_rmdir(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv rmdir`."""
    add_path(parser, "paths", CHANGE, "an empty directory to remove", "+")
    add_flag(
        parser, "--shard",
        "remove directories that are placed on a shard; needs the admin secret",
    )  # fmt: skip
    add_cluster(parser)
    add_config(parser)
    parser.set_defaults(run=_run_rmdir)


def _run_rmdir(options: argparse.Namespace) -> int:
    return with_client(_rmdir, operator=options.shard)(options)


async def _rmdir(fs: AsyncClient, options: argparse.Namespace) -> int:
    return await each(options.paths, fs.shards.rmdir if options.shard else fs.rmdir)


def add_rm(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv rm`."""
    add_path(parser, "paths", CHANGE, "a file or directory to remove", "+")
    add_flag(
        parser, "-r -R --recursive",
        "remove directories too, each as one atomic change; unlike with rm(1), its owner needs"
        " no permission to write in it",
    )  # fmt: skip
    add_flag(parser, "-f --force", "ignore paths that do not exist")
    add_flag(
        parser, "--trash",
        "move files and directories to the trash; restore them with `nokv trash restore"
        " PATH`",
    )  # fmt: skip
    set_command(parser, with_client(_rm))


async def _rm(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.shell.names import remove

    removed: set[str] = set()

    async def one(path: str) -> None:
        is_inside = any(str(above) in removed for above in PurePosixPath(path).parents)
        if is_inside and not await fs.exists(path):
            return  # `/d/**` matches a directory and its contents
        try:
            await remove(
                fs, path, recursive=options.recursive, trash=options.trash, missing_ok=options.force
            )
            removed.add(path.rstrip("/"))
        except CrossesShard as error:
            below = await fs.core.shards.below(os.fsencode(path))
            placed = os.fsdecode(below[0].path) if below else path.rstrip("/")
            flags = "-f --trash" if options.trash else "-rf"
            hint = (
                f"empty it: nokv rm {flags} {shlex.join([placed + '/*', placed + '/.*'])};"
                f" then an operator removes it: nokv rmdir --shard {shlex.quote(placed)}"
            )
            raise error.reworded(hint=hint) from None

    return await each(options.paths, one)


# ---------------------------------------------------------------- mv


def add_mv(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv mv`."""
    add_path(parser, "sources", CHANGE, "a file or directory to move", "+", metavar="SOURCE")
    add_path(parser, "target", CREATE, "a new path, or a directory to move into", metavar="TARGET")
    add_flag(
        parser, "-f --force",
        "accepted as in mv(1): an existing file is replaced without a question",
    )  # fmt: skip
    add_flag(parser, "-n --no-replace", "fail if the target exists")
    add_flag(parser, "--exchange", "swap SOURCE and TARGET in one atomic change")
    add_flag(
        parser, "-T --no-target-directory", "use TARGET as the new path even if it is a directory"
    )
    set_command(parser, _run_mv)


def _run_mv(options: argparse.Namespace) -> int:
    if options.exchange and options.no_replace:
        raise UsageError("--exchange needs a TARGET that exists, and -n one that does not")
    options.target = CREATE.but(enters=_may_enter(options))(options.target)
    return with_client(_mv)(options)


def _may_enter(options: argparse.Namespace) -> bool:
    return not (options.exchange or options.no_target_directory)


async def _mv(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.paths import basename, child
    from nokv.client.shell import names

    if len(options.sources) > 1 and not _may_enter(options):
        raise UsageError("--exchange and --no-target-directory take one SOURCE")
    is_into = _may_enter(options) and await names.moves_into(fs, options.sources, options.target)
    into = options.target if is_into else ""
    moved: set[str] = set()

    async def one(source: str) -> None:
        target = child(into, basename(source)) if into else options.target
        is_tree = (
            has_answered(options) and await fs.is_dir(source) and not await fs.is_symlink(source)
        )
        async with awaiting_change(source) if is_tree else nullcontext():
            what = await names.move(
                fs,
                source,
                target,
                into=into,
                replace=not options.no_replace,
                exchange=options.exchange,
            )
        moved.add(what)
        if what == "copy":
            output.note(f"{target} is a copy in another view: programs must reopen its files")

    code = await each(options.sources, one, target=options.target)
    if "directory" in moved and not has_answered(options):
        # Otherwise `rm OLD/f` in a mount would remove the moved file.
        await outwait_mounts({node.address for node in fs.core.router.nodes})
    return code


# ---------------------------------------------------------------- ln


def add_ln(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv ln`."""
    parser.add_argument(
        "target", metavar="TARGET",
        help="the file to link to; with -s any text, relative to the directory of the link",
    )  # fmt: skip
    add_path(parser, "path", CREATE, "the new path, or an existing directory")
    add_flag(parser, "-s --symbolic", "create a symbolic link")
    add_flag(parser, "-f --force", "replace a file or link at PATH, in one atomic change")
    add_flag(
        parser, "-n --no-dereference", "accepted as in ln(1): a link at PATH is never followed"
    )
    set_command(parser, _run_ln)


def _run_ln(options: argparse.Namespace) -> int:
    if options.target and not options.symbolic:
        options.target = CHANGE.but(matches=False)(options.target)
    return with_client(_ln)(options)


async def _ln(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.shell import names

    target, symbolic = options.target, options.symbolic
    if symbolic:
        await note_mounted(fs, target)
    path = await names.link_path(fs, target, options.path, symbolic=symbolic)

    async def one(_: str) -> None:
        await names.link(fs, target, path, symbolic=symbolic, replace=options.force)

    return await each([path], one) if symbolic else await each([target], one, target=path)
