"""`nokv run`: continue the copy of `--branch`, and report what a copy has of its owner's work."""

from __future__ import annotations

import argparse
import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from nokv.cli import output
from nokv.cli.hints import hint_of
from nokv.errors import NokvError, NotFound, NotSupported, quoted

if TYPE_CHECKING:
    from nokv.client import AsyncClient
    from nokv.client.inner import Run

NAMED_MAX: Final = 10


async def find_continued(fs: AsyncClient, options: argparse.Namespace) -> None:
    """Set `--name`, and also `--resume` if this checkout has that copy on that branch."""
    from nokv.client.inner import copy_name

    options.name = options.name or copy_name(options.branch)
    with suppress(NotFound):
        run = await fs.runs.get(options.name)
        if run.checkout == options.checkout and await fs.runs.branch(run.name) == options.branch:
            options.resume = run.name


async def follow(fs: AsyncClient, run: Run) -> None:
    """Bring the owner's commits into a copy that has a branch. A failure does not stop the run."""
    if "/" in run.name or not await fs.runs.branch(run.name):  # another user's checkout is unknown
        return
    try:
        with output.status():
            done = await fs.runs.follow(run.name, run.checkout)
    except NokvError as error:
        output.warn(f"the copy lacks your new commits: {error.message}", hint_of(error))
        return
    if done.moved:
        output.note(f"the copy has got your {_some(done.moved)}")
    if done.left:
        text = f"the copy has changed or checked out its {_some(done.left)}"
        output.note(f"{text}, so your new commits are not there")
    for ref in done.reviewed:
        text = "commits were added to the copy's branch outside the copy"
        output.note(text, f"the command gets them with: git merge {quoted(ref)}")


async def name_owners_work(top: Path, options: argparse.Namespace) -> None:
    """Name the uncommitted files of the working tree that a named copy has begun with."""
    from nokv.client.inner import OwnRepository

    repository = OwnRepository(top)
    with suppress(NotSupported):  # a copy needs no git
        paths = [*map(os.fsdecode, await asyncio.to_thread(repository.uncommitted))]
        if paths and options.branch:
            output.note(f"the copy begins without your uncommitted work: {_some(paths)}")
        elif paths:
            hint = "to leave it out, start with --branch instead of --name"
            text = f"the copy begins with your uncommitted work: {_some(paths)}"
            output.note(text, hint if options.checkout else "")
    if not (options.branch or options.sandbox) and (upstream := repository.upstream()):
        hint = "start with --branch instead of --name" if options.checkout else "add --sandbox"
        text = f"the copy is on your branch, so its git push changes {output.shown(upstream)}"
        output.warn(text, hint)


def _some(names: Sequence[str]) -> str:
    text = output.shown(", ".join(names[:NAMED_MAX]))
    if len(names) > NAMED_MAX:
        return f"{text}, and {len(names) - NAMED_MAX} more"
    return text
