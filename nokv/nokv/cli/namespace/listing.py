"""`nokv ls`, `stat`, `tree` and `du`: show directories and attributes."""

from __future__ import annotations

import argparse
import stat
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from nokv.cli import output
from nokv.cli.arguments import add_at, add_flag, count, set_command
from nokv.cli.connection import Reading, with_reader
from nokv.cli.error_output import complain, each
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.cli.paths import READ, add_path
from nokv.errors import (
    NameTooLong,
    NokvError,
    NotADirectory,
    NotFound,
    PermissionDenied,
    ResultTooLarge,
    TooManyLinks,
)
from nokv.types.shards import shard_of

if TYPE_CHECKING:
    from nokv.client.entries import Entry
    from nokv.client.files.foreign_origins import Origin
    from nokv.client.reads import ReadHandle
    from nokv.types.values import Attr


SORTED_MAX: Final = 100_000
"""Maximum number of entries that `ls` sorts in memory."""


def _common(parser: argparse.ArgumentParser, work: Reading) -> None:
    add_at(parser)
    set_command(parser, with_reader(work))
    add_flag(parser, "--json", "print one JSON object per line")


async def _top(fs: ReadHandle) -> str:
    """Return the default path: the snapshot's directory, or the root."""
    from nokv.client.readonly import SnapshotView

    return await fs.top() if isinstance(fs, SnapshotView) else "/"


# ---------------------------------------------------------------- ls


