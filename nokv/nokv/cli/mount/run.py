"""`nokv run`: a command works in a private copy of a directory, which can then be merged."""

from __future__ import annotations

import argparse
import os
import re
import shlex
from contextlib import suppress

from nokv.cli import mount_paths
from nokv.cli.arguments import (
    SnapshotName,
    add_cache_options,
    add_cluster,
    add_flag,
    filled,
    set_examples,
)
from nokv.cli.connection import (
    act_as_operator,
    warning_if_partial,
    with_client,
)
from nokv.cli.mount import run_checkout
from nokv.cli.mount.mount import (
    add_cache_switches,
)
from nokv.cli.mount.run_command import WRITE_BACK_ENV, begin
from nokv.cli.mount.run_decisions import (
    accept_copy,
    diff_copy,
    discard_copies,
    fetch_copy,
    list_copies,
    merge_copy,
)
from nokv.cli.mount.run_rewind import rewind_copy
from nokv.cli.mount.run_sandbox import GRANTS, add_sandbox
from nokv.cli.mount.run_view import view_copy
from nokv.cli.mount_paths import find
from nokv.cli.namespace import merge
from nokv.cli.paths import CHANGE
from nokv.errors import (
    UsageError,
    quoted,
)


def add_run(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv run`."""
    set_examples(
        parser,
        "[OPTIONS] [-- COMMAND ...]",
        ("--branch fix -- COMMAND", "work on a new branch in a copy of this checkout, or go on"),
        ("--name fix -- COMMAND", "work in a private copy of this directory as it is"),
        ("--sandbox -- COMMAND", "also confine the command to its copy"),
        ("--diff fix --patch", "review the changes"),
        ("--rewind fix 3", "bring the copy back to an earlier state"),
        ("--merge fix", "bring them into the original in NoKV"),
        ("--fetch fix", "or into your git checkout"),
        ("--discard fix", "remove the copy"),
    )
    new = parser.add_argument_group("start in a new copy")
    new.add_argument(
        "--from",
        dest="original",
        type=CHANGE.but(matches=False, follows=True, warns=False),
        metavar="PATH",
        help="the directory to copy, or with --fetch, --merge and --accept, the new path of the"
        " original (default: the present one in a mount, or else the present git checkout)",
    )
    new.add_argument("--at", action=SnapshotName, metavar="SNAPSHOT", help="copy an earlier state")
    new.add_argument(
        "--name", default="", metavar="NAME", help="of the copy (default: the next number)"
    )
    what = parser.add_argument_group("or act on existing copies").add_mutually_exclusive_group()
    add_flag(what, "--list", "list your copies")
    what.add_argument(
        "--diff", nargs="+", metavar=("NAME", "STATE"),
        help="show what was changed in a copy since its start, or since one of its states",
    )  # fmt: skip
    what.add_argument(
        "--rewind", nargs="+", metavar=("NAME", "STATE"),
        help="list the states of a copy, or bring all its files back to one of them",
    )  # fmt: skip
    what.add_argument(
        "--resume", type=filled, metavar="NAME", help="run a further command in a copy"
    )
    what.add_argument(
        "--view", type=filled, metavar="NAME",
        help="show a copy to your editor in the directory of --path, read-only and without .git",
    )  # fmt: skip
    what.add_argument("--shell", metavar="NAME", help="open a shell in a copy")
    what.add_argument(
        "--fetch", type=filled, metavar="NAME",
        help="bring the work of a copy into the original's git repository, as nokv/NAME/work",
    )  # fmt: skip
    what.add_argument(
        "--merge", metavar="NAME",
        help="bring the changes of a copy into the original, which keeps its own; the copy remains",
    )  # fmt: skip
    what.add_argument(
        "--discard",
        metavar="NAME",
        nargs="+",
        help="remove copies; those with unmerged work go to the trash",
    )
    what.add_argument(
        "--accept",
        metavar="NAME",
        help="replace an unchanged original with a copy that is too large to merge",
    )
    add_sandbox(
        parser.add_argument_group(
            "confine the command; ~/.config/nokv/grants.toml can have the grants"
        )
    )
    run_checkout.add_checkout(parser.add_argument_group("start in a git checkout on a local disk"))
    running = parser.add_argument_group("run a command, also with --resume and --shell")
    where = running.add_mutually_exclusive_group()
    where.add_argument(
        "--path", type=filled, metavar="DIR",
        help="show the copy in this new or empty directory; without --sandbox, also to your editor"
        " and servers (default: at the original's path, for the command alone)",
    )  # fmt: skip
    where.add_argument(
        "--on",
        type=filled,
        metavar="DIR",
        help="show the namespace in this directory of the machine, for the command alone (default:"
        " the mount that you are in)",
    )
    after = running.add_mutually_exclusive_group()
    add_flag(
        after, "--merge-if-ok",
        "merge the copy if the command exits with 0, and then discard it unless it has a name,"
        " was resumed, or has skipped files, hooks, config or staged work that did not arrive",
    )  # fmt: skip
    add_flag(after, "--accept-if-ok", "accept the copy if the command exits with 0")
    add_flag(
        running, "--write-back",
        "answer changes of the copy from memory and commit them in batches; after a crash the copy"
        f" is incomplete (default: on if {WRITE_BACK_ENV}=1)",
    )  # fmt: skip
    add_cache_options(running)
    add_cache_switches(running)
    review = parser.add_argument_group("review")
    add_flag(
        review, "--all",
        "with --list, for the operator: also the copies of others, which are named OWNER/NAME",
    )  # fmt: skip
    add_flag(review, "--patch", "with --diff: print the changed lines, as git apply accepts them")
    merging = parser.add_argument_group(
        "merge, with --merge and --merge-if-ok; --expect is also for --discard"
    )
    merge.add_merging(merging)
    add_flag(
        merging, "--force",
        "fetch, merge or accept an incomplete copy, or take the whole .git of a sandboxed one",
    )  # fmt: skip
    parser.add_argument(
        "command", nargs=argparse.REMAINDER, metavar="COMMAND",
        help="the program to run, and its arguments",
    )  # fmt: skip
    general = parser.add_argument_group("output and cluster")
    add_flag(
        general,
        "--json",
        "with --list, --diff, --fetch, --rewind and merges: print one JSON object per line",
    )
    add_cluster(general)
    parser.set_defaults(run=_run)


def _run(options: argparse.Namespace) -> int:
    if options.command[:1] == ["--"]:
        del options.command[0]
    _split_state(options)
    if options.force and not (options.accept or options.merge or options.fetch):
        hint = "check the copy first, then: nokv run --merge NAME --force"
        raise UsageError("--force needs --accept or --merge, or --fetch", hint=hint)
    given = [name for name in merge.OPTIONS if getattr(options, name)]
    if options.patch and (options.json or not options.diff):
        raise UsageError("--patch needs --diff, and cannot be combined with --json")
    if options.all and not options.list:
        raise UsageError("--all needs --list")
    is_guarded = options.discard and given == ["expect"]
    if given and not (options.merge or options.merge_if_ok or is_guarded):
        message = f"--{given[0].replace('_', '-')} needs --merge or --merge-if-ok"
        raise UsageError(message, hint="options of the command come after --")
    options.printed = argparse.Namespace(cluster=options.cluster)
    mount_paths.await_mount(options)
    if options.view:
        _refuse_command(options)
        unused = ("sandbox", "write_back", "on", *GRANTS, *run_checkout.OPTIONS)
        _refuse_options(options, unused, "needs a command to run")
        return view_copy(options)
    for is_chosen, decision in (
        (options.list, list_copies),
        (options.diff, diff_copy),
        (options.rewind, rewind_copy),
        (options.fetch, fetch_copy),
        (options.accept, accept_copy),
        (options.merge, merge_copy),
        (options.discard, discard_copies),
    ):
        if is_chosen:
            _refuse_command(options)
            _refuse_options(options, ("path", "sandbox", *GRANTS), "needs a command to run")
            _refuse_options(options, run_checkout.OPTIONS, "needs a command to run")
            if not mount_paths.present_mount():
                run_checkout.use_own_cluster(options)
            with suppress(UsageError):  # an earlier accept may have replaced the present directory
                find(".")
            names = [
                options.diff,
                options.rewind,
                options.fetch,
                options.accept,
                options.merge,
                *(options.discard or ()),
            ]
            if options.all or any(re.match(r"\w[^/]*/", name or "") for name in names):
                act_as_operator(options)
            return with_client(warning_if_partial(decision))(options)
    try:
        options.here = find(".")
    except UsageError as error:  # a path in the namespace would not help
        error.hint = "the command starts there: first enter a live directory, as with `cd .`"
        raise
    if options.branch and (options.here or options.original):
        hint = "leave it out, and let the command create a branch: git switch -c NAME"
        raise UsageError("--branch needs a git checkout on a local disk", hint=hint)
    if options.resume or options.shell:
        _refuse_options(options, ("branch",), "continues its copy without --resume and --shell")
    if options.resume:
        _refuse_options(options, ("name", "at"), "is for a new copy, not for --resume")
    if options.shell:
        _refuse_command(options)
        options.resume = options.shell
        options.command = [os.environ.get("SHELL", "/bin/sh")]
    if not options.command:
        raise UsageError("there is no command to run", hint="write it after --: nokv run -- make")
    if options.here or options.original or options.resume:
        _refuse_options(options, ("exclude", "max_size"), "is for a new copy of a local checkout")
    return begin(options)


def _split_state(options: argparse.Namespace) -> None:
    """Leave the name in `--diff` or `--rewind`, and put the number after it into `state`."""
    options.state = None
    for option in "diff", "rewind":
        if getattr(options, option) is None:
            continue
        name, *rest = getattr(options, option)
        if len(rest) > 1 or not all(re.fullmatch(r"[0-9]{1,18}", word) for word in rest):
            message = f"--{option} takes a copy and the number of a state, got {shlex.join(rest)}"
            raise UsageError(message, hint=f"list the states: nokv run --rewind {quoted(name)}")
        setattr(options, option, name)
        options.state = int(rest[0]) if rest else None


def _refuse_options(options: argparse.Namespace, names: tuple[str, ...], reason: str) -> None:
    for name in names:
        if getattr(options, name):
            raise UsageError(f"--{name.replace('_', '-')} {reason}", hint="leave it out")


def _refuse_command(options: argparse.Namespace) -> None:
    if options.command:
        message = f"this does not take a command, got {shlex.join(options.command)}"
        raise UsageError(message, hint="run a command by itself: nokv run -- COMMAND")
