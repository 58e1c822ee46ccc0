"""`nokv run --path`: a path of its own for a copy, and the warning that suggests it."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from nokv.cli import mount_paths, output
from nokv.errors import NokvError, UsageError, quoted

if TYPE_CHECKING:
    from nokv.client import AsyncClient, Difference
    from nokv.client.inner import Run


def make_directory(text: str, checkout: str) -> None:
    """Create the directory of `--path`, or raise UsageError if it cannot show a copy."""
    path, hint = Path(text).resolve(), "name a new directory, such as ~/copies/fix"
    mount = mount_paths.mount_with(str(path))
    if mount == str(path):  # kill -9 leaves a view behind
        hint += f"; or end that mount: nokv umount {quoted(text)}"
    if mount or (checkout and path.is_relative_to(checkout)):
        raise UsageError(f"--path {text} is in the checkout or in a mount of NoKV", hint=hint)
    if path.exists() and (not path.is_dir() or any(path.iterdir())):
        raise UsageError(f"--path {text} is not an empty directory", hint=hint)
    path.mkdir(parents=True, exist_ok=True)


async def warn_if_bypassed(fs: AsyncClient, run: Run, options: argparse.Namespace) -> None:
    """Warn if only the original's files have changed, because a server may have done the work."""
    from nokv.client.inner import has_changed_since

    if options.at or (options.sandbox and not (options.allow or options.read or options.home)):
        return
    with suppress(NokvError):  # the original may have been renamed
        if not await _has_work(fs.runs.diff(run.name)) and await (
            asyncio.to_thread(has_changed_since, run.checkout, run.created_ns)
            if run.checkout
            else _has_work(fs.runs.conflicts(run.name))
        ):
            original = output.shown(run.checkout or run.path)
            output.warn(
                f"the files of the copy are unchanged, but the original {original} has changed",
                "if a server outside did the command's work, check the original, and use --path DIR"
                * (not options.path),
            )


async def _has_work(changes: AsyncIterator[Difference]) -> bool:
    """Return whether a change is outside `.git`, where even `git status` writes."""
    async for change in changes:
        if ".git" not in change.path.split("/"):
            return True
    return False
