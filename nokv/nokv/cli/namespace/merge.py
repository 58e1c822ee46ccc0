"""`nokv merge`, and the options and output that `nokv run --merge` shares with it."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from nokv.cli import mount_paths, output
from nokv.cli.arguments import add_flag, count, filled, set_command
from nokv.cli.connection import with_client
from nokv.cli.error_output import complain
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.cli.namespace.diff import Totals, fields_of, line_of
from nokv.cli.paths import CHANGE, READ, add_path
from nokv.errors import MergeConflict, NotADirectory, UsageError
from nokv.types.limits import MERGE_STEPS_MAX

if TYPE_CHECKING:
    from nokv.client import AsyncClient, Conflict, GitCommit, GitRepository, MergeResult

LEFT_OUT_MAX: Final = 10
"""Ignored paths that are printed."""

COMMITS_MAX: Final = 10
"""Commits of a repository that are printed."""

OPTIONS: Final = (
    *("dry_run", "ours", "theirs", "ignore", "text", "replace", "message", "expect"),
    *("git", "chown", "skip_ignored"),
)
"""The options that all kinds of merges pass on to the SDK."""

_STILL_MERGED: Final = (
    "if the clone still exists, it counts the undone changes as merged",
    "a merge of it will not bring them again, and a merge into it will remove them there",
)

_CURE: Final = (
    "choose a side with --ours PATTERN (the target) or --theirs PATTERN,"
    " or leave paths out with --ignore PATTERN"
)

_TARGET: Final = CHANGE.but(follows=True)


def add_merge(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv merge`."""
    parser.epilog = (
        "One directory must be a clone of the other. After a conflict nothing has changed, and the"
        " exit code is 1. Patterns are as in .gitignore, without !; quote them for the shell."
    )
    add_path(
        parser, "source", READ.but(follows=True),
        "the directory with the changes; with --undo, the one that was merged into",
        metavar="SOURCE",
    )  # fmt: skip
    add_path(parser, "target", _TARGET, "the directory that gets them", "?", "TARGET")
    parser.add_argument(
        "--undo", type=count, metavar="ID",
        help="reverse this merge, and keep later changes; nokv log has the ids",
    )  # fmt: skip
    add_merging(parser)
    add_flag(
        parser,
        "--force",
        "merge the source even if it is incomplete, or sandboxed with --git files",
    )
    add_flag(parser, "--json", "print one JSON object")
    set_command(parser, _run)


def add_merging(parser: argparse._ActionsContainer) -> None:
    """Add `OPTIONS`."""
    add_flag(parser, "--dry-run", "show what the merge would do, and change nothing")
    for flag, text in (
        ("--ours", "resolve conflicts at matching paths in favour of the target"),
        ("--theirs", "resolve conflicts at matching paths in favour of the source"),
        ("--ignore", "leave matching paths out of the merge"),
    ):
        parser.add_argument(
            flag, action="append", default=[], metavar="PATTERN", help=f"{text}; repeatable"
        )
    add_flag(
        parser, "--skip-ignored", "leave out the untracked files that the target's git ignores"
    )
    add_flag(parser, "--text", "merge text files that both sides changed by lines; needs git")
    parser.add_argument(
        "--git", choices=("auto", "branch", "files"),
        help="branch: commits arrive as refs, and HEAD, branches and index remain; auto: these"
        " follow the source if that loses nothing; files: .git is merged like any directory"
        " (default: auto; branch for a sandboxed copy)",
    )  # fmt: skip
    add_flag(
        parser, "--chown", "give the merged entries to the target's owner, without set-id bits"
    )
    add_flag(
        parser, "--replace",
        "if the merge is too large for one command, replace the directory as an accept does",
    )  # fmt: skip
    parser.add_argument(
        "--expect", type=filled, metavar="VALUE",
        help="refuse if anything differs from the dry run whose --json had this `expect`",
    )  # fmt: skip
    parser.add_argument("-m", "--message", default="", metavar="TEXT", help="a note for nokv log")


def chosen(options: argparse.Namespace) -> dict[str, Any]:
    """Return `OPTIONS` as arguments for the SDK."""
    found = {name: getattr(options, name) for name in OPTIONS}
    patterns = {name: [*map(_in_namespace, found[name])] for name in ("ours", "theirs", "ignore")}
    return found | patterns


