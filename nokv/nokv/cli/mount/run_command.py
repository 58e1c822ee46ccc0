"""`nokv run`: mount a private copy, and run a command in it."""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from nokv._guard import install_hint
from nokv._signals import heeded
from nokv.cli import mount_paths, output
from nokv.cli.connection import (
    connect_to,
    default_cache_of,
    find_cluster,
    own_umask,
    show_waiting,
)
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.cli.mount import run_branch, run_checkout, run_path, run_sandbox
from nokv.cli.mount.mount import (
    WAIT_S,
    is_on,
    read_cache_switches,
)
from nokv.cli.mount.run_decisions import (
    incomplete_text,
    say,
    say_kept,
    say_next,
    show_changes,
    try_accept,
    try_merge,
)
from nokv.cli.mount.run_rewind import Recorder, rewind_command
from nokv.cli.mount_paths import find
from nokv.cli.paths import locate, note_mounted
from nokv.errors import (
    ConfigError,
    LockHeld,
    NokvError,
    NotADirectory,
    NotFound,
    NotPermitted,
    NotSupported,
    UsageError,
    quoted,
)
from nokv.types.formats import MERGE_FORMAT, WRITE_BACK_FORMAT
from nokv.types.values import At, Caller

if TYPE_CHECKING:
    from nokv.client import AsyncClient
    from nokv.client.inner import Run
    from nokv_fuse.process.mount_namespace import Program

WRITE_BACK_ENV: Final = "NOKV_WRITE_BACK"

RENEW_S: Final = 3600.0
"""How often a copy in use is renewed."""

SIGNALS: Final = (
    *(signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGHUP),
    *(signal.SIGUSR1, signal.SIGUSR2),
)
"""The signals that `nokv run` forwards to the command."""

LEFT_S: Final = 1.0
"""How long processes that the command leaves behind may go on."""


class Place(NamedTuple):
    """Where the command sees the namespace."""

    directory: str
    """The mounted directory of this machine."""
    top: str
    """The directory of the namespace that is its root."""
    cwd: str
    """Where `nokv run` was started."""

    def shown(self, below: tuple[bytes, ...]) -> Path:
        """Return the local path of a directory of the mount."""
        return Path(self.directory, *map(os.fsdecode, below))

    def start(self, below: tuple[bytes, ...]) -> str:
        """Return where a command starts in the copy of that directory."""
        there = self.shown(below)
        return self.cwd if Path(self.cwd).is_relative_to(there) else str(there)


def begin(options: argparse.Namespace) -> int:
    """Find the directories, and run the command."""
    try:
        from nokv_fuse.process import event_loop
    except ImportError as error:
        message = f"the packages of the mount are not installed: {error}"
        raise ConfigError(message, hint=install_hint("mount")) from None
    read_cache_switches(options)
    options.wants_write_back = is_on(WRITE_BACK_ENV) or options.write_back
    here: mount_paths.Place | None = options.here
    copies_here = not options.original and not options.resume
    options.checkout = options.own_secret = ""
    if here is None and not options.original:
        options.checkout = run_checkout.present() if copies_here else ""
        options.own_secret = run_checkout.use_own_cluster(options)
    if here is not None and copies_here:
        options.original = here.path
    if here is not None and (copies_here or not options.on):
        options.cluster_id = here.cluster_id
    locate(options)
    show_waiting()
    if options.resume or options.branch:
        asyncio.run(_read_resumed(options))  # unlike uvloop, it leaves no thread
    if options.path:
        run_path.make_directory(options.path, options.checkout)
        options.on = options.path
    if options.checkout:
        run_checkout.prepare(options)
    place = _place(options.on or options.checkout, here)
    options.default_cache = default_cache_of(options, place.directory)
    run_sandbox.check_options(options)
    options.repository = Path(options.checkout) if options.checkout else None
    if here is not None and copies_here:
        _note_repository(Path(place.cwd), is_confined=options.sandbox)
        if Path(place.cwd, ".git").is_dir() and not options.at:
            options.repository = Path(place.cwd)
    return event_loop.run(_work(_program(options, place), options, place))


async def _read_resumed(options: argparse.Namespace) -> None:
    """Set the options that an existing copy decides."""
    uncached = argparse.Namespace(**vars(options) | {"cache_dir": "", "cache_size": None})
    async with connect_to(uncached, options.timeout) as fs:
        if options.branch:
            await run_branch.find_continued(fs, options)
        if not options.resume:
            return
        options.checkout = (await fs.runs.get(options.resume)).checkout
        options.sandbox |= (await fs.runs.status(options.resume)).is_sandboxed


