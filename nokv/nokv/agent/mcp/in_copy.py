"""The verbs of a server that an agent has started in a private copy of `nokv run`."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from msgspec import structs

from nokv.agent.arguments import Arguments
from nokv.agent.verbs import Verb, Verbs
from nokv.client import AsyncClient
from nokv.client.inner import Run, components, decode_name, join, reserved


class _CopyVerbs(Verbs[AsyncClient]):
    """Takes each path of the original as that path in the copy."""

    def __init__(self, fs: AsyncClient, run: Run) -> None:
        super().__init__(fs)
        self._run = run

    def perform(self, verb: Verb[Any, Any], wanted: Arguments) -> Any:  # noqa: ANN401
        for field in ("path", "to"):
            path = getattr(wanted, field, "")
            if path.startswith("/") and (moved := _in_copy(self._run, components(path))):
                wanted = structs.replace(wanted, **{field: decode_name(join(moved))})
        return super().perform(verb, wanted)


def copy_with(path: str) -> str:
    """Return OWNER/NAME of the private copy that contains a path; empty for any other path."""
    top = re.match(rf"{reserved.ABOVE}/run-\d+/[^/]+", path)
    return "/".join((top and reserved.copy_at(join(components(top[0])))) or ())


@asynccontextmanager
async def verbs_in(
    fs: AsyncClient, run: Run, *, write: bool, only_copy: bool
) -> AsyncIterator[Verbs[AsyncClient]]:
    """Yield verbs that work on a copy instead of its original.

    A root that overlaps the original moves into the copy, but a reader keeps the root `/`.
    With `only_copy`, every root moves there.
    """
    root = fs.core.root
    if only_copy or ((write or root) and _original(run)[: len(root)] == root):
        root = components(run.copy)
    async with fs.core.confined_to(_in_copy(run, fs.core.root) or root) as core:
        yield _CopyVerbs(AsyncClient(core, core.options), run)


def _original(run: Run) -> tuple[bytes, ...]:
    return components(run.checkout or run.path)


def _in_copy(run: Run, path: tuple[bytes, ...]) -> tuple[bytes, ...] | None:
    """Return where the copy has a path of the original; None for any other path."""
    original, path = _original(run), tuple(name for name in path if name != b".")
    if path[: len(original)] != original:
        return None
    return (*components(run.copy), *path[len(original) :])