def _in_namespace(pattern: str) -> str:
    """Return a pattern that is an absolute path in a mount as a path of the namespace."""
    from nokv.client.versions.merging.patterns import MountedPath

    place = mount_paths.find_as_written(pattern) if pattern.startswith("/") else None
    if place is None:
        return pattern
    found = MountedPath(f"{place.path}/" if pattern.endswith("/") else place.path)
    found.written = pattern
    return found


def _run(options: argparse.Namespace) -> int:
    if options.undo is None and options.target is None:
        raise UsageError("a merge needs two directories", hint="nokv merge SOURCE TARGET")
    if options.undo is not None:
        if options.target is not None or options.force or options.chown or options.skip_ignored:
            message = "--undo takes one directory, and no --force, --chown or --skip-ignored"
            raise UsageError(message, hint="nokv merge --undo ID DIR")
        options.source, options.target = None, _TARGET(options.source)
    return with_client(_merge, only_reads=options.dry_run)(options)


async def _merge(fs: AsyncClient, options: argparse.Namespace) -> int:
    for path in filter(None, (options.source, options.target)):
        if await fs.is_file(path):
            raise NotADirectory("{} is not a directory", path, hint="to copy a file: nokv cp")
    if options.undo is None:
        merging = partial(
            fs.merge, options.source, options.target, force=options.force, **chosen(options)
        )
    else:
        how = chosen(options)
        del how["chown"], how["skip_ignored"]
        merging = partial(fs.undo_merge, options.target, options.undo, **how)
    return await perform(fs, merging, options.target, options, options)


async def perform(
    fs: AsyncClient,
    merging: Callable[..., Awaitable[MergeResult]],
    target: str,
    options: argparse.Namespace,
    printed: argparse.Namespace,
    say: Callable[[str], None] = print,
    cure: str = _CURE,
) -> int:
    """Run a merge, and print its changes and how to undo it, or its conflicts.

    `printed` names the cluster for printed commands, and `cure` is the hint for conflicts.
    `merging` takes `on_plan`. Return the exit code.
    """
    from nokv.client.files import watchers

    is_shown = mount_paths.is_shown(target)  # afterwards, the present directory may be replaced
    try:
        done = await watchers.merging(fs, target, merging, waits=is_shown)
    except MergeConflict as error:
        if options.json:
            conflicts = [_conflict_fields(one) for one in error.conflicts]
            output.line(
                {**output.named("path", target), "id": None, "conflicts": conflicts}
                | _expect(error.expect, options)
            )
        else:
            for conflict in error.conflicts:
                say(_conflict_line(conflict))
        by_lines = "merge lines with --text, " if cure == _CURE and not options.text else ""
        error.hint = error.own_hint or by_lines + cure
        if cure == _CURE and any(".git" in one.path.split("/") for one in error.conflicts):
            error.hint = f"never mix two .git: add --ignore .git. For other files, {error.hint}"
        complain(error)
        return EXIT_FAILED
    if options.json:
        output.line(_fields(done, target) | _expect(done.expect, options))
        return 0
    totals = Totals()
    for change in done.working_changes:
        totals.add(change)
        say(line_of(change, sizes=True))
    for line in (
        *map(_conflict_line, done.resolved),
        *_git_lines(done, is_dry=options.dry_run),
        *_notes(done),
    ):
        say(line)
    path, what = output.shown(target), totals.text(sizes=False)
    if options.dry_run:
        replacing = f"; {path} would be replaced" if done.is_replaced else ""
        say(f"dry run: {what}{replacing}")
    elif not done.id:
        say(f"nothing to merge into {path}")
    else:
        say(f"merge {done.id} into {path}: {what}")
        new = {one.path for one in done.changes if not one.before}
        steps = sum(one.path.rpartition("/")[0] not in new for one in done.changes)
        is_large = done.is_replaced or steps > MERGE_STEPS_MAX // 2  # a replaced file takes two
        undo = ["--undo", str(done.id), target]
        if is_large:
            undo.append("--replace")
        say(f"undo: {output.command(printed, 'merge', *undo)}")
        if done.is_replaced and is_shown:
            say("programs that work in it must enter it again: cd .")
        if getattr(options, "undo", None) and done.changes and not done.moved_base:
            sys.stdout.flush()
            output.note(*_STILL_MERGED)
    return 0