def _program(options: argparse.Namespace, place: Place) -> Program:
    from nokv_fuse.process.mount_namespace import Program, VisibleProgram
    from nokv_fuse.process.tool_settings import pnpm_store, tool_variables

    source = f"nokv:{find_cluster(options)[0]}{place.top.rstrip('/')}"
    common = source, place.directory, _restrictions(place.directory)
    if not options.sandbox:
        os.environ.update(tool_variables(os.environ, pnpm_store(options.checkout)))
        return (VisibleProgram if options.path else Program)(options.command, *common)
    from nokv_fuse.sandbox.program import Confined

    grants, command = run_sandbox.gather_grants(options, place.directory)
    return Confined(
        command, *common, grants, run_checkout.top_of(Path(options.checkout or place.cwd))
    )


def _note_repository(copied: Path, *, is_confined: bool) -> None:
    """Print a note if git in the copy would use a repository outside it."""
    top = run_checkout.top_of(copied) or copied
    effect = "git cannot use it" if is_confined else "a commit moves your real branch"
    if top != copied:
        text = f"{top / '.git'} is outside the copy, so {effect}"
        output.note(text, f"to include it, start in {quoted(str(top))}")
    elif (top / ".git").is_file():  # a linked worktree or a submodule
        text = f".git names a repository elsewhere, so {effect}"
        output.note(text, "let the command work in a full clone")


def _restrictions(directory: str) -> int:
    """Return the flags that the command's mount takes over from a mount that it covers.

    Raises:
        UsageError: the command would get rights that the covered mount denies.
    """
    from nokv.host.mounts import MS_NOEXEC, process_of, squash_of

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
    from nokv.host.mounts import real_path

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
        await mount.core.use_default_cache(options.default_cache)
        await mount.core.object_store()  # or the copy would be of no use
        if options.merge_if_ok and not await fs.core.speaks(MERGE_FORMAT):
            hint = "upgrade all nodes, or use --accept-if-ok"
            raise NotSupported("this cluster is too old to merge copies", hint=hint)
        options.write_back = await _writes_back(mount, options)
        await note_mounted(fs, options.original or "")
        run, code, is_lost, undo = await _run_in_copy(program, fs, mount, options, place)
        await run_path.warn_if_bypassed(fs, run, options)
        if is_lost:  # shells, for example, ignore the errors of close(2)
            say(incomplete_text(run.name))
        is_marked = await fs.runs.is_incomplete(run.name)
        if options.merge_if_ok and not (code or is_lost or is_marked):
            return await _merge_at_end(fs, run, options)
        count = await show_changes(fs, run, fs.runs.diff(run.name))
        if is_lost or is_marked:
            _say_undo(run, undo, options)
            if not is_lost:
                say(incomplete_text(run.name))
            needs_force = is_marked or options.write_back
            await say_next(fs, run, options, force=needs_force)
            return EXIT_FAILED if needs_force else code or EXIT_FAILED
        accepted = options.accept_if_ok and not code
        if not count and await fs.runs.is_changed(run.name):
            say("directories of the copy were made anew, with the same contents")
        elif not count:
            say("nothing was changed in the copy")
            if accepted or not (options.name or options.resume):
                with suppress(LockHeld):  # a shell works in it too
                    await fs.runs.discard(run.name)
                    return code
        if accepted:
            return await try_accept(fs, run.name, "", options)
        _say_undo(run, undo, options)
        await say_next(fs, run, options)
        return code


def _say_undo(run: Run, state: int, options: argparse.Namespace) -> None:
    if state:
        say(f"undo: {rewind_command(options, run.name, state)}")


async def _run_in_copy(
    program: Program, fs: AsyncClient, mount: AsyncClient, options: argparse.Namespace, place: Place
) -> tuple[Run, int, bool, int]:
    """Find or make the copy, and run the program.

    Return the copy, the result of `_serve`, and `Recorder.undo`.
    """
    resumed = await fs.runs.get(options.resume) if options.resume else None
    original = resumed.path if resumed else options.original
    below = () if options.checkout else _below(place, original)
    if options.path:  # the mount has nothing but the copy
        below = ()
    command, sandboxed = options.command, program.is_confined
    sandbox = await _sandbox(program, mount, options, place, below) if sandboxed else None
    run = resumed or await (
        run_checkout.start(fs, options, sandboxed=sandboxed)
        if options.checkout
        else fs.runs.start(
            original, options.name, at=options.at, command=command, sandboxed=sandboxed
        )
    )
    # A look into a copy must not turn a failed command into a successful one.
    before = await fs.runs.status(run.name) if options.shell else None
    working = fs.runs.working(run.name, () if before else command, sandboxed=sandboxed)
    recorder = Recorder(fs, mount, run)
    try:
        async with working as work, sandbox(fs, run) if sandbox else nullcontext():
            if resumed and not sandboxed and (await fs.runs.status(run.name)).is_sandboxed:
                raise NotPermitted(f"copy {run.name} has just been sandboxed", hint="try again")
            if resumed:
                await run_branch.follow(fs, run)
            elif options.name and options.repository:
                await run_branch.name_owners_work(options.repository, options)
            await recorder.before()
            code, is_lost = await _serve(program, fs, mount, run, place, below, options, recorder)
            await recorder.after()
            failure = EXIT_FAILED if is_lost else 0
            work.exit_code = before.exit_code if before and before.state else code or failure
    except ConfigError:
        if not (resumed or program.has_started):
            await fs.runs.discard(run.name)
        raise
    return run, code, is_lost, recorder.undo


