"""`nokv run`: list, compare, fetch, accept, merge and discard private copies."""

from __future__ import annotations

import argparse
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from nokv.cli import mount_paths, output
from nokv.cli.error_output import complain, each
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.cli.hints import hint_of
from nokv.cli.mount import run_view
from nokv.cli.namespace import merge
from nokv.cli.namespace.diff import Totals, fields_of, line_of, print_patch_of_run
from nokv.errors import (
    NokvError,
    NotFound,
    NotPermitted,
    PredicateFailed,
    ResultTooLarge,
    quoted,
)
from nokv.types.formats import MERGE_FORMAT, REWIND_FORMAT
from nokv.types.values import FileType

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from nokv.client import AsyncClient, Difference, MergeResult
    from nokv.client.inner import Run, RunStatus

SHOWN_MAX: Final = 30
"""Changes that are printed after a command."""

ORDERED_MAX: Final = 100_000
"""Changes among which these are chosen."""


async def list_copies(fs: AsyncClient, options: argparse.Namespace) -> int:
    """Print the copies and their states."""
    for run in await fs.runs.list(everyone=options.all):
        try:
            is_incomplete = await fs.runs.is_incomplete(run.name)
            status = await fs.runs.status(run.name)
        except NotFound:  # it was just accepted or discarded
            continue
        if options.json:
            fields = {"name": run.name, **output.named("path", run.path), "copy": run.copy}
            fields |= output.named("checkout", run.checkout) if run.checkout else {}
            times = {"created_ns": run.created_ns, "left_s": run.left_s}
            rest = {"incomplete": is_incomplete, "owner": run.owner, **_status_fields(status)}
            output.line({**fields, **times, **rest})
            continue
        left = "held" if run.left_s is None else f"{output.duration(run.left_s)} left"
        state = f"failed with {status.exit_code}" if status.exit_code else status.state
        marks = [
            state,
            "merged" if status.is_merged else "",
            "sandboxed" if status.is_sandboxed else "",
        ]
        original = output.shown(run.checkout or run.path)
        words = [run.name, original, left, "incomplete" if is_incomplete else "", *marks]
        print("  ".join(filter(None, words)))
    return 0


def _status_fields(status: RunStatus) -> dict[str, object]:
    return {
        "state": status.state or None,
        "exit_code": status.exit_code,
        "merged": status.is_merged,
        "resumed": status.is_resumed,
        "sandboxed": status.is_sandboxed,
    }


async def diff_copy(fs: AsyncClient, options: argparse.Namespace) -> int:
    """Print the changes of a copy."""
    if options.patch:
        await print_patch_of_run(fs, await fs.runs.get(options.diff), options.state)
    else:
        async for change in fs.runs.diff(options.diff, options.state):
            if options.json:
                output.line(fields_of(change))
            else:
                print(line_of(change, sizes=True))
    if await fs.runs.is_incomplete(options.diff):
        sys.stdout.flush()
        output.warn(incomplete_text(options.diff))
    return 0


def incomplete_text(name: str) -> str:
    """Return the warning about an incomplete copy."""
    return f"copy {name} is incomplete: some of what a command wrote was not stored"


async def fetch_copy(fs: AsyncClient, options: argparse.Namespace) -> int:
    """Fetch the copy of `--fetch`, and print the commands that use its branch."""
    run = await fs.runs.get(options.fetch)
    own = "" if "/" in run.name else run.checkout
    found = await fs.runs.fetch(run.name, options.original or own or None, force=options.force)
    if options.json:
        fields = {"ref": found.ref, "commit": found.commit, "uncommitted": found.has_uncommitted}
        commits = [one._asdict() for one in found.commits]
        warnings = [*map(output.shown, found.warnings)]
        output.line({**fields, "commits": commits, "kept": found.kept, "warnings": warnings})
        return 0
    has_more = found.commits or found.kept or found.warnings
    print(f"fetched {found.ref}{'' if has_more else ': your HEAD has all of it'}")
    for line in merge.commit_lines(found.commits, found.kept, found.next_steps):
        print(line)
    sys.stdout.flush()
    for text in found.warnings:
        output.warn(output.shown(text))
    return 0


async def _is_repository(fs: AsyncClient, run: Run, path: str | None) -> bool:
    """Return whether a copy and its original both have a `.git` directory."""
    with suppress(NokvError):
        return all([await fs.is_dir(f"{one}/.git") for one in (path or run.path, run.copy)])
    return False


async def accept_copy(fs: AsyncClient, options: argparse.Namespace) -> int:
    """Accept the copy of `--accept`."""
    return await try_accept(fs, options.accept, options.original, options)