def _notes(done: MergeResult) -> Iterator[str]:
    """Yield the lines about what a merge leaves out or replaces, and its warnings."""
    from nokv.client.inner import by_folder

    if named := sorted({*done.left_out} - {*done.skipped}):
        more = len(named) - LEFT_OUT_MAX
        paths = output.shown(", ".join(named[:LEFT_OUT_MAX]))
        if more > 0:
            paths += f", and {more} more"
        yield f"ignored changes: {paths}"
    if done.ignored:
        patterns = output.shown(", ".join(done.ignored))
        yield f"also ignored, because merges in the other direction left it out: {patterns}"
    if done.rebuilt:
        paths = output.shown(by_folder(done.rebuilt))
        yield f"replaced whole, so programs must enter them again: {paths}"
    if done.skipped:
        paths = output.shown(by_folder(done.skipped))
        yield f"git ignores these, so their changes remain only in the source: {paths}"
    yield from (f"warning: {output.shown(text)}" for text in done.warnings)


def commit_lines(
    commits: Sequence[GitCommit], refs: Sequence[str], steps: Sequence[tuple[str, str]]
) -> list[str]:
    """Return indented lines for commits, the refs that keep them, and the next commands."""
    lines = [f"{commit.id[:8]} {commit.subject}" for commit in commits[:COMMITS_MAX]]
    if len(commits) > COMMITS_MAX:
        lines.append("... and more")
    lines += [f"kept as {ref}" for ref in refs]
    lines += [f"{purpose}: {command}" for purpose, command in steps]
    return [f"  {output.shown(line)}" for line in lines]


def _git_lines(done: MergeResult, *, is_dry: bool) -> Iterator[str]:
    for one in done.repositories:
        yield output.shown(f"{one.path}: {one.summary}")
        yield from commit_lines(one.commits, one.refs, () if is_dry else one.next_steps)
        yield from (f"warning: {output.shown(text)}" for text in one.warnings)


def _repository_fields(one: GitRepository) -> dict[str, Any]:
    return {
        **output.named("path", one.path),
        "outcome": one.outcome,
        "summary": output.shown(one.summary),
        "refs": one.refs,
        "commits": [commit._asdict() for commit in one.commits],
        "warnings": [*map(output.shown, one.warnings)],
        "partial": one.is_partial,
    }


def _expect(value: str, options: argparse.Namespace) -> dict[str, str]:
    is_wanted = "expect" in options and (options.dry_run or options.expect)  # not for an import
    return {"expect": value} if value and is_wanted else {}


def _fields(done: MergeResult, target: str) -> dict[str, Any]:
    return {
        **output.named("path", target),
        "id": done.id or None,
        "changes": [fields_of(change) for change in done.changes],
        "resolved": [_conflict_fields(one) for one in done.resolved],
        "conflicts": [],
        "ignored": done.ignored,
        "left_out": done.left_out,
        "skipped": done.skipped,
        "warnings": [*map(output.shown, done.warnings)],
        "rebuilt": done.rebuilt,
        "replaced": done.is_replaced,
        "moved_base": done.moved_base,
        "repositories": [*map(_repository_fields, done.repositories)],
    }


def _conflict_fields(one: Conflict) -> dict[str, Any]:
    their_path = {"their_path": None}
    return {
        "kind": one.kind,
        **output.named("path", one.path),
        **(their_path if one.their_path is None else output.named("their_path", one.their_path)),
        "ours": one.ours,
        "theirs": one.theirs,
        "resolution": one.resolution or None,
    }


def _conflict_line(one: Conflict) -> str:
    ours, theirs = (
        "absent" if number is None else f"generation {number}" if number else "present"
        for number in (one.ours, one.theirs)
    )
    if one.kind == "changed twice" and one.ours == one.theirs:
        theirs += ", with another owner, mode or attribute"
    if one.their_path not in {None, one.path}:
        theirs += f" at {output.shown(one.their_path or '.')}"
    head = f"resolved by {one.resolution}" if one.resolution else "conflict"
    return f"{head}: {one.kind}: {output.shown(one.path or '.')}  ours: {ours}, theirs: {theirs}"
