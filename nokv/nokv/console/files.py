"""Files: directories, previews and citations."""

from __future__ import annotations

import asyncio
import stat
from contextlib import suppress
from typing import Final, cast

from starlette.responses import Response

from nokv.agent.citations import SCHEME, Citation, parse
from nokv.agent.reading import Lines
from nokv.agent.verbs import Verbs
from nokv.concurrency.tasks import in_parallel
from nokv.console import text
from nokv.console.previews import Preview, preview
from nokv.console.visits import Visit, child, go, url
from nokv.errors import CrossesShard, NotADirectory, NotFound, PermissionDenied, VersionNotPinned
from nokv.types.values import FileType, text_of

PAGE: Final = 100

LINES_BEFORE: Final = 10
"""Lines that are shown before the cited ones."""

_UNCOUNTED: Final = (NotFound, NotADirectory, PermissionDenied, CrossesShard, VersionNotPinned)


async def browse(visit: Visit) -> Response:
    """Show a page of a directory, or the preview of a file."""
    reader, path = visit.reader, visit.path
    attr = await reader.lstat(path)
    if visit.get("at").startswith("@"):
        visit.taken_ns = await visit.fs.at(visit.get("at")).taken_ns(path)
    if stat.S_ISDIR(attr.mode):
        return await _directory(visit)
    found, target = Preview(note="This is a device, a socket or a pipe."), ""
    if stat.S_ISLNK(attr.mode):
        found, target = Preview(), await reader.readlink(path)
    elif stat.S_ISREG(attr.mode):
        found = await preview(reader, path, attr.size, is_plain=bool(visit.get("plain")))
    more = str(Citation(path, attr.generation, found.next_line))
    return visit.page("file", attr=attr, preview=found, target=target, more=more)


async def _directory(visit: Visit) -> Response:
    reader, path = visit.reader, visit.path
    page = await reader.read_page(path, visit.get("after").encode(errors="surrogateescape"), PAGE)
    entries = [(text_of(one.name), FileType(one.file_type), one.attr) for one in page.entries]
    entries.sort(key=lambda one: one[1] != FileType.DIRECTORY)
    usage, quota = {}, None

    async def count(name: str) -> None:
        with suppress(*_UNCOUNTED):
            usage[name] = await reader.usage(child(path, name))

    await in_parallel(["", *(one[0] for one in entries if one[1] == FileType.DIRECTORY)], count, 16)
    with suppress(*_UNCOUNTED):
        quota = None if visit.get("at") else await visit.fs.quota(path)
    after = text_of(page.after) if page.more else ""
    return visit.page("directory", entries=entries, usage=usage, quota=quota, after=after)


async def jump(visit: Visit) -> Response:
    """Go to a path, or to the line of a citation."""
    wanted = visit.get("to").strip()
    if wanted.startswith(SCHEME):
        return go(f"{url('/files/citation', uri=wanted)}#L{parse(wanted).first or 1}")
    return go(url("/files", path=wanted))


async def citation(visit: Visit) -> Response:
    """Show the cited generation of a file around the cited lines."""
    cited, verbs = parse(visit.get("uri")), Verbs(visit.fs)
    evidence = await verbs.resolve(str(cited))
    for first in (max(1, cited.first - LINES_BEFORE), cited.first):  # long lines fill an answer
        found = cast("Lines", await verbs.read(evidence.uri, visit.get("lines", f"{first}-")))
        if not found.lines or found.lines[-1][0] >= cited.first:
            break
    lines = await asyncio.to_thread(text.coloured, cited.path, [line for _, line in found.lines])
    values = {"cited": parse(evidence.uri), "is_current": evidence.current, "found": found}
    return visit.page("citation", lines=lines, **values)
