"""`nokv import` and `nokv source`: use the objects of a bucket without copying them."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from nokv.cli import output
from nokv.cli.arguments import add_action, add_flag, set_command
from nokv.cli.connection import add_config, set_for_operators, with_client
from nokv.cli.error_output import complain
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.cli.namespace import merge
from nokv.cli.paths import CREATE, add_path
from nokv.errors import AlreadyExists, ConfigError, DataDirectoryError, Forbidden, UsageError

if TYPE_CHECKING:
    from nokv.client import AsyncClient, MergeResult
    from nokv.client.buckets.sources import OnInvalid, OnStep
    from nokv.types.sources import Source

ACCESS: Final = ("endpoint", "region", "profile", "anonymous")
"""The options that say how to reach a bucket."""

_CONFLICTS: Final = (
    "choose a side with --ours PATTERN (the directory) or --theirs PATTERN (the bucket)"
)


def add_import(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv import`."""
    parser.epilog = (
        "It reads only the listing; files are read from the bucket when they are used, and NoKV"
        " never changes it. The first import from a prefix needs the admin secret."
    )
    parser.add_argument("url", metavar="URL", help="s3://BUCKET/PREFIX")
    add_path(parser, "path", CREATE, "a new directory; with --refresh or --copy, an imported one")
    add_flag(parser, "--refresh", "apply what has changed in the bucket, and keep local changes")
    add_flag(parser, "--copy", "store the bytes in the volume; repeat it after an interruption")
    add_flag(parser, "--skip-invalid", "leave out objects that cannot be files, instead of failing")
    add_flag(parser, "--dry-run", "show what it would do, and change nothing")
    add_flag(parser, "--json", "print one JSON object for each invalid key, and for each step")
    refreshing = parser.add_argument_group("with --refresh")
    for flag, side in (("--ours", "directory"), ("--theirs", "bucket")):
        refreshing.add_argument(
            flag, action="append", default=[], metavar="PATTERN",
            help=f"resolve conflicts at matching paths in favour of the {side}; repeatable",
        )  # fmt: skip
    add_flag(refreshing, "--replace", "if the changes are too many, replace the directory")
    _add_access(parser)
    add_config(parser)
    set_command(parser, _run)


