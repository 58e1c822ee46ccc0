"""Prepare the private copy of a checkout."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.paths import Components
from nokv.client.versions.checkouts.index import check_excluded, find_indexes, index_for_copy
from nokv.client.versions.checkouts.scan import Scanner, check_checkout
from nokv.client.versions.checkouts.update import Update
from nokv.client.versions.checkouts.workspace import Workspace
from nokv.errors import NotPermitted

Adjust = Callable[[Components, int], Awaitable[None]]
"""Completes a new clone, given its path and its view."""


@asynccontextmanager
async def uploaded(
    core: Core, options: Options, scanner: Scanner
) -> AsyncIterator[tuple[Components, Adjust]]:
    """Yield a directory that equals the checkout. It does not change during the block."""

    async def adjust(copy: Components, view: int) -> None:
        contents = {}
        for index in find_indexes(scanner.top, stored):
            data = await workspace.read(workspace.path_of(index.path))
            with suppress(ValueError):  # git reports a damaged one
                made = index_for_copy(index, data, stored, view, core.caller)
                contents[*copy, *index.path.split(b"/")] = made
        await workspace.write(contents)  # it also proves that the clone was made under the lock

    await asyncio.to_thread(_check, core, scanner)
    workspace = Workspace(core, options, scanner.top)
    async with workspace.locked():
        stored = await Update(workspace, scanner).run()
        yield workspace.top, adjust


def _check(core: Core, scanner: Scanner) -> None:
    check_checkout(scanner.top)
    check_excluded(scanner)
    store = core.volume.bucket if core.volume.kind == "local" else ""
    if store and Path(store).resolve().is_relative_to(scanner.top):
        hint = "keep the cluster outside of the checkout"
        raise NotPermitted("the checkout contains the cluster's store {}", store, hint=hint)
