"""The verb `grep`: lines that match a pattern, in many files."""

from __future__ import annotations

import asyncio
import os
import re
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Final, NamedTuple

from nokv.agent.answers import Table
from nokv.agent.arguments import Grep
from nokv.agent.citations import Citation, citation_of, shown_path
from nokv.agent.cited_files import open_cited
from nokv.agent.context import Context
from nokv.agent.index import queries
from nokv.agent.index.verbs import ask
from nokv.agent.text.charsets import narrowed
from nokv.agent.text.globs import matching as names_of
from nokv.agent.text.lines import is_binary
from nokv.agent.text.regex_search import Pattern, Search, compile_pattern
from nokv.agent.walking import files_below
from nokv.client import Entry
from nokv.client.inner import (
    AnyPath,
    Group,
    Options,
    ReadHandle,
    components,
    encode_name,
    file_type,
    plan,
    read_group,
)
from nokv.errors import (
    CrossesShard,
    ImportedObjectChanged,
    IsADirectory,
    NameTooLong,
    NokvError,
    NotADirectory,
    NotFound,
    ObjectCorrupt,
    ObjectMissing,
    ObjectStoreError,
    ObjectUnreadable,
    OutsideRoot,
    PermissionDenied,
    SnapshotGone,
    TooManyLinks,
)
from nokv.types.limits import BLOCK_BYTES, MAPS_MAX, PATH_BYTES_MAX
from nokv.types.values import At, FileType

AHEAD: Final = 2
"""Groups of files read in advance, for each request in flight."""

BINARY: Final = "binary files"

REASONS: Final = {
    CrossesShard: "directories on other shards",
    NameTooLong: "paths that are too long",
}

BROKEN: Final = "broken links"


class Matches(NamedTuple):
    """The matches in one file."""

    path: str
    generation: int
    lines: list[tuple[int, str]]
    skipped: str = ""
    """Why the file was not searched."""
    is_split: bool = False
    """Whether a line was searched in parts."""
    is_utf8: bool = True


class Skipped:
    """The files and directories that were not searched."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.unread = ""
        """The first one that could not be read."""
        self._examples: dict[str, str] = {}

    def add(self, reason: str, path: str) -> None:
        """Count one of them."""
        self.counts[reason] += 1
        if reason != BINARY:
            self.unread = self.unread or path

    def add_link(self, reason: str, path: str) -> None:
        """Count a symbolic link that was not followed. This is no failure of the search."""
        self.counts[reason] += 1
        self._examples.setdefault(reason, f" such as {shown_path(path)}")

    def note(self) -> str:
        """Return what was not searched, if anything."""
        counts = [f"{n} {what}{self._examples.get(what, '')}" for what, n in self.counts.items()]
        return f"not searched: {', '.join(counts)}" if counts else ""


class Job(NamedTuple):
    """The search that the reading functions run."""

    context: Context
    pattern: Pattern
    limit: int
    after: Citation
    """Where an earlier answer ended."""

    def search(self, path: str) -> Search:
        """Return the search of one file."""
        return Search(self.pattern, self.limit, self.after.first if path == self.after.path else 0)


async def grep(context: Context, wanted: Grep) -> Table:
    """Search a file, or all files below a directory."""
    limit = 0 if wanted.last else wanted.limit
    job = Job(context, compile_pattern(wanted.pattern), limit, citation_of(wanted.after))
    rows: list[tuple[str, list[tuple[int, str]]]] = []
    skipped = Skipped()
    left = wanted.limit
    top = context.path(wanted.path)
    tops, unread = [top], ""
    if wanted.where:
        matching = partial(queries.directories, path=top, where=wanted.where)
        tops, unread = await ask(context, top, matching)
    reached = split = not_utf8 = ""
    n_not_utf8 = 0
    async with aclosing(_search_all(job, _files(job, wanted, tops, skipped))) as results:
        async for found in results:
            if found.skipped:
                skipped.add(found.skipped, found.path)
            if found.is_split and re.search(r"[*+]|,\}", wanted.pattern):
                split = split or f"matches over 64 KiB may be missed in long lines of {found.path}"
            if not found.is_utf8:
                not_utf8, n_not_utf8 = not_utf8 or shown_path(found.path), n_not_utf8 + 1
            if found.lines:
                lines = found.lines[:left]
                rows.append((str(Citation(found.path, found.generation)), lines))
                left -= len(lines)
            if not left:
                reached = str(Citation(found.path, None, rows[-1][1][-1][0]))
                break
    if not_utf8:
        not_utf8 = (
            f"files that are not UTF-8: {n_not_utf8}, such as {not_utf8}; their other bytes are"
            " shown as \\xNN, and a dot matches one, but no letter does"
        )
    note = "; ".join(filter(None, [skipped.note(), split, not_utf8, unread]))
    return Table(("uri", "lines"), rows, after=reached, note=note, unread=skipped.unread)


async def _files(
    job: Job, wanted: Grep, tops: list[str], skipped: Skipped
) -> AsyncIterator[list[str]]:
    """Yield the paths of the files to search, as many together as a node maps at once."""
    fs, after = job.context.fs, job.after
    if not wanted.where and file_type(await fs.stat(tops[0])) != FileType.DIRECTORY:
        yield tops
        return

    def closed(error: NokvError) -> None:
        why = REASONS.get(type(error), "closed directories")
        skipped.add(why, os.fsdecode(error.filename or tops[0]))

    is_wanted = names_of(wanted.files or "*")
    if after.first:
        yield [after.path]
    batch: list[Entry] = []
    reached = components(after.path) if after.path else ()
    for directory in tops:
        names = components(directory)
        if names < reached[: len(names)]:
            continue  # an earlier call has searched it
        start = after.path if names == reached[: len(names)] else ""
        async for entry in files_below(fs, directory, start, closed, strict=not wanted.where):
            if not is_wanted(entry.name) and not entry.is_symlink():  # it may lead to a directory
                continue
            if len(encode_name(entry.path)) - 1 > PATH_BYTES_MAX:
                skipped.add(REASONS[NameTooLong], entry.path)
                continue
            batch.append(entry)
            if len(batch) == MAPS_MAX:
                yield await _followed(fs, batch, is_wanted, skipped)
                batch = []
    yield await _followed(fs, batch, is_wanted, skipped)


async def _followed(
    fs: ReadHandle, entries: list[Entry], is_wanted: Callable[[str], object], skipped: Skipped
) -> list[str]:
    """Return the paths of the wanted files, and of the wanted links that lead to files."""
    links = [entry for entry in entries if entry.is_symlink()]
    reasons = await asyncio.gather(*(_why_not_followed(fs, link.path) for link in links))
    left_out = set()
    for link, reason in zip(links, reasons, strict=True):
        if reason or not is_wanted(link.name):
            left_out.add(link.path)
        if reason and (reason != BROKEN or is_wanted(link.name)):
            skipped.add_link(reason, link.path)
    return [entry.path for entry in entries if entry.path not in left_out]


async def _why_not_followed(fs: ReadHandle, link: str) -> str:
    """Return why a link does not lead to a file, if it does not. The node keeps it in the root."""
    try:
        kind = file_type(await fs.stat(link))
    except NotFound, NotADirectory, TooManyLinks, NameTooLong:
        return BROKEN
    except OutsideRoot:
        return "links that lead out of the root"
    except PermissionDenied, CrossesShard, SnapshotGone:
        return "links to what cannot be read"
    if kind == FileType.REGULAR:
        return ""
    return "links to directories" if kind == FileType.DIRECTORY else "links to special files"


async def _search_all(job: Job, batches: AsyncIterator[list[str]]) -> AsyncGenerator[Matches]:
    """Search files in their order. Read the next ones in advance, within the client's limits."""
    core = job.context.client.core

    async def locate(path: AnyPath) -> tuple[At, Options]:
        at, version = await job.context.fs.locate(path)
        return at, Options(core.config.deadline_s, at_version=version)

    async def searches() -> AsyncIterator[tuple[int, Callable[[], Awaitable[list[Matches]]]]]:
        async for batch in batches:
            async for group in plan(core, batch, locate):
                yield min(group.n_bytes, BLOCK_BYTES), partial(_search_group, job, group)

    async with aclosing(core.storage.ahead.run(searches(), AHEAD * core.config.parallel)) as groups:
        async for found in groups:
            for one in found:
                yield one


