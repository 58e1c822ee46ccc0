"""`nokv run`: a command works in a private copy of a directory, which can then be merged."""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import shlex
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from nokv._guard import install_hint
from nokv._signals import heeded
from nokv.cli import mount_paths, output
from nokv.cli.arguments import SnapshotName, add_cache_options, add_flag, filled, set_command
from nokv.cli.connection import (
    act_as_operator,
    connect_to,
    find_cluster,
    own_umask,
    show_waiting,
    warning_if_partial,
    with_client,
)
from nokv.cli.error_output import complain, each
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.cli.hints import hint_of
from nokv.cli.mount.mount import (
    WAIT_S,
    add_metadata_cache,
    caches_metadata,
    is_on,
)
from nokv.cli.mount_paths import find
from nokv.cli.namespace import merge
from nokv.cli.namespace.diff import Totals, fields_of, line_of
from nokv.cli.paths import CHANGE, locate, note_mounted
from nokv.errors import (
    ConfigError,
    LockHeld,
    NokvError,
    NotFound,
    NotPermitted,
    NotSupported,
    PredicateFailed,
    UsageError,
    quoted,
)
from nokv.types.formats import MERGE_FORMAT, WRITE_BACK_FORMAT
from nokv.types.values import At, Caller

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from nokv.client import AsyncClient, Difference
    from nokv.client.inner import Run
    from nokv_fuse.process.mount_namespace import Program

WRITE_BACK_ENV: Final = "NOKV_WRITE_BACK"

SHOWN_MAX: Final = 30
"""Changes that are printed after a command."""

RENEW_S: Final = 3600.0
"""How often a copy in use is renewed."""

SIGNALS: Final = (
    *(signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGHUP),
    *(signal.SIGUSR1, signal.SIGUSR2),
)
"""The signals that `nokv run` forwards to the command."""

LEFT_S: Final = 1.0
"""How long processes that the command leaves behind may go on."""