def add_ls(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv ls`."""
    add_path(
        parser,
        "paths",
        READ,
        "a file, a directory or a pattern such as '/models/*' (default: the root)",
        "*",
    )
    add_flag(
        parser, "-l --long",
        "show mode, links, owner, group, size (entries of a directory) and time",
    )  # fmt: skip
    add_flag(parser, "-h --human-readable", "with -l: show sizes as 1.5MiB")
    add_flag(parser, "-R --recursive", "list the directories below too")
    parser.add_argument(
        "-t", dest="order", action="store_const", const="mtime_ns", help="newest first"
    )
    parser.add_argument(
        "-S", dest="order", action="store_const", const="size", help="largest first"
    )
    add_flag(parser, "-r --reverse", "reverse the order")
    add_flag(parser, "-d --directory", "list directories themselves, not their contents")
    add_flag(parser, "-a --all", "accepted as in ls(1): names with a leading dot are always listed")
    add_flag(parser, "-1", "accepted as in ls(1): names are always listed one per line")
    _common(parser, _ls)


async def _ls(fs: ReadHandle, options: argparse.Namespace) -> int:
    several = len(options.paths) > 1 and not options.json
    follow = not (options.long or options.directory)

    async def one(path: str) -> int:
        attr = await fs.lstat(path)
        if stat.S_ISLNK(attr.mode) and follow:
            attr = await fs.stat(path)
        if options.directory or not stat.S_ISDIR(attr.mode):
            await _show(fs, options, path, path, attr)
        elif options.recursive:
            return await _list_tree(fs, options, path)
        else:
            if several:
                print(f"{output.shown(path)}:")
            await _list(fs, options, path)
        return 0

    paths = options.paths or [await _top(fs)]
    if len(paths) > 1:
        found = [(path, await _attr_or_none(fs, path, follow=follow)) for path in paths]
        paths = _sorted(options, found)
        directories = {path for path, attr in found if attr is not None and stat.S_ISDIR(attr.mode)}
        if not options.directory:  # files come first, because the contents of directories follow
            paths.sort(key=directories.__contains__)
    return await each(paths, one)


async def _attr_or_none(fs: ReadHandle, path: str, *, follow: bool) -> Attr | None:
    """Return the attributes to sort a path by. Its errors are reported when it is listed."""
    try:
        return await (fs.stat(path) if follow else fs.lstat(path))
    except NotFound, NotADirectory, PermissionDenied, TooManyLinks, NameTooLong:
        return None


def _sorted[T](options: argparse.Namespace, found: list[tuple[T, Attr | None]]) -> list[T]:
    """Return the first of each pair, in the order that -t, -S and -r select by the second."""
    if options.order:
        found.sort(key=lambda one: 0 if one[1] is None else -getattr(one[1], options.order))
    return [one for one, _ in (reversed(found) if options.reverse else found)]


async def _entries(fs: ReadHandle, options: argparse.Namespace, path: str) -> AsyncIterator[Entry]:
    """Yield the entries of a directory in the selected order. Only sorting needs all in memory."""
    attrs = options.long or options.json or options.order is not None
    found: list[tuple[Entry, Attr | None]] = []
    async for entry in fs.scandir(path, attrs=attrs):
        if not (options.order or options.reverse):
            yield entry
            continue
        if len(found) == SORTED_MAX:
            message = f"{path} has more than {SORTED_MAX} entries, too many to sort"
            raise ResultTooLarge(message, hint="list it without -t, -S and -r")
        found.append((entry, entry.attr))
    for entry in _sorted(options, found):
        yield entry


async def _list(fs: ReadHandle, options: argparse.Namespace, path: str) -> list[str]:
    """List a directory and return its subdirectories."""
    below = []
    async for entry in _entries(fs, options, path):
        await _show(fs, options, entry.name, entry.path, entry.attr)
        if options.recursive and entry.is_dir():
            below.append(entry.path)
    return below


async def _list_tree(fs: ReadHandle, options: argparse.Namespace, root: str) -> int:
    """List a directory and those below it, like `ls -R`. Report errors and continue."""
    code = 0
    waiting = [root]
    while waiting:
        path = waiting.pop()
        if not options.json:
            print(f"{output.shown(path)}:" if path == root else f"\n{output.shown(path)}:")
        try:
            waiting += reversed(await _list(fs, options, path))
        except NokvError as error:
            if path == root:
                raise
            complain(error, about=path)
            code = EXIT_FAILED
    return code


async def _show(
    fs: ReadHandle, options: argparse.Namespace, name: str, path: str, attr: Attr | None
) -> None:
    if options.json:
        assert attr is not None
        fields = {**output.named("name", name), **output.named("path", path)}
        output.line(fields | output.attr_fields(attr))
    elif options.long:
        assert attr is not None
        text = output.shown(name)
        if stat.S_ISLNK(attr.mode):
            text += f" -> {output.shown(await fs.readlink(path))}"
        print(output.long_line(attr, text, human=options.human_readable))
    else:
        print(output.bare(name))


# ---------------------------------------------------------------- stat


def add_stat(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv stat`."""
    add_path(parser, "paths", READ, "a file or directory", "+")
    add_flag(parser, "-L --follow", "show what a symbolic link points to")
    _common(parser, _stat)


async def _stat(fs: ReadHandle, options: argparse.Namespace) -> int:
    from nokv.client.fs import AsyncClient

    async def one(path: str) -> None:
        attr = await (fs.stat(path) if options.follow else fs.lstat(path))
        fields = output.named("path", path) | output.attr_fields(attr)
        if stat.S_ISLNK(attr.mode):
            fields |= output.named("target", await fs.readlink(path))
        if shard_of(attr.view, attr.inode) and isinstance(fs, AsyncClient):
            fields |= output.named("placed", await fs.shards.find(path) or "")
        origins: Sequence[Origin] = ()
        if stat.S_ISREG(attr.mode) and not attr.sha256:  # imported files have no SHA-256
            with suppress(PermissionDenied):
                origins = await fs.imported_from(path)
        if options.json:
            imported = [one._asdict() for one in origins]
            output.line(fields | {"imported": imported} if imported else fields)
            return
        for key, value in fields.items():
            text = _time(int(value)) if key.endswith("time_ns") else output.shown(str(value))
            print(f"{key.removesuffix('_ns'):>12}  {text}")
        for origin in origins:
            known = f"version {origin.version}" if origin.version else f"ETag {origin.etag}"
            text = f"{origin.url} ({known}): {output.size(origin.bytes)} without checksums"
            print(f"{'imported':>12}  {output.shown(text)}")

    return await each(options.paths, one)


def _time(ns: int) -> str:
    return f"{output.moment(ns)}.{ns % 1_000_000_000:09d}"


# ---------------------------------------------------------------- tree


def add_tree(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv tree`."""
    add_path(parser, "path", READ, "a directory (default: the root)", "?")
    parser.add_argument(
        "-L", "--level", type=count, default=0, metavar="N",
        help="show at most N levels (default, or 0: all)",
    )  # fmt: skip
    _common(parser, _tree)


async def _tree(fs: ReadHandle, options: argparse.Namespace) -> int:
    root = options.path or await _top(fs)
    if not options.json:
        print(output.shown(root))
    counts = {True: 0, False: 0}
    """Directories, and everything else."""
    code = 0

    async def one(path: str) -> None:
        nonlocal code
        code = await _branches(fs, options, path, counts)

    failed = await each([root], one)
    if not options.json and not failed:
        directories = output.plural(counts[True], "directory", "directories")
        print(f"\n{directories}, {output.plural(counts[False], 'file')}")
    return failed or code


class _Level(NamedTuple):
    """A directory whose entries are being shown."""

    path: str
    indent: str
    entries: AsyncIterator[tuple[Entry, bool]]


async def _branches(
    fs: ReadHandle, options: argparse.Namespace, root: str, counts: dict[bool, int]
) -> int:
    """Show everything below a directory. Report errors and continue; return the exit code."""
    from nokv.client.entries import attr_of

    code = 0

    def level(path: str, indent: str) -> _Level:
        return _Level(path, indent, _with_last(fs.scandir(path, attrs=options.json)))

    levels = [level(root, "")]
    while levels:
        path, indent, entries = levels[-1]
        try:
            entry, last = await anext(entries)
        except StopAsyncIteration:
            levels.pop()
            continue
        except NokvError as error:
            if len(levels) == 1:
                raise
            complain(error, about=path)
            code = EXIT_FAILED
            levels.pop()
            continue
        counts[entry.is_dir()] += 1
        if options.json:
            fields = {**output.named("path", entry.path), "depth": len(levels)}
            output.line(fields | output.attr_fields(attr_of(entry)))
        else:
            mark = "" if not entry.is_symlink() else f" -> {await fs.readlink(entry.path)}"
            print(f"{indent}{'└── ' if last else '├── '}{output.shown(entry.name + mark)}")
        if entry.is_dir() and (not options.level or len(levels) < options.level):
            levels.append(level(entry.path, indent + ("    " if last else "│   ")))
    return code


async def _with_last(entries: AsyncIterator[Entry]) -> AsyncIterator[tuple[Entry, bool]]:
    """Yield each entry, and whether it is the last one."""
    held: Entry | None = None
    async for entry in entries:
        if held is not None:
            yield held, False
        held = entry
    if held is not None:
        yield held, True


# ---------------------------------------------------------------- du


def add_du(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv du`."""
    add_path(parser, "paths", READ, "a file or directory (default: the root)", "*")
    how = parser.add_mutually_exclusive_group()
    how.add_argument(
        "-d", "--depth", "--max-depth", type=count, default=0, metavar="N",
        help="also count each directory down to N levels below (default: 0)",
    )  # fmt: skip
    add_flag(how, "-s --summarize", "show only the totals, which is the default")
    add_flag(
        parser, "-h --human-readable",
        "accepted as in du(1): sizes are always readable; --json has exact bytes",
    )  # fmt: skip
    _common(parser, _du)


async def _du(fs: ReadHandle, options: argparse.Namespace) -> int:
    async def one(path: str) -> int:
        code, waiting = 0, [(path, options.depth)]
        while waiting:
            directory, depth = waiting.pop()
            try:
                below = await _count(fs, options, directory, depth)
            except NokvError as error:
                if directory == path:
                    raise
                complain(error, about=directory)
                code = EXIT_FAILED
            else:
                waiting += [(name, depth - 1) for name in reversed(below)]
        return code

    return await each(options.paths or [await _top(fs)], one)


async def _count(fs: ReadHandle, options: argparse.Namespace, path: str, depth: int) -> list[str]:
    """Show the usage of a directory, with one read, or the size of a file.

    Return the subdirectories, unless `depth` is 0.
    """
    try:
        usage = await fs.usage(path)
        entries, n_bytes = usage.entries, usage.bytes
    except NotADirectory:
        entries, n_bytes, depth = 0, (await fs.stat(path)).size, 0
    if options.json:
        output.line({**output.named("path", path), "entries": entries, "bytes": n_bytes})
    else:
        print(f"{output.short_size(n_bytes):>12} {entries:>12} entries  {output.shown(path)}")
    if not depth:
        return []
    return [entry.path async for entry in fs.scandir(path, attrs=False) if entry.is_dir()]