async def _search_group(job: Job, group: Group) -> list[Matches]:
    """Search files that are read together."""
    contents: list[bytes | None] = [None] * len(group.files)
    if group.n_bytes <= BLOCK_BYTES:  # larger ones are streamed
        with suppress(ObjectStoreError):  # each of them is tried by itself
            contents = await read_group(job.context.client.core, group)

    def search() -> list[Matches | None]:
        return [
            None
            if data is None or file.found is None
            else _search_whole(job, str(file.path), file.found.attr.generation, data)
            for file, data in zip(group.files, contents, strict=True)
        ]

    found = await asyncio.to_thread(search)
    return [
        await _search_stream(job, str(file.path)) if one is None else one
        for file, one in zip(group.files, found, strict=True)
    ]


def _search_whole(job: Job, path: str, generation: int, data: bytes) -> Matches:
    data = narrowed(data)
    if is_binary(data):
        return Matches(path, generation, [], BINARY)
    search = job.search(path)
    search.feed(data, last=True)
    return Matches(path, generation, search.found, is_utf8=search.is_utf8)


async def _search_stream(job: Job, path: str) -> Matches:
    """Search a file in pieces."""
    try:
        async with (
            open_cited(job.context, Citation(path)) as file,
            aclosing(file.text()) as pieces,
        ):
            search = job.search(path)
            first = True
            async for piece in pieces:
                if first and is_binary(piece):
                    return Matches(path, file.generation, [], BINARY)
                first = False
                await asyncio.to_thread(search.feed, piece)
                if search.done:
                    break
            search.feed(b"", last=True)
            return Matches(path, file.generation, search.found, "", search.is_split, search.is_utf8)
    except NotFound, NotADirectory, IsADirectory:
        return Matches(path, 0, [])  # removed meanwhile
    except PermissionDenied, ObjectUnreadable:
        return Matches(path, 0, [], "unreadable files")
    except ImportedObjectChanged:
        return Matches(path, 0, [], "files that need nokv import --refresh")
    except ObjectMissing, ObjectCorrupt:
        return Matches(path, 0, [], "damaged files")