def _add_access(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("the bucket")
    for flag, metavar, text in (
        ("--endpoint", "URL", "its server, or aws (default: that of the profile or the volume)"),
        ("--region", "REGION", "its region (default: ask the server)"),
        ("--profile", "NAME", "the AWS profile that each reader looks up on its own machine"),
    ):
        group.add_argument(flag, default="", metavar=metavar, help=text)
    add_flag(group, "--anonymous --no-sign-request", "do not sign requests: a public bucket")


def _access(options: argparse.Namespace) -> dict[str, Any]:
    return {name: getattr(options, name) for name in ACCESS}


class _NeedsOperator(Exception):
    """The source is new, and nothing was changed yet."""


def _run(options: argparse.Namespace) -> int:
    """Look for the admin secret only if it is needed, because compute nodes do not have it."""
    if not options.refresh and (options.ours or options.theirs or options.replace):
        raise UsageError("--ours, --theirs and --replace need --refresh")
    try:
        return with_client(_try_import, only_reads=options.dry_run)(options)
    except _NeedsOperator as needs:
        refusal = needs.__cause__
        assert refusal is not None
    try:
        return with_client(_import, operator=True)(options)
    except ConfigError, DataDirectoryError:
        if options.config:
            raise
        raise refusal from None


async def _try_import(fs: AsyncClient, options: argparse.Namespace) -> int:
    try:
        return await _import(fs, options)
    except Forbidden as error:
        if fs.core.caller.token:
            raise
        options.cluster = ",".join(node.address for node in fs.core.router.nodes)
        raise _NeedsOperator from error


async def _import(fs: AsyncClient, options: argparse.Namespace) -> int:
    path = options.path
    if options.refresh or (options.copy and await fs.exists(path)):
        await _check_source(fs, options)
        if options.refresh and (code := await _refresh(fs, options)):
            return code
    else:
        await _import_new(fs, options)
        if options.dry_run:
            return 0
    return await _copy(fs, options) if options.copy else 0


async def _check_source(fs: AsyncClient, options: argparse.Namespace) -> None:
    """Refuse a URL or options that an existing directory would ignore."""
    from nokv.client.buckets.s3_urls import check_access, split_url

    path, url = options.path, "s3://{}/{}".format(*split_url(options.url)).removesuffix("/")
    source = await fs.sources.of(path)
    if source is not None:
        if url != source.url:
            message = "{} was imported from {}, not from {}"
            raise UsageError(message, path, source.url, url, hint="name that URL")
        check_access(source, **_access(options))
    elif not options.refresh and url not in (await fs.sources.copy(path, dry_run=True)).urls:
        message = "{} exists, and has no files that need {}"
        raise AlreadyExists(message, path, url, hint="to import, choose a path that is free")


async def _import_new(fs: AsyncClient, options: argparse.Namespace) -> None:
    with _steps() as on_step:
        done = await fs.sources.import_tree(
            options.url, options.path, **_access(options), skip_invalid=options.skip_invalid,
            dry_run=options.dry_run, on_invalid=_on_invalid(options), on_step=on_step,
        )  # fmt: skip
    if options.json:
        counts = {
            name: getattr(done, name) for name in ("files", "bytes", "directories", "skipped")
        }
        output.line({"url": done.source.url, **output.named("path", options.path), **counts})
        return
    verb = "dry run: would import" if options.dry_run else "imported"
    what = f"{output.plural(done.files, 'file')}, {output.size(done.bytes)}"
    skipped = f"; skipped {output.plural(done.skipped, 'object')}" if done.skipped else ""
    print(output.shown(f"{verb} {what} from {done.source.url} into {options.path}{skipped}"))


async def _refresh(fs: AsyncClient, options: argparse.Namespace) -> int:
    async def merging(**_: object) -> MergeResult:
        with _steps() as on_step:
            done = await fs.sources.refresh(
                options.path, ours=options.ours, theirs=options.theirs, replace=options.replace,
                skip_invalid=options.skip_invalid, dry_run=options.dry_run,
                on_invalid=_on_invalid(options), on_step=on_step,
            )  # fmt: skip
        return done.merge

    return await merge.perform(fs, merging, options.path, options, options, cure=_CONFLICTS)


async def _copy(fs: AsyncClient, options: argparse.Namespace) -> int:
    with _steps() as on_step:
        done = await fs.sources.copy(
            options.path, dry_run=options.dry_run, onerror=_complain, on_step=on_step
        )
    holders = list(dict.fromkeys(one.holder for one in done.still_foreign))
    if options.json:
        counts = {"copied_files": done.files, "copied_bytes": done.bytes, "failed": done.failed}
        output.line({**output.named("path", options.path), **counts, "still_foreign": holders})
    else:
        verb = "dry run: would copy" if options.dry_run else "copied"
        failed = f"; {done.failed} failed" if done.failed else ""
        print(f"{verb} {output.plural(done.files, 'file')}, {output.size(done.bytes)}{failed}")
        for holder in holders:
            print(f"still needs the bucket: {output.shown(holder)}")
    return EXIT_FAILED if done.failed else 0


def _complain(error: OSError) -> None:
    complain(error, about=error.filename)


def _on_invalid(options: argparse.Namespace) -> OnInvalid:
    def report(key: str, reason: str) -> None:
        if options.json:
            output.line({**output.named("key", key), "reason": reason})
        else:
            print(f"invalid: {output.shown(key)}: {reason}")

    return report


@contextmanager
def _steps() -> Iterator[OnStep]:
    """Show the progress of the present step, if standard error is a terminal."""
    if not sys.stderr.isatty():
        yield lambda *_: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

    columns = TextColumn("{task.description}", markup=False), BarColumn(), TimeElapsedColumn()
    console = Console(stderr=True)
    with Progress(
        *columns, console=console, transient=True, redirect_stdout=sys.stdout.isatty()
    ) as bar:
        task = bar.add_task("starting", total=None)

        def show(step: str, done: int, total: int) -> None:
            shown: Callable[[int], str] = output.size if step == "copying" else "{:,}".format
            text = f"{step} {shown(done)} of {shown(total)}" if total else f"{step} {shown(done)}"
            text = "waiting for a refresh that runs, or was killed" if step == "waiting" else text
            bar.update(task, description=text, completed=done, total=total or None)

        yield show


# ---------------------------------------------------------------- sources


def add_source(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv source`."""
    parser.epilog = "A source records where imported files lie. It contains no credentials."
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)

    listed = add_action(actions, "list", "list the sources")
    add_flag(listed, "--json", "print one JSON object per line")
    set_command(listed, with_client(_list, only_reads=True))

    add = add_action(actions, "add", "let others import from a prefix, or change how it is read")
    add.add_argument("url", metavar="URL", help="s3://BUCKET/PREFIX")
    _add_access(add)
    set_for_operators(add, _add)

    remove = add_action(actions, "remove", "remove a source that no file needs")
    remove.add_argument("url", metavar="URL", help="as nokv source list shows it")
    remove.add_argument(
        "--endpoint", default="", metavar="URL", help="its server, if several have this URL"
    )
    set_for_operators(remove, _remove)


async def _list(fs: AsyncClient, options: argparse.Namespace) -> int:
    for one in await fs.sources.list():
        if options.json:
            names = ("url", "bucket", "prefix", *ACCESS)
            output.line({name: getattr(one, name) for name in names})
        else:
            print(_line(one))
    return 0


def _line(source: Source) -> str:
    keys = "anonymous" if source.anonymous else source.profile and f"profile {source.profile}"
    words = source.url, source.endpoint or "aws", source.region, keys
    return output.shown("  ".join(filter(None, words)))


async def _add(fs: AsyncClient, options: argparse.Namespace) -> int:
    print(_line(await fs.sources.add(options.url, **_access(options))))
    return 0


async def _remove(fs: AsyncClient, options: argparse.Namespace) -> int:
    await fs.sources.remove(options.url, endpoint=options.endpoint)
    return 0