async def try_accept(fs: AsyncClient, name: str, path: str, options: argparse.Namespace) -> int:
    """Accept a copy and print how to undo it, or why the copy remains."""
    from nokv.client.files.watchers import replacing

    run = await fs.runs.get(name)
    path, settings = path or run.path, await _git_settings(fs, name)
    try:
        async with mount_paths.awaiting_change(path), replacing(fs, path, run.copy):
            undo = await fs.runs.accept(name, path, force=options.force)
    except NokvError as error:
        if error.hint and (cluster := options.printed.cluster):
            error.hint = f"{hint_of(error)}; to a nokv command, add --cluster {quoted(cluster)}"
        complain(error)
        if isinstance(error, PredicateFailed) and not await show_changes(
            fs, run, fs.runs.conflicts(name, path), warns=False
        ):
            say("no name or contents that you can read differ: a directory was made anew,")
            say("an import was copied, or something changed in a directory that is closed to you")
        if isinstance(error, NotFound):
            say(f"if {output.shown(path)} was renamed, add --from and its new path")
        say(f"copy {name} remains:")
        is_refused = isinstance(error, NotPermitted) and await fs.runs.is_incomplete(name)
        moved = "" if path == run.path else path
        await say_next(fs, run, options, force=options.force or is_refused, moved=moved)
        return EXIT_FAILED
    if settings:
        output.warn(f"hooks and config of git have arrived, and can run commands: {settings}")
    say(f"{output.shown(path)} has the contents of copy {name}")
    say(f"undo: {output.command(options.printed, 'rollback', path, undo)}")
    say("programs that work in it must enter it again: cd .")
    return 0


async def _git_settings(fs: AsyncClient, name: str) -> str:
    """Name the hooks and config of git that a copy has changed."""
    paths: list[str] = []
    with suppress(NokvError):  # an accept does not need to read the changes
        async for change in fs.runs.diff(name):
            if len(paths) < SHOWN_MAX and _is_git_setting(change):
                paths.append(change.path)
    return output.shown(", ".join(paths))


def _is_git_setting(change: Difference) -> bool:
    from nokv.client.inner import encode_name, is_setting_of_tree

    is_file = change.after is not None and change.after.file_type != FileType.DIRECTORY
    return is_file and is_setting_of_tree(encode_name(change.path))


async def merge_copy(fs: AsyncClient, options: argparse.Namespace) -> int:
    """Merge the copy of `--merge`."""
    run = await fs.runs.get(options.merge)
    code, _ = await try_merge(fs, run, options.original, options, print)
    if not (options.json or options.dry_run):
        sys.stdout.flush()
        if code and await _is_repository(fs, run, options.original):
            words = ["--fetch", run.name]
            if options.original:
                words += ["--from", options.original]
            say(f"let git merge it instead: {output.command(options.printed, 'run', *words)}")
        say_kept(run.name, options)
    return code


async def try_merge(
    fs: AsyncClient,
    run: Run,
    path: str | None,
    options: argparse.Namespace,
    show: Callable[[str], None],
) -> tuple[int, bool]:
    """Merge a copy and print the result, or why it has failed.

    Return the exit code, and whether skipped files or parts of `.git` remain only in the copy.
    """
    is_partial, chosen = False, merge.chosen(options)

    async def merging(on_plan: Callable[[MergeResult], object]) -> MergeResult:
        nonlocal is_partial
        result = await fs.runs.merge(run.name, path, force=options.force, on_plan=on_plan, **chosen)
        is_partial = bool(result.skipped) or any(one.is_partial for one in result.repositories)
        if any(f"/{path}".endswith("/.git") for path in result.left_out):
            is_partial |= (await fs.runs.status(run.name)).is_sandboxed
        return result

    try:
        code = await merge.perform(fs, merging, path or run.path, options, options.printed, show)
    except NokvError as error:
        complain(error)
        if isinstance(error, NotFound) and not await fs.exists(path or run.path):
            say(f"if {output.shown(path or run.path)} was renamed, add --from and its new path")
        if isinstance(error, ResultTooLarge) and await _can_accept(fs, run):
            words = ("--accept", run.name, *(("--from", path) if path else ()))
            accept = output.command(options.printed, "run", *words)
            say(f"or replace an unchanged original with the whole copy: {accept}")
        code = EXIT_FAILED
    return code, is_partial


def say_kept(name: str, options: argparse.Namespace) -> None:
    """Print how to discard a copy that remains."""
    discard = output.command(options.printed, "run", "--discard", name)
    say(f"copy {name} remains; discard: {discard}")


async def discard_copies(fs: AsyncClient, options: argparse.Namespace) -> int:
    """Remove the copies of `--discard`."""

    async def discard(name: str) -> None:
        entry = await fs.runs.discard(name, options.original, expect=options.expect)
        if entry is not None:
            await _say_trashed(fs, name, f"{entry.view}-{entry.trash}", options)

    return await each(options.discard, discard)