def add_run(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv run`."""
    what = parser.add_mutually_exclusive_group()
    add_flag(what, "--list", "list your copies")
    what.add_argument("--diff", metavar="NAME", help="show what was changed in a copy")
    what.add_argument(
        "--accept", metavar="NAME", help="give the original the contents of a copy, at once"
    )
    what.add_argument(
        "--merge", metavar="NAME",
        help="bring the changes of a copy into the original, which keeps its own; the copy remains",
    )  # fmt: skip
    what.add_argument("--discard", metavar="NAME", nargs="+", help="remove copies")
    what.add_argument("--shell", metavar="NAME", help="open a shell in a copy")
    add_flag(
        parser, "--all",
        "with --list, for the operator: also the copies of others, which are named OWNER/NAME",
    )  # fmt: skip
    parser.add_argument(
        "--from",
        dest="original",
        type=CHANGE.but(matches=False, follows=True, warns=False),
        metavar="PATH",
        help="the directory to copy, or with --accept and --merge, the new path of the original"
        " (default: the present one, in a mount)",
    )
    parser.add_argument(
        "--at", action=SnapshotName, metavar="SNAPSHOT", help="copy an earlier state"
    )
    parser.add_argument(
        "--name", default="", metavar="NAME", help="of the copy (default: the next number)"
    )
    parser.add_argument(
        "--on",
        type=filled,
        metavar="DIR",
        help="show the namespace in this directory of the machine, for the command alone (default:"
        " the mount that you are in)",
    )
    after = parser.add_mutually_exclusive_group()
    add_flag(after, "--accept-if-ok", "accept the copy if the command exits with 0")
    add_flag(
        after, "--merge-if-ok",
        "merge the copy if the command exits with 0, and then discard it unless it has a name",
    )  # fmt: skip
    add_flag(parser, "--force", "with --accept or --merge: take the copy even if it is incomplete")
    merge.add_merging(
        parser.add_argument_group("for --merge and --merge-if-ok; --expect also for --discard")
    )
    add_flag(
        parser, "--write-back",
        "answer changes of the copy from memory and commit them in batches; after a crash the copy"
        f" is incomplete (default: on if {WRITE_BACK_ENV}=1)",
    )  # fmt: skip
    add_cache_options(parser)
    add_metadata_cache(parser)
    parser.add_argument(
        "command", nargs=argparse.REMAINDER, metavar="COMMAND",
        help="the program to run, and its arguments",
    )  # fmt: skip
    add_flag(parser, "--json", "with --list, --diff and merges: print one JSON object per line")
    set_command(parser, _run)


def _run(options: argparse.Namespace) -> int:
    if options.command[:1] == ["--"]:
        del options.command[0]
    if options.force and not (options.accept or options.merge):
        hint = "check the copy first, then: nokv run --accept NAME --force"
        raise UsageError("--force needs --accept or --merge", hint=hint)
    given = [name for name in merge.OPTIONS if getattr(options, name)]
    if options.all and not options.list:
        raise UsageError("--all needs --list")
    is_guarded = options.discard and given == ["expect"]
    if given and not (options.merge or options.merge_if_ok or is_guarded):
        message = f"--{given[0].replace('_', '-')} needs --merge or --merge-if-ok"
        raise UsageError(message, hint="options of the command come after --")
    options.printed = argparse.Namespace(cluster=options.cluster)
    mount_paths.await_mount(options)
    for is_chosen, decision in (
        (options.list, _list),
        (options.diff, _diff),
        (options.accept, _accept),
        (options.merge, _merge),
        (options.discard, _discard),
    ):
        if is_chosen:
            _refuse_command(options)
            with suppress(UsageError):  # an earlier accept may have replaced the present directory
                find(".")
            names = [options.diff, options.accept, options.merge, *(options.discard or ())]
            if options.all or any(re.match(r"\w[^/]*/", name or "") for name in names):
                act_as_operator(options)
            return with_client(warning_if_partial(decision))(options)
    try:
        options.here = find(".")
    except UsageError as error:  # a path in the namespace would not help
        error.hint = "the command starts there: first enter a live directory, as with `cd .`"
        raise
    if options.shell:
        _refuse_command(options)
        options.command = [os.environ.get("SHELL", "/bin/sh")]
    if not options.command:
        raise UsageError("there is no command to run", hint="write it after --: nokv run -- make")
    return _begin(options)


def _refuse_command(options: argparse.Namespace) -> None:
    if options.command:
        message = f"this does not take a command, got {shlex.join(options.command)}"
        raise UsageError(message, hint="run a command by itself: nokv run -- COMMAND")


# ---------------------------------------------------------------- decisions


async def _list(fs: AsyncClient, options: argparse.Namespace) -> int:
    for run in await fs.runs.list(everyone=options.all):
        try:
            is_incomplete = await fs.runs.is_incomplete(run.name)
        except NotFound:  # it was just accepted or discarded
            continue
        if options.json:
            fields = {"name": run.name, **output.named("path", run.path), "copy": run.copy}
            times = {"created_ns": run.created_ns, "left_s": run.left_s}
            output.line({**fields, **times, "incomplete": is_incomplete, "owner": run.owner})
            continue
        left = "held" if run.left_s is None else f"{output.duration(run.left_s)} left"
        print(f"{run.name}  {output.shown(run.path)}  {left}{'  incomplete' * is_incomplete}")
    return 0


async def _diff(fs: AsyncClient, options: argparse.Namespace) -> int:
    async for change in fs.runs.diff(options.diff):
        if options.json:
            output.line(fields_of(change))
        else:
            print(line_of(change, sizes=True))
    if await fs.runs.is_incomplete(options.diff):
        sys.stdout.flush()
        output.warn(_incomplete(options.diff))
    return 0


def _incomplete(name: str) -> str:
    return f"copy {name} is incomplete: some of what a command wrote was not stored"


async def _accept(fs: AsyncClient, options: argparse.Namespace) -> int:
    return await _accepted(fs, options.accept, options.original, options)


async def _accepted(fs: AsyncClient, name: str, path: str, options: argparse.Namespace) -> int:
    """Accept a copy and print how to undo it, or why the copy remains."""
    run = await fs.runs.get(name)
    path = path or run.path
    try:
        async with mount_paths.awaiting_change(path):
            undo = await fs.runs.accept(name, path, force=options.force)
    except NokvError as error:
        if error.hint and (cluster := options.printed.cluster):
            error.hint = f"{hint_of(error)}; to a nokv command, add --cluster {quoted(cluster)}"
        complain(error)
        if isinstance(error, PredicateFailed) and not await _show(fs.runs.conflicts(name, path)):
            _say("no name or contents that you can read differ: a directory was made anew, or")
            _say("something changed in one that is closed to you")
        if isinstance(error, NotFound):
            _say(f"if {output.shown(path)} was renamed, add --from and its new path")
        _say(f"copy {name} remains:")
        is_refused = isinstance(error, NotPermitted) and await fs.runs.is_incomplete(name)
        _say_next(name, options, force=options.force or is_refused, moved=path * (path != run.path))
        return EXIT_FAILED
    _say(f"{output.shown(path)} has the contents of copy {name}")
    _say(f"undo: {output.command(options.printed, 'rollback', path, undo)}")
    _say("programs that work in it must enter it again: cd .")
    return 0


async def _merge(fs: AsyncClient, options: argparse.Namespace) -> int:
    run = await fs.runs.get(options.merge)
    code = await _merged(fs, run, options.original, options, print)
    if not (options.json or options.dry_run):
        sys.stdout.flush()
        _say_kept(run.name, options)
    return code


async def _merged(
    fs: AsyncClient,
    run: Run,
    path: str | None,
    options: argparse.Namespace,
    say: Callable[[str], None],
) -> int:
    """Merge a copy and print the result, or why it has failed."""
    merging = fs.runs.merge(run.name, path, force=options.force, **merge.chosen(options))
    try:
        return await merge.perform(merging, path or run.path, options, options.printed, say)
    except NokvError as error:
        complain(error)
        if isinstance(error, NotFound) and not await fs.exists(path or run.path):
            _say(f"if {output.shown(path or run.path)} was renamed, add --from and its new path")
        return EXIT_FAILED


def _say_kept(name: str, options: argparse.Namespace) -> None:
    discard = output.command(options.printed, "run", "--discard", name)
    _say(f"copy {name} remains; discard: {discard}")


async def _discard(fs: AsyncClient, options: argparse.Namespace) -> int:
    return await each(
        options.discard, lambda name: fs.runs.discard(name, options.original, expect=options.expect)
    )


def _say_next(
    name: str, options: argparse.Namespace, *, force: bool = False, moved: str = ""
) -> None:
    """Print the commands that decide about a copy. `moved` is the new path of the original."""
    for verb in ("accept", "merge"):
        words = (f"--{verb}", name, *["--from", moved] * bool(moved), *["--force"] * force)
        _say(f"{verb}: {output.command(options.printed, 'run', *words)}")
    _say(f"discard: {output.command(options.printed, 'run', '--discard', name)}")
    _warn_if_renewed(name, options)


def _warn_if_renewed(name: str, options: argparse.Namespace) -> None:
    """Say how to reach a copy that belongs to an earlier token than the one in the file."""
    from nokv.types.tokens import hash_secret, id_of, label_of

    token = getattr(options, "own_token", "")
    if not isinstance(token, str) and token.first != token.last:
        label = label_of(id_of(hash_secret(token.first)))
        text = f"copy {name} belongs to the token with which this run began, not to the renewed one"
        hint = f"use that token; or an operator can merge it as {label}/{name} for a week"
        output.warn(text, hint)


def _say(text: str) -> None:
    """Print a line beside the output of the command."""
    sys.stderr.write(f"{text}\n")


async def _show(changes: AsyncIterator[Difference]) -> int:
    """Print some changes and the totals. Return how many there are.

    Those below hidden directories, such as .git, come last, so that they do not displace others.
    """
    totals, count = Totals(), 0
    visible: list[Difference] = []
    hidden: list[Difference] = []
    async for change in changes:
        totals.add(change)
        count += 1
        some = hidden if re.search(r"(^|/)\.[^/]*/", change.path) else visible
        if len(some) < SHOWN_MAX:
            some.append(change)
    for change in (visible + hidden)[:SHOWN_MAX]:
        _say(line_of(change, sizes=True))
    if count > SHOWN_MAX:
        _say(f"... and {count - SHOWN_MAX} more")
    if count:
        _say(totals.text())
    return count


# ---------------------------------------------------------------- running


class Place(NamedTuple):
    """Where the command sees the namespace."""

    directory: str
    """The mounted directory of this machine."""
    top: str
    """The directory of the namespace that is its root."""
    cwd: str
    """Where `nokv run` was started."""


def _begin(options: argparse.Namespace) -> int:
    """Find the directories, and run the command."""
    try:
        import uvloop
    except ImportError as error:
        message = f"the packages of the mount are not installed: {error}"
        raise ConfigError(message, hint=install_hint("mount")) from None
    from nokv_fuse.process.mount_namespace import Program

    options.cache_metadata = caches_metadata(options)
    options.wants_write_back = is_on(WRITE_BACK_ENV) or options.write_back
    here: mount_paths.Place | None = options.here
    copies_here = not options.original and not options.shell
    if copies_here:
        if here is None:
            message = "this is not in a mount of nokv"
            hint = "name a directory: nokv run --from /repo --on /mnt -- COMMAND"
            raise UsageError(message, hint=hint)
        options.original = here.path
    if here is not None and (copies_here or not options.on):
        options.cluster_id = here.cluster_id
    locate(options)
    place = _place(options.on or "", here)
    if copies_here:
        _note_repository(Path(place.cwd))
    source = f"nokv:{find_cluster(options)[0]}{place.top.rstrip('/')}"
    program = Program(options.command, source, place.directory, _restrictions(place.directory))
    show_waiting()
    return uvloop.run(_work(program, options, place))


def _note_repository(copied: Path) -> None:
    """Print a note if git in the copy would use a repository outside it."""
    top = next((one for one in (copied, *copied.parents) if os.path.lexists(one / ".git")), copied)
    if top != copied:
        text = f"{top / '.git'} is outside the copy, so what git changes there cannot be discarded"
        output.note(text, f"to include it, start in {quoted(str(top))}")
    elif (top / ".git").is_file():  # a linked worktree or a submodule
        text = ".git names a repository elsewhere, so what git changes there cannot be discarded"
        output.note(text, "let the command work in a full clone")


def _restrictions(directory: str) -> int:
    """Return the flags that the command's mount takes over from a mount that it covers.

    Raises:
        UsageError: the command would get rights that the covered mount denies.
    """
    from nokv.mounts import MS_NOEXEC, process_of, squash_of

    if not process_of(directory):
        return 0
    flags, squash = os.statvfs(directory).f_flag, squash_of(directory)
    is_squashed = squash == "all" or (squash == "root" and not os.geteuid())
    if flags & os.ST_RDONLY or is_squashed:
        option = f"--squash {squash}" if is_squashed else "--read-only"
        message = f"{directory} is mounted with {option}, which would not hold for the command"
        hint = "to give it the whole namespace with your own rights, add --on and another directory"
        raise UsageError(message, hint=hint)
    return MS_NOEXEC if flags & os.ST_NOEXEC else 0


def _place(on: str, here: mount_paths.Place | None) -> Place:
    """Return the directory given by `--on`, or the mount that the user is in."""
    from nokv.mounts import real_path

    cwd = str(Path.cwd())
    if on:
        if not Path(on).is_dir():
            raise UsageError(f"{on} is not a directory", hint=f"create it: mkdir {quoted(on)}")
        return Place(real_path(on), "/", cwd)
    if here is None:
        message = "there is no mount to show the copy in"
        raise UsageError(message, hint="name a directory for it: --on DIR")
    try:
        whole = find(here.directory)
    except UsageError:  # only a private copy hides the top of its mount
        message = "nokv run cannot start inside a private copy"
        hint = "run the command by itself, which changes only this copy; or start outside of it"
        raise UsageError(message, hint=hint) from None
    assert whole is not None, "a mount that has just been there"
    return Place(here.directory, whole.path, cwd)


async def _work(program: Program, options: argparse.Namespace, place: Place) -> int:
    """Make the copy, run the program in it, and show what it changed."""
    from nokv_fuse.settings import limits_of

    limits = {"umask": own_umask()}
    serving = limits_of(WAIT_S, write_back=options.wants_write_back)
    async with (
        connect_to(options, options.timeout, limits=limits) as fs,
        connect_to(options, options.timeout, caller=Caller(), limits=serving) as mount,
    ):
        await mount.core.object_store()  # or the copy would be of no use
        if options.merge_if_ok and not await fs.core.speaks(MERGE_FORMAT):
            hint = "upgrade all nodes, or use --accept-if-ok"
            raise NotSupported("this cluster is too old to merge copies", hint=hint)
        options.write_back = await _writes_back(mount, options)
        await note_mounted(fs, options.original or "")
        if options.shell:
            run = await fs.runs.get(options.shell)
            below = _below(place, run.path)
        else:
            below = _below(place, options.original)
            run = await fs.runs.start(
                options.original, options.name, at=options.at, command=options.command
            )
        async with fs.lock(run.copy, shared=True):
            code, is_lost = await _serve(program, fs, mount, run, place, below, options)
            if is_lost:  # shells, for example, ignore the errors of close(2)
                _say(_incomplete(run.name))
        is_marked = await fs.runs.is_incomplete(run.name)
        if options.merge_if_ok and not (code or is_lost or is_marked):
            return await _merge_at_end(fs, run, options)
        count = await _show(fs.runs.diff(run.name))
        if is_lost or is_marked:
            if not is_lost:
                _say(_incomplete(run.name))
            needs_force = is_marked or options.write_back
            _say_next(run.name, options, force=needs_force)
            return EXIT_FAILED if needs_force else code or EXIT_FAILED
        accepted = options.accept_if_ok and not code
        if not count and await fs.runs.is_changed(run.name):
            _say("directories of the copy were made anew, with the same contents")
        elif not count:
            _say("nothing was changed in the copy")
            if accepted or not (options.name or options.shell):
                with suppress(LockHeld):  # a shell works in it too
                    await fs.runs.discard(run.name)
                    return code
        if accepted:
            return await _accepted(fs, run.name, "", options)
        _say_next(run.name, options)
        return code


async def _merge_at_end(fs: AsyncClient, run: Run, options: argparse.Namespace) -> int:
    """Merge the copy of a command that has succeeded. Discard it unless the user has named it."""
    code = await _merged(fs, run, None, options, _say)
    mount_paths.refresh_mount()
    if code or options.dry_run:
        _say(f"copy {run.name} remains:")
        _say_next(run.name, options)
        return code
    if not (options.name or options.shell):
        with suppress(LockHeld):  # a shell works in it too
            await fs.runs.discard(run.name)
            return 0
    _say_kept(run.name, options)
    return 0


async def _writes_back(mount: AsyncClient, options: argparse.Namespace) -> bool:
    """Return whether the mount writes back. Only the option insists on it, not the variable."""
    from nokv_fuse.writeback.workspace import too_old

    if options.wants_write_back and not await mount.core.speaks(WRITE_BACK_FORMAT):
        if options.write_back:
            raise too_old()
        output.note(f"{too_old().message}, so {WRITE_BACK_ENV} has no effect")
        return False
    return bool(options.wants_write_back)


def _below(place: Place, path: str) -> tuple[bytes, ...]:
    """Return the path of the original from the root of the mount.

    Raises:
        UsageError: it is not there, or is a private copy itself.
    """
    from nokv.client.inner import components

    above, parts = components(place.top), components(path)
    if parts[:1] == (b".nokv",):
        message = f"{output.shown(path)} is a private copy already"
        raise UsageError(message, hint="run the command without nokv run")
    if parts[: len(above)] != above:
        message = f"{output.shown(path)} is not in the mount {place.directory}"
        raise UsageError(message, hint="name a directory to show it in: --on DIR")
    return parts[len(above) :]


async def _serve(
    program: Program,
    fs: AsyncClient,
    mount: AsyncClient,
    run: Run,
    place: Place,
    below: tuple[bytes, ...],
    options: argparse.Namespace,
) -> tuple[int, bool]:
    """Show the copy in the place of the original until the program ends.

    Return its exit code, and whether changes were lost.
    """
    from nokv.client.inner import Options, components
    from nokv_fuse.cluster import Requests
    from nokv_fuse.kernel.device import Device
    from nokv_fuse.live.mount_root import Cover, find_top
    from nokv_fuse.process.serve import answer
    from nokv_fuse.settings import Settings, with_token

    requests = Requests(mount.core, Options(WAIT_S))
    cover, copy = None, components(run.copy)
    if not below:
        top = await find_top(requests, copy)
    else:
        top, original = await find_top(requests, components(place.top)), At(-1, -1)
        with suppress(NotFound):
            attr = await fs.lstat(run.path)
            original = At(attr.view, attr.inode)
        cover = Cover(below, original, copy)
    there = str(Path(place.directory, *map(os.fsdecode, below)))
    if Path(place.cwd).is_relative_to(there):
        there = place.cwd
    uid = os.geteuid()
    how = Settings(WAIT_S, cache_metadata=options.cache_metadata, write_back=options.write_back)
    device = Device("", place.directory, kernel_checks=not uid, made=program.mount)
    answering = asyncio.create_task(
        answer(
            *(mount, device, top, lambda: program.start(there)),
            with_token(how, mount.core.caller),
            cover=cover,
            owner=(uid, os.getegid()) if uid else None,
        )
    )
    loop = asyncio.get_running_loop()
    for number in heeded(*SIGNALS):
        loop.add_signal_handler(number, _pass_on, program, number)
    renewing = asyncio.create_task(_renew(fs, run.name))
    ending = asyncio.create_task(program.ended())
    try:
        await asyncio.wait({answering, ending}, return_when=asyncio.FIRST_COMPLETED)
        if not ending.done():
            await answering  # it has failed, or the program is about to end
        code = await ending
        await asyncio.wait({answering}, timeout=LEFT_S)
        if not answering.done():
            _say("processes of the command go on without the copy")
            device.stop()
        return code, bool((await answering).live.table.shared.losses)
    finally:
        renewing.cancel()
        for number in SIGNALS:
            loop.remove_signal_handler(number)


def _pass_on(program: Program, number: int) -> None:
    """Send a signal to the program, unless the terminal has sent it to both."""
    if number in (signal.SIGINT, signal.SIGQUIT):
        with suppress(OSError), Path("/dev/tty").open("rb") as terminal:
            if os.tcgetpgrp(terminal.fileno()) == os.getpgrp():
                return
    program.signal(number)


async def _renew(fs: AsyncClient, name: str) -> None:
    """Keep the copy while a program works in it."""
    while True:
        await asyncio.sleep(RENEW_S)
        with suppress(NokvError):
            await fs.runs.renew(name)