async def _sandbox(
    program: Program,
    fs: AsyncClient,
    options: argparse.Namespace,
    place: Place,
    below: tuple[bytes, ...],
) -> Callable[[AsyncClient, Run], AbstractAsyncContextManager[None]]:
    """Check the grants, and return the block in which a confined program runs."""
    from nokv_fuse.sandbox.program import Confined

    assert isinstance(program, Confined)
    files = run_sandbox.find_files(fs.core, options, place.directory, place.shown(below))
    files.need_program(options.command[0], place.start(below))
    for error in files.hidden_tools(place.shown(below)):
        output.warn(error.message, error.hint)
    files.prepare_home()  # a refusal must leave no copy
    destinations = await run_sandbox.find_destinations(fs.core, options)
    return partial(run_sandbox.confining, program, files, destinations, options)


async def _merge_at_end(fs: AsyncClient, run: Run, options: argparse.Namespace) -> int:
    """Merge the copy of a command that has succeeded. Discard it unless it is still of use."""
    code, is_partial = await try_merge(fs, run, None, options, say)
    mount_paths.refresh_mount()
    if code or options.dry_run:
        say(f"copy {run.name} remains:")
        await say_next(fs, run, options)
        return code
    is_wanted = options.name or options.resume or is_partial
    if not (is_wanted or (await fs.runs.status(run.name)).is_resumed):
        with suppress(LockHeld):  # a shell works in it too
            await fs.runs.discard(run.name)
            return 0
    say_kept(run.name, options)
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
    recorder: Recorder,
) -> tuple[int, bool]:
    """Show the copy in the place of the original until the program ends.

    Return its exit code, and whether changes were lost.
    """
    from nokv.client.inner import QUIET_S, Options, components
    from nokv_fuse.cluster import Requests
    from nokv_fuse.kernel.device import Device
    from nokv_fuse.live.mount_root import Cover, find_top
    from nokv_fuse.process.pauses import at_each_pause
    from nokv_fuse.process.serve import answer
    from nokv_fuse.process.startup_checks import has_read_only_keys
    from nokv_fuse.settings import Settings, with_defaults, with_token

    requests = Requests(mount.core, Options(WAIT_S))
    cover, copy = None, components(run.copy)
    if program.is_confined or not below:  # the mount has nothing but the copy
        top = await find_top(requests, copy)
    else:
        top, original = await find_top(requests, components(place.top)), At(-1, -1)
        with suppress(NotFound):
            attr = await fs.lstat(run.path)
            original = At(attr.view, attr.inode)
        cover = Cover(below, original, copy)
    how = Settings(
        WAIT_S,
        cache_metadata=options.cache_metadata,
        cache_locks=options.cache_locks,
        write_back=options.write_back,
        has_read_only_keys=await has_read_only_keys(mount.core),
    )
    how = with_defaults(how, await mount.core.read_volume())
    start = await _start_in(fs, run, place, below)
    device = Device("", place.directory, kernel_checks=program.kernel_checks, made=program.mount)
    answering = asyncio.create_task(
        answer(
            *(mount, device, top, lambda: program.start(start)),
            with_token(how, mount.core.caller),
            cover=cover,
            owner=None if program.kernel_checks else (os.geteuid(), os.getegid()),
            shows_snapshots=not program.is_confined,
            beside=partial(at_each_pause, QUIET_S, recorder.in_pause),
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
            say("processes of the command go on without the copy")
            device.stop()
        return code, bool((await answering).live.table.shared.losses)
    finally:
        renewing.cancel()
        for number in SIGNALS:
            loop.remove_signal_handler(number)


async def _start_in(fs: AsyncClient, run: Run, place: Place, below: tuple[bytes, ...]) -> str:
    """Return where the command starts. The copy may lack the user's present directory."""
    top, start = place.shown(below), Path(place.start(below))
    if start != top:
        try:
            await fs.lstat(f"{run.copy}/{start.relative_to(top)}")
        except NotFound, NotADirectory:
            output.note(f"the copy has no {output.shown(str(start))}, so this starts at its top")
            return str(top)
        except NokvError:  # such as a link that only the mount can follow
            pass
    return str(start)


def _pass_on(program: Program, number: int) -> None:
    """Send a signal to the program, unless the terminal has sent it to both."""
    if number in (signal.SIGINT, signal.SIGQUIT) and not program.is_confined:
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
