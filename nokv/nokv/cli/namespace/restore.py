"""`nokv rollback --copy` and `--missing`: restore single names, and print which ones."""

from __future__ import annotations

import argparse
import posixpath
import sys
import time
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

from nokv.cli import output
from nokv.cli.connection import with_client
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.cli.namespace.outcomes import Failures
from nokv.cli.paths import RESTORE, follow_links
from nokv.errors import InvalidArgument, SnapshotGone, UsageError, quoted

if TYPE_CHECKING:
    from nokv.client import Listed, RecentWrites, Restored
    from nokv.client.fs import AsyncClient


class _UnconfirmedError(Exception):
    """Stops a restore before its first change, to ask the user."""


def run_restore(options: argparse.Namespace, paths: Sequence[str]) -> int:
    """Run a restore. After a question it plans again, because the tree may have changed."""
    # A pattern would match the present names, and miss the removed ones.
    role = RESTORE.but(matches=False, changes=not options.dry_run)
    if not all(paths):  # as from an unset variable
        raise UsageError("a path is empty")
    options.paths, options.confirmed = [role(path) for path in paths], None
    while True:
        try:
            return with_client(_restore, only_reads=options.dry_run)(options)
        except _UnconfirmedError:
            if not _is_confirmed():
                sys.stderr.write("nokv: nothing was changed\n")
                return EXIT_FAILED


def _is_confirmed() -> bool:
    sys.stderr.write("add them? [y/N] ")
    sys.stderr.flush()
    try:
        return input().strip().lower() in {"y", "yes"}
    except EOFError:
        return False


def refuse_root(options: argparse.Namespace, path: str) -> None:
    """Raise InvalidArgument for the root."""
    if not path.strip("/"):
        copy = output.command(options, "cp", "-a", "--at", options.snapshot, "/NAME", "/")
        raise InvalidArgument("the root cannot be rolled back", hint=f"copy its entries: {copy}")


async def _restore(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.files.watchers import replacing
    from nokv.client.restoring.listing import Listing

    wall_ns = await _resolve(fs, options)
    paths, failures, changed, skipped = options.paths, Failures(), Listing(), Listing()
    notify = replacing(fs, posixpath.commonpath(paths), options.at_fixed)
    with output.status():
        async with nullcontext() if options.dry_run else notify:
            done = await fs.restore(
                paths,
                options.at_fixed,
                only_missing=options.missing,
                dry_run=options.dry_run,
                on_change=lambda kind, path: (skipped if kind == "skipped" else changed)(
                    kind, path
                ),
                on_mixed=partial(_check_mixed, options),
                on_recent=partial(
                    warn_of_writes, hint="they go to the trash; restart their programs"
                ),
                on_outcome=failures,
            )
    code = failures.finish()
    if lines := skipped.lines():
        text = "left out, because their repository or database has changed since:"
        output.warn(text + _indented(lines), "to bring one back nevertheless, name its path")
    if options.json:
        fields: dict[str, Any] = {"snapshot": options.snapshot, "wall_ns": wall_ns} | done._asdict()
        fields["paths"], fields["dry_run"] = paths, options.dry_run
        fields["changes"] = [_fields(one) for one in (*changed.lines(), *lines)]
        output.line(output.named("path", paths[0]) | fields)
        return code
    for one in changed.lines():
        print(f"{one.kind:<8}  {_named(one)}")
    _print_summary(options, done, wall_ns, is_partial=bool(code))
    return code


async def _resolve(fs: AsyncClient, options: argparse.Namespace) -> int:
    """Fix the time, and follow the unchanged links of a mount. Return the time of the state."""
    from nokv.client.paths import components
    from nokv.client.versions.links import is_original
    from nokv.times import moment_ns

    options.at_fixed = getattr(options, "at_fixed", "") or fs.at(options.snapshot).name
    may_follow = partial(is_original, fs, fs.at(options.at_fixed))
    try:
        for number, path in enumerate(options.paths):
            if path in options.from_mounts:
                options.paths[number], _ = await follow_links(fs, options, path, may_follow)
            refuse_root(options, options.paths[number])
            components(options.paths[number])  # refuses a relative path outside of mounts
        return await fs.at(options.at_fixed).taken_ns(options.paths[0])
    except SnapshotGone as error:
        if moment_ns(options.snapshot, time.time_ns()):
            error.hint = f"a time begins with @: {quoted('@' + options.snapshot)}"
        raise


def _check_mixed(options: argparse.Namespace, names: Sequence[Listed]) -> None:
    if names == options.confirmed:
        return
    text = "the tree has other changes since then, so these names may have been removed on purpose:"
    output.warn(text + _indented(names), "to restore only your own loss, see: nokv history DIR")
    if sys.stdin.isatty() and not (options.yes or options.dry_run):
        options.confirmed = names
        raise _UnconfirmedError


def _print_summary(
    options: argparse.Namespace, done: Restored, wall_ns: int, *, is_partial: bool
) -> None:
    paths, at = options.paths, options.at_fixed
    subject = output.shown(paths[0]) if len(paths) == 1 else f"{len(paths):,} paths"
    verb = "is" if len(paths) == 1 else "are"
    if options.dry_run:
        verb = "would be"
    state = "restored"
    if is_partial and any(done):
        state = "partly restored"
    elif is_partial:
        verb = "would not be" if options.dry_run else f"{verb} not"
    source = output.moment(wall_ns) if at.startswith("@") else f"snapshot {at}"
    counts = ", ".join(f"{n:,} {kind}" for kind, n in done._asdict().items() if n)
    print(f"{subject} {verb} {state} from {source}: {counts or 'nothing was changed'}")
    if options.dry_run:
        print("this was a dry run")
    elif done.replaced or done.removed:
        listing = output.command(options, "trash", "list", posixpath.commonpath(paths))
        print(f"replaced and removed files are in the trash: {listing}")


def _named(one: Listed) -> str:
    if one.below:
        return f"{output.plural(one.below, 'name', 'names')} below {output.shown(one.path)}"
    return output.shown(one.path)


def _indented(lines: Sequence[Listed]) -> str:
    return "".join(f"\n  {_named(one)}" for one in lines)


def _fields(one: Listed) -> dict[str, Any]:
    return {"kind": one.kind, **output.named("path", one.path), "below": one.below}


def warn_of_writes(writes: RecentWrites, hint: str) -> None:
    """Warn of the files that programs may still be writing."""
    names = ", ".join(map(output.shown, writes.paths))
    if writes.files > len(writes.paths):
        names += ", ..."
    files = output.plural(writes.files, "file was", "files were")
    output.warn(f"{files} written in the last minutes: {names}", hint)
