"""`nokv run --view`: show a copy to an editor."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from nokv._guard import install_hint
from nokv.cli import mount_paths, output
from nokv.cli.connection import act_as_operator, connect_to, find_cluster
from nokv.cli.mount import run_checkout, run_path
from nokv.errors import ConfigError, UsageError
from nokv.types.values import Caller


def command_for(name: str, options: argparse.Namespace) -> str:
    """Return the command that shows a copy to an editor."""
    words = output.command(options.printed, "run", "--view", name)
    return f"{words} --path ~/views/{name.rpartition('/')[2]}"


def view_copy(options: argparse.Namespace) -> int:
    """Show the copy of `--view` in the directory of `--path`, until a signal ends that."""
    if not options.path:
        hint = f"name a new directory: {command_for(options.view, options)}"
        raise UsageError("--view needs --path", hint=hint)
    try:
        from nokv_fuse.process import event_loop
    except ImportError as error:
        message = f"the packages of the mount are not installed: {error}"
        raise ConfigError(message, hint=install_hint("mount")) from None
    if not mount_paths.present_mount():
        run_checkout.use_own_cluster(options)
    if "/" in options.view:
        act_as_operator(options)
    return event_loop.run(_show(options, str(Path(options.path).resolve())))


async def _show(options: argparse.Namespace, directory: str) -> int:
    from nokv_fuse.sandbox.view import show

    def ready() -> None:
        print(f"{directory} shows copy {run.name}, read-only and without .git; Ctrl-C ends that")
        sys.stdout.flush()

    async with (
        connect_to(options, options.timeout) as fs,
        connect_to(options, options.timeout, caller=Caller()) as mount,
    ):
        run = await fs.runs.get(options.view)
        await mount.core.object_store()
        run_path.make_directory(options.path, run.checkout)
        await show(mount, run.copy, f"nokv:{find_cluster(options)[0]}{run.copy}", directory, ready)
    return 0