async def _say_trashed(fs: AsyncClient, name: str, entry: str, options: argparse.Namespace) -> None:
    # Unlike `nokv run`, other commands do not find the secret of the user's own cluster.
    secret = "NOKV_TOKEN=$(nokv token admin) " if getattr(options, "node_token", "") else ""
    restore, delete = (
        secret + output.command(options.printed, "trash", verb, entry)
        for verb in ("restore", "empty")
    )
    what = "the copy" if await fs.core.speaks(REWIND_FORMAT) else "its files"
    say(f"copy {name} may have work that you lack, so it is in the trash")
    say(f"get {what} back: {restore}")
    say(f"delete it at once: {delete}")


async def say_next(
    fs: AsyncClient, run: Run, options: argparse.Namespace, *, force: bool = False, moved: str = ""
) -> None:
    """Print the commands that decide about a copy. `moved` is the new path of the original."""
    from nokv.client.inner import is_in_repository

    name, skips, verbs = run.name, False, ["fetch"]
    if not run.checkout:
        with suppress(NotFound):  # the original was renamed or removed
            skips = await is_in_repository(fs, moved or run.path)
        verbs = ["fetch", "merge"] if await _is_repository(fs, run, moved) else ["merge"]
        is_wanted = options.accept or options.accept_if_ok or not await fs.core.speaks(MERGE_FORMAT)
        if is_wanted and await _can_accept(fs, run):
            verbs.append("accept")
    for verb in verbs:
        words = [f"--{verb}", name, "--from", moved] if moved else [f"--{verb}", name]
        if force:
            words.append("--force")
        more = ["--skip-ignored"] if skips and verb == "merge" else []
        say(f"{verb}: {output.command(options.printed, 'run', *words, *more)}")
    if run.checkout or options.sandbox:
        say(f"show it to an editor: {run_view.command_for(name, options)}")
    say(f"discard: {output.command(options.printed, 'run', '--discard', name)}")
    _warn_if_renewed(name, options)


async def _can_accept(fs: AsyncClient, run: Run) -> bool:
    """Return whether an accept is safe to suggest. It would bring a sandboxed copy's git hooks."""
    with suppress(NotFound):  # another command has just removed it
        return not (run.checkout or (await fs.runs.status(run.name)).is_sandboxed)
    return False


def _warn_if_renewed(name: str, options: argparse.Namespace) -> None:
    """Say how to reach a copy that belongs to an earlier token than the one in the file."""
    from nokv.types.tokens import hash_secret, id_of, label_of

    token = getattr(options, "own_token", "")
    if not isinstance(token, str) and token.first != token.last:
        label = label_of(id_of(hash_secret(token.first)))
        text = f"copy {name} belongs to the token with which this run began, not to the renewed one"
        hint = f"use that token; or an operator can merge it as {label}/{name} for a week"
        output.warn(text, hint)


def say(text: str) -> None:
    """Print a line beside the output of the command."""
    sys.stderr.write(f"{text}\n")


async def show_changes(
    fs: AsyncClient, run: Run, changes: AsyncIterator[Difference], *, warns: bool = True
) -> int:
    """Print some changes in the order of a review, and the totals. Return how many there are."""
    from nokv.client.inner import in_review_order, merge_warnings

    totals, count, of_git = Totals(), 0, 0
    rows: list[Difference] = []
    ignored: list[Difference] = []
    async for change in changes:
        if "/.git/" in f"/{change.path}" and not _is_git_setting(change):
            of_git += 1
            continue
        totals.add(change)
        count += 1
        if count <= ORDERED_MAX or change.before is not None:
            rows.append(change)
    # The fetch and the patch of a checkout leave its ignored files alone.
    arriving = [one._replace(before=None) for one in rows] if run.checkout else rows
    warnings = await merge_warnings(fs, arriving, run.snapshot) if rows and warns else ()
    if rows:
        sources, ignored, git = await in_review_order(
            fs, rows[:ORDERED_MAX], run.snapshot, run.copy
        )
        sources, ignored = (sources, ignored) if sources else (ignored, [])
        rows = [one for some in (sources, *git.values()) for one in some][:SHOWN_MAX]
    for change in rows:
        say(line_of(change, sizes=True))
    if more := count - len(rows) - len(ignored):
        say(f"... and {more} more")
    if ignored:
        say(f"{output.plural(len(ignored), 'change')} of files that git ignores")
    if count:
        say(totals.text())
    if of_git:
        say(f"{output.plural(of_git, 'change')} of git's own files")
    for text in warnings:
        output.warn(f"in the copy, {output.shown(text)}")
    return count + of_git
