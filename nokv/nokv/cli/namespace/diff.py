"""`nokv diff`: compare two states of a directory."""

from __future__ import annotations

import argparse
import posixpath
import re
import sys
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from nokv.cli import output
from nokv.cli.arguments import add_flag, set_command
from nokv.cli.connection import warn_of_placed, with_client
from nokv.cli.paths import READ_PAST, Operand, follow_links, note_time
from nokv.errors import CrossesShard, InvalidArgument, NokvError, UsageError
from nokv.types.diffs import Changed, Seen

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient
    from nokv.client.inner import Tree
    from nokv.client.versions.diff import Difference
    from nokv.client.versions.private_copies import Run

_SIDE: Final = READ_PAST.but(matches=False)


def add_diff(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv diff`."""
    parser.epilog = (
        "A renamed file that was also modified has an R line and an M line."
        " A file that was written in place through a mount counts as modified, even with the same"
        " bytes. Changes below a directory that you may not read are left out, without a warning."
    )
    parser.add_argument(
        "left",
        type=_side,
        metavar="OLD",
        help="a snapshot's name, or the path of a directory (in a mount also ./NAME), which means"
        " its present state; or @TIME, which means NEW at that time of its history",
    )
    parser.add_argument(
        "right",
        type=_side,
        metavar="NEW",
        nargs="?",
        help="the same (default: the present state of the directory of snapshot OLD)",
    )
    parser.add_argument(
        "path", metavar="PATH", nargs="?", default="",
        help="compare only below this path, relative to both directories",
    )  # fmt: skip
    add_flag(
        parser, "--shallow",
        "show an added or deleted directory as one line; --stat adds its totals",
    )  # fmt: skip
    add_flag(parser, "--stat", "show sizes and a summary")
    add_flag(parser, "--patch", "print the changed lines, as git apply accepts them")
    add_flag(parser, "--json", "print one JSON object per line")
    set_command(parser, _run_diff)


def _side(text: str) -> str:
    """Argument type: the name of a snapshot, or a path, which has a `/` or begins with `.`."""
    is_path = ("/" in text or text.startswith(".")) and not text.startswith("@")
    return _SIDE.but(warns=False, keeps_links=False)(text) if is_path else text


def _run_diff(options: argparse.Namespace) -> int:
    if options.path.startswith("/"):
        message = f"PATH must be relative to the compared directories, got {options.path}"
        raise UsageError(message, hint="leave out the directory's own path")
    if options.patch and (options.json or options.stat or options.shallow):
        raise UsageError("--patch cannot be combined with --json, --stat or --shallow")
    options.path = "/".join(name for name in options.path.split("/") if name not in {"", "."})
    if options.left.startswith("@") and not (options.right or "").startswith("@"):
        options.right = _SIDE(options.right or ".")
    elif (options.right or "").startswith("@") and isinstance(options.left, Operand):
        options.left = _SIDE.but(warns=False)(options.left)
    return with_client(_diff, only_reads=True)(options)


async def _prepare_time(
    fs: AsyncClient, options: argparse.Namespace, time_side: str, path_side: str
) -> None:
    """Fix the time of one side, and let the other side be a directory."""
    from nokv.client.versions.links import is_link, is_unchanged

    at = fs.at(getattr(options, time_side)).name
    may_follow = partial(is_unchanged, fs, fs.at(at))
    path, _ = await follow_links(fs, options, getattr(options, path_side), may_follow)
    note_time(await fs.at(at).taken_ns(path))
    while not await fs.is_dir(path) or await is_link(fs, path):  # also a removed path
        path, name = posixpath.split(path)
        options.path = f"{name}/{options.path}".rstrip("/")
    setattr(options, time_side, at)
    setattr(options, path_side, path)


async def _diff(fs: AsyncClient, options: argparse.Namespace) -> int:
    for time_side, path_side in (("left", "right"), ("right", "left")):
        at, path = getattr(options, time_side) or "", getattr(options, path_side) or ""
        if at.startswith("@") and path.startswith("/"):
            await _prepare_time(fs, options, time_side, path_side)
    for_part = await _hint_for_part(fs, options)
    if for_part and await fs.is_dir(options.right):
        text = f"this compares all of snapshot {options.left} with its part {options.right}"
        output.note(text, for_part)
    totals = Totals()
    changes = fs.diff(options.left, options.right, options.path, expand=not options.shallow)
    try:
        if options.patch:
            rows = [_below(options.path, change) async for change in changes]
            new = options.right or (await fs.snapshots.get(options.left)).path_text
            await _print_patch_between(fs, rows, options.left, new)
        else:
            async for change in changes:
                totals.add(change)
                _print_change(change, options)
    except InvalidArgument as error:
        error.hint = for_part or error.hint
        raise
    except CrossesShard as error:
        hint = "to compare across shards, use diff -r in a mount"
        raise error.reworded(hint=hint) from None
    if fs.core.router.sharded:
        side = options.right or options.left
        side = options.left if side.startswith("@") else side
        top = side if side.startswith("/") else (await fs.at(side).info()).path_text
        await warn_of_placed(fs, f"{top.rstrip('/')}/{options.path}", "the diff", "compare")
    if options.stat and not options.json:
        print(totals.text(sizes=not options.shallow))
    return 0


def _print_change(change: Difference, options: argparse.Namespace) -> None:
    if options.json:
        output.line(fields_of(change))
        return
    is_file = all(one.file_type != 0o4 for one in (change.before, change.after) if one)
    path = change.path or (options.path if is_file else "")
    print(line_of(change._replace(path=path), sizes=options.stat))


def _below(top: str, change: Difference) -> Difference:
    old = change.old_path and f"{top}/{change.old_path}".strip("/")
    return change._replace(path=f"{top}/{change.path}".strip("/"), old_path=old)


async def print_patch_of_run(fs: AsyncClient, run: Run, state: int | None) -> None:
    """Print the changes in a copy, or those since a state, as a patch with the sources first."""
    from nokv.client.inner import Tree, by_folder, in_review_order, merge_warnings, state_name

    changes = [change async for change in fs.runs.diff(run.name, state)]
    since = run.snapshot if state is None else state_name(run.snapshot, state)
    target = run.snapshot if run.checkout else run.path
    sources, ignored, git = await in_review_order(fs, changes, target, run.copy)
    if run.checkout and ignored:  # nothing could bring the owner's .env back
        names, ignored = by_folder(one.path for one in ignored), []
        output.note(f"not in the patch, because they are ignored: {output.shown(names)}")
    changes = [*chain(sources, ignored, *git.values())]
    for text in await merge_warnings(fs, changes, since):
        output.warn(f"in the patch, {output.shown(text)}")
    await _print_patch(changes, await Tree.of(fs, since), await Tree.of(fs, run.copy))


async def _print_patch_between(
    fs: AsyncClient, changes: list[Difference], old: str, new: str
) -> None:
    """Print the changes between two paths, snapshots or times, with the sources first."""
    from nokv.client.inner import Tree, in_review_order

    trees = [
        await (Tree.of_time(fs, side, other) if side.startswith("@") else Tree.of(fs, side))
        for side, other in ((old, new), (new, old))
    ]
    if "@" in {old[0], new[0]}:
        old = new = trees[0].path
    sources, ignored, git = await in_review_order(fs, changes, old, new)
    await _print_patch([*chain(sources, ignored, *git.values())], *trees)


async def _print_patch(changes: list[Difference], old: Tree, new: Tree) -> None:
    """Print a patch, and name what it omits."""
    from nokv.client.inner import Omitted, patch

    async for part in patch(changes, old, new):
        if isinstance(part, Omitted):
            output.note(f"not in the patch: {part.path or '.'}: {part.reason}")
        elif sys.stdout.isatty():
            sys.stdout.write(re.sub(r"[^\t\n]+", lambda found: output.shown(found[0]), part))
        else:
            sys.stdout.buffer.write(part.encode(errors="surrogateescape"))
        sys.stdout.flush()


async def _hint_for_part(fs: AsyncClient, options: argparse.Namespace) -> str:
    """Return the right command if a whole snapshot is compared with a part of it; else nothing."""
    if options.left.startswith("/") or not (options.right or "").startswith("/") or options.path:
        return ""
    with suppress(NokvError):  # the comparison reports it
        snapshot = fs.at(options.left)
        top = (await snapshot.info()).path_text.rstrip("/")
        part = options.right.removeprefix(f"{top}/")
        if part not in {"", options.right} and await snapshot.exists(options.right):
            command = output.command(options, "diff", options.left, top or "/", part)
            return f"for the changes in that part: {command}"
    return ""


def line_of(change: Difference, *, sizes: bool) -> str:
    """Return a line for a change, with sizes if wanted; two for a renamed and modified one."""
    if change.old_path is not None and change.what:
        renamed = change._replace(after=change.before, what=Changed(0))
        modified = change._replace(kind="M", old_path=None)
        return f"{line_of(renamed, sizes=sizes)}\n{line_of(modified, sizes=sizes)}"
    path = output.shown(change.path or ".")
    text = f"{change.kind}  {path}"
    if change.old_path is not None:
        text = f"{change.kind}  {output.shown(change.old_path)} -> {path}"
    if not sizes:
        return text
    if change.before and change.after and change.before.mode != change.after.mode:
        text += f"  {change.before.mode:o} -> {change.after.mode:o}"
    before, after = (_size(seen) for seen in (change.before, change.after))
    if before and after:
        is_same = before == after and Changed.DATA not in change.what
        return f"{text}  {before}" if is_same else f"{text}  {before} -> {after}"
    return f"{text}  {before or after}"


def _size(seen: Seen | None) -> str:
    """Return the size to show for a state; empty if it has no size."""
    if seen is None:
        return ""
    if seen.file_type == 0o4 and not seen.entries:
        return "directory"
    if seen.file_type == 0o4:
        return f"{output.plural(seen.entries, 'entry', 'entries')}, {output.size(seen.size)}"
    return output.size(seen.size)


def fields_of(change: Difference) -> dict[str, Any]:
    """Return a change for JSON."""
    fields: dict[str, Any] = {"change": change.kind, **output.named("path", change.path)}
    if change.old_path is not None:
        fields |= output.named("old_path", change.old_path)
    names = [flag.name.lower() for flag in change.what if flag.name is not None]
    if names:
        fields["what"] = names
    for side, seen in (("before", change.before), ("after", change.after)):
        if seen is not None:
            fields[side] = _seen_fields(seen)
    return fields


def _seen_fields(seen: Seen) -> dict[str, Any]:
    fields: dict[str, Any] = {
        "type": output.TYPES.get(seen.file_type, "unknown"),
        "view": seen.view,
        "inode": seen.inode,
        "size": seen.size,
        "generation": seen.generation,
        "mode": f"{seen.mode:04o}",
        "uid": seen.uid,
        "gid": seen.gid,
        "mtime_ns": seen.mtime_ns,
    }
    if seen.file_type == 0o4:
        fields["entries"] = seen.entries
    return fields


class Totals:
    """A summary of changes."""

    _WORDS = (
        ("A", "added"),
        ("D", "deleted"),
        ("M", "modified"),
        ("R", "renamed"),
        ("T", "with another type"),
    )

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}
        self._bytes = 0

    def add(self, change: Difference) -> None:
        """Count a change."""
        for kind in "RM" if change.kind == "R" and change.what else change.kind:
            self._counts[kind] = self._counts.get(kind, 0) + 1
        for seen, sign in ((change.before, -1), (change.after, 1)):
            if seen is not None and seen.file_type != 0o4:
                self._bytes += sign * seen.size

    def text(self, *, sizes: bool = True) -> str:
        """Return the summary. `sizes` needs a change for each file."""
        parts = [f"{self._counts[k]} {word}" for k, word in self._WORDS if k in self._counts]
        sign = "-" if self._bytes < 0 else "+"
        counts = ", ".join(parts) or "no change"
        return f"{counts}; files: {sign}{output.size(abs(self._bytes))}" if sizes else counts
