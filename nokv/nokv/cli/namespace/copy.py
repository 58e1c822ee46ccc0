"""`nokv cp`: copy files within the namespace, without copying their data."""

from __future__ import annotations

import argparse
import posixpath
from typing import TYPE_CHECKING, NamedTuple

from nokv.cli.client import (
    Existing,
    Named,
    Skipped,
    add_at,
    basename,
    is_directory,
    join,
    with_client,
)
from nokv.cli.main import EXIT_FAILED, add_cluster, complain
from nokv.cli.namespace.files import in_parallel, put_directory, put_link
from nokv.cli.namespace.names import follow_target, into_directory, is_same
from nokv.errors import IsADirectory, NokvError, NotSupported

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient
    from nokv.client.reads import ReadHandle
    from nokv.types.values import Attr


def add_cp(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv cp`."""
    parser.epilog = "To copy local files into the namespace or out of it: nokv put, nokv get."
    parser.add_argument(
        "sources", nargs="+", type=Existing, metavar="SOURCE", help="a file or directory to copy"
    )
    parser.add_argument(
        "target", type=Named, metavar="TARGET", help="a new path, or a directory to copy into"
    )
    parser.add_argument(
        "-r", "-R", "--recursive", action="store_true",
        help="copy directories too, file by file; `nokv clone` copies one at once",
    )  # fmt: skip
    parser.add_argument(
        "-f", "--force", action="store_true",
        help="has no effect: cp never asks, and replaces only files that you may write",
    )  # fmt: skip
    parser.add_argument("-n", "--no-replace", action="store_true", help="fail for files that exist")
    add_at(parser)
    add_cluster(parser)
    parser.set_defaults(run=_run_cp)


def _run_cp(options: argparse.Namespace) -> int:
    follow_target(options)
    return with_client(_cp)(options)


class _File(NamedTuple):
    source: str
    target: str
    is_argument: bool = False


async def _cp(fs: AsyncClient, options: argparse.Namespace) -> int:
    shown: ReadHandle = fs
    if options.at:
        snapshot = fs.at(options.at)
        await snapshot.info()
        shown = snapshot
    into = await into_directory(fs, shown, options)
    files: list[_File] = []
    replace = not options.no_replace
    code = 0
    for source in options.sources:
        target = join(options.target, basename(source)) if into else options.target
        try:
            if not is_directory(await shown.stat(source)):
                files.append(_File(source, target, is_argument=True))
            elif options.recursive:
                code = await _tree(fs, shown, source, target, files, replace=replace) or code
            else:
                hint = "copy it with -r, or at once: nokv clone"
                raise IsADirectory(f"{source} is a directory", hint=hint)
        except NokvError as error:
            complain(error, about=source)
            code = EXIT_FAILED

    async def one(file: _File) -> None:
        await fs.copy(
            file.source,
            file.target,
            at=options.at or None,
            replace=replace,
            follow=file.is_argument,
        )

    return await in_parallel(files, one, lambda file: f"{file.source} to {file.target}") or code


async def _is_inside(fs: AsyncClient, path: str, directory: Attr) -> bool:
    """Return whether a path, which may be new, leads to a directory or below it."""
    from nokv.client.cluster.options import Options, ask, expect
    from nokv.types.reads import AttrReply, GetAttr
    from nokv.types.values import At

    try:
        here = await fs.stat(path if await fs.is_dir(path) else posixpath.dirname(path))
        while not is_same(here, directory):
            request = GetAttr(At(here.view, here.inode, (b"..",)))
            _, value = await ask(fs.core, Options(fs.core.config.deadline_s), request)
            below, here = here, expect(value, AttrReply).attr
            if is_same(here, below):
                return False
    except NokvError:  # a directory above is closed to the caller, or the copy will fail anyway
        return False
    return True


async def _tree(
    fs: AsyncClient,
    shown: ReadHandle,
    source: str,
    target: str,
    files: list[_File],
    *,
    replace: bool,
) -> int:
    """Create the directories and links of a tree, and add its files to `files`."""
    top = posixpath.normpath(source)
    attr = await shown.stat(top)
    if shown is fs and await _is_inside(fs, posixpath.normpath(target), attr):
        message = f"{source} cannot be copied into itself"
        raise NotSupported(message, hint="clone it: nokv clone")
    code = 0
    skipped = Skipped()
    made: Attr | None = None
    modes = {top: attr.mode & 0o7777}
    async for directory, below, others in shown.walk(top, onerror=skipped):
        here = target.rstrip("/") + directory[len(top.rstrip("/")) :]
        try:
            there = await put_directory(fs, here, modes.pop(directory) | 0o700)
        except NokvError as error:
            complain(error, about=here)
            below.clear()  # report one error for everything below
            code = EXIT_FAILED
            continue
        made = made or there
        # Skip the copy itself, which may be inside the source if `_is_inside` could not tell.
        below[:] = [one for one in below if one.attr and not is_same(one.attr, made)]
        for entry in below:
            assert entry.attr is not None
            modes[entry.path] = entry.attr.mode & 0o7777
        for entry in others:
            path = join(here, entry.name)
            if entry.is_file():
                files.append(_File(entry.path, path))
                continue
            try:
                if not entry.is_symlink():
                    message = f"{entry.path} is a device, FIFO or socket"
                    raise NotSupported(message, hint="it was skipped")
                await put_link(fs, await shown.readlink(entry.path), path, replace=replace)
            except NokvError as error:
                complain(error, about=path)
                code = EXIT_FAILED
    return code or skipped.code
