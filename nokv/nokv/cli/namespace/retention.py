"""Find the schedules and held snapshots that retain data from outside their directories."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Final

from nokv.cli import output

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient

NAMES_SHOWN: Final = 8


async def retaining(fs: AsyncClient, below: str | None = None) -> AsyncIterator[tuple[str, str]]:
    """Yield a warning and a remedy for each such directory, also if it is a workspace by now."""
    from nokv.client.versions.retention import is_ordinary, retention_of
    from nokv.errors import NotADirectory, NotFound, PermissionDenied
    from nokv.types.merges import BASE_PREFIX

    paths = {(one.view, one.inode): one.path_text for one in await fs.schedules.list(below)}
    held: dict[tuple[int, int], list[str]] = {}
    for row in await fs.snapshots.list(below):
        if row.left_s is None and not row.name.startswith(BASE_PREFIX):
            paths.setdefault((row.view, row.inode), row.path_text)
            held.setdefault((row.view, row.inode), []).append(row.name)
    for place, path in paths.items():
        if not place[1] or not await is_ordinary(fs.core, fs.core.options, *place):
            continue
        try:
            attr = await fs.stat(path)
            is_there = (attr.view, attr.inode) == place
        except NotADirectory, NotFound, PermissionDenied:
            is_there = False
        if is_there:
            yield retention_of(path)
        elif names := held.get(place):
            count = output.plural(len(names), "earlier snapshot")
            text = (
                f"files that are deleted outside {output.shown(path)} are retained by its {count}"
            )
            some = " ".join(names[:NAMES_SHOWN])
            if len(names) > NAMES_SHOWN:
                some += " ..."
            yield text, f"to free that space: nokv snapshot delete {some}"
