"""The verbs `ls`, `stat`, `read` and `resolve`."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import AsyncGenerator
from contextlib import aclosing
from datetime import UTC, datetime
from typing import Final

import msgspec

from nokv.agent.answers import Table
from nokv.agent.arguments import Ls, Read, Resolve, Stat
from nokv.agent.citations import SCHEME, Citation, citation_of, parse, path_of, shown_path
from nokv.agent.cited_files import MISSING, Opened, open_cited
from nokv.agent.context import Context
from nokv.agent.text.lines import SHOWN_BYTES, LineWindow, Span, fitting, is_binary, parse_span
from nokv.client.inner import attr_of, decode_name, encode_name, entry_of, file_type
from nokv.errors import InvalidArgument, NotSupported
from nokv.types.values import Attr, FileType

TYPES: Final = {
    FileType.REGULAR: "file",
    FileType.DIRECTORY: "directory",
    FileType.SYMLINK: "link",
}

LINES_MAX: Final = 200
"""Lines of an answer."""

BYTES_MAX: Final = 32 * 1024
"""Bytes of an answer. Hosts refuse or cut long ones."""


WHOLE_BYTES: Final = 8 * 1024
"""Lines of files up to this size are not cut: many are JSON in one line."""


class Status(msgspec.Struct, omit_defaults=True):
    """The answer of `stat`."""

    type: str
    size: int
    """Bytes of a file, or entries of a directory."""
    modified: str
    uri: str = ""
    """Cites the present generation of a file."""


class Lines(msgspec.Struct, omit_defaults=True):
    """Lines of a file, with their numbers."""

    uri: str
    lines: list[tuple[int, str]]
    next: str = ""
    """The argument `lines` that continues; empty at the end of the file."""
    note: str = ""
    """Reports that lines are cut, or are not UTF-8."""


class Bytes(msgspec.Struct, omit_defaults=True):
    """Bytes of a file, as text if they are UTF-8."""

    uri: str
    size: int
    """Size of the file."""
    text: str = ""
    base64: str = ""
    next: str = ""
    """The argument `bytes` that continues; empty at the end of the range."""


class Evidence(msgspec.Struct, omit_defaults=True):
    """The answer of `resolve`."""

    uri: str
    lines: list[tuple[int, str]]
    current: bool
    """Whether the path shows all cited lines now, including those that this answer omits."""
    next: str = ""
    """The cited lines that this answer omits, as `read` takes them."""
    note: str = ""
    """Reports that lines are cut, or are not UTF-8."""


def time_of(ns: int) -> str:
    """Return a time as agents see it: UTC, in seconds."""
    return datetime.fromtimestamp(ns // 1_000_000_000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


async def ls(context: Context, wanted: Ls) -> Table:
    """List a directory."""
    path = context.path(wanted.path)
    after = path_of(wanted.after).rpartition("/")[2]
    page = await context.fs.read_page(path, encode_name(after), wanted.limit)
    rows = []
    for entry in page.entries:
        attr = attr_of(entry_of(path, entry))
        kind, size = _kind_and_size(attr)
        rows.append((_name(path, entry.name), kind, size, time_of(attr.mtime_ns)))
    next_after = _name(path, page.after) if page.more else ""
    return Table(("name", "type", "size", "modified"), rows, after=next_after)


def _name(directory: str, name: bytes) -> str:
    """Return a name, or the URI of its path if it is not UTF-8."""
    text = decode_name(name)
    shown = shown_path(f"{directory.rstrip('/')}/{text}")
    return shown if shown.startswith(SCHEME) else text


def _kind_and_size(attr: Attr) -> tuple[str, int]:
    kind = file_type(attr)
    return TYPES.get(kind, "other"), attr.children if kind == FileType.DIRECTORY else attr.size


async def stat(context: Context, wanted: Stat) -> Status:
    """Describe a path."""
    path = context.path(wanted.path)
    attr = await context.fs.stat(path)
    uri = str(Citation(path, attr.generation)) if file_type(attr) == FileType.REGULAR else ""
    return Status(*_kind_and_size(attr), time_of(attr.mtime_ns), uri)


async def read(context: Context, wanted: Read) -> Lines | Bytes:
    """Return lines or bytes of a file, in the generation that a citation names."""
    cited = citation_of(wanted.path)
    if wanted.bytes and wanted.lines:
        message = "lines and bytes exclude each other"
        raise InvalidArgument(message, hint="leave one of them out")
    async with open_cited(context, cited) as file:
        uri = str(Citation(cited.path, file.generation))
        if wanted.bytes:
            return await _read_bytes(file, uri, parse_span(wanted.bytes))
        span = Span(cited.first or 1, cited.last or None)
        if wanted.lines:
            span = parse_span(wanted.lines)
        return await _read_lines(file, uri, span)


async def _read_bytes(file: Opened, uri: str, span: Span) -> Bytes:
    first = max(0, file.size - span.from_end) if span.from_end else span.first
    last = file.size - 1 if span.last is None else min(span.last, file.size - 1)
    data = await file.reader.pread(first, max(0, min(last - first + 1, BYTES_MAX)))
    more = f"{first + len(data)}-{last}" if first + len(data) <= last else ""
    try:
        return Bytes(uri, file.size, text=data.decode(), next=more)
    except UnicodeDecodeError:
        return Bytes(uri, file.size, base64=base64.b64encode(data).decode(), next=more)


async def _read_lines(file: Opened, uri: str, span: Span) -> Lines:
    cut_at = WHOLE_BYTES if file.size <= WHOLE_BYTES else SHOWN_BYTES
    notes: list[str] = []
    if span.from_end:
        window = LineWindow(newest=min(span.from_end, LINES_MAX), cut_at=cut_at)
        found = kept = await _lines(file, window, notes)
    else:
        first = max(1, span.first)
        # If there are more than LINES_MAX, the next one tells so.
        end = first + LINES_MAX if span.last is None else min(span.last, first + LINES_MAX)
        window = LineWindow(first, end, cut_at=cut_at)
        found = await _lines(file, window, notes)
        kept = found[: fitting([text for _, text in found[:LINES_MAX]], BYTES_MAX)]
    more = f"{kept[-1][0] + 1}-{span.last or ''}" if len(kept) < len(found) else ""
    numbers = {number for number, _ in kept}
    if numbers & window.cut:
        notes.append(f"lines are cut to {cut_at} bytes; for more, read ranges such as bytes=0-9999")
    if numbers & window.escaped:
        notes.append("bytes that are not UTF-8 are shown as \\xNN, which edit and write accept")
    if span.from_end > len(kept) == LINES_MAX and kept[0][0] > 1:
        notes.append(f"only the last {LINES_MAX} lines are shown")
    return Lines(uri, kept, more, "; ".join(notes))


async def _lines(file: Opened, window: LineWindow, notes: list[str]) -> list[tuple[int, str]]:
    def converting(encoding: str) -> None:
        notes.append(f"the file is {encoding}: edit keeps that, write stores UTF-8")

    async with aclosing(file.text(converting)) as pieces:
        first = True
        async for piece in pieces:
            if first and is_binary(piece):
                message = "the file is binary"
                raise NotSupported(message, hint="read a range of its bytes: bytes=0-99")
            first = False
            if not window.feed(piece):
                break
    return window.lines()


async def resolve(context: Context, wanted: Resolve) -> Evidence:
    """Return the lines that a citation names."""
    cited = parse(wanted.uri)
    async with open_cited(context, cited) as file:
        uri = str(cited._replace(generation=file.generation))
        found = await _read_lines(file, uri, Span(cited.first, cited.last or None))
        if cited.first and not found.lines:
            raise _no_line(cited, file)
        current = file.current or await _is_unchanged(context, cited, file)
    return Evidence(uri, found.lines, current, found.next, found.note)


async def cited_bytes(context: Context, uri: str) -> AsyncGenerator[bytes]:
    """Yield all bytes that a citation names, without the limits of an answer."""
    cited, is_empty = parse(uri), True
    async with (
        open_cited(context, cited) as file,
        aclosing(file.lines(cited.first, cited.last) if cited.first else file.pieces()) as pieces,
    ):
        async for piece in pieces:
            is_empty = False
            yield piece
    if cited.first and is_empty:
        raise _no_line(cited, file)


def _no_line(cited: Citation, file: Opened) -> InvalidArgument:
    message = f"generation {file.generation} of {cited.path} has no line {cited.first}"
    return InvalidArgument(message, hint="read the file, and cite one of its lines")


async def _is_unchanged(context: Context, cited: Citation, old: Opened) -> bool:
    """Return whether the path shows the cited lines of an old generation now."""
    try:
        async with open_cited(context, Citation(cited.path)) as new:
            first = cited.first or 1
            count, digest = await _digest(old, first, cited.last)
            return (count, digest) == await _digest(new, first, first + max(count, 1) - 1)
    except MISSING:
        return False


async def _digest(file: Opened, first: int, last: int) -> tuple[int, bytes]:
    """Return the number and hash of the lines in a range. The last newline is optional."""
    count, digest, ended = 0, hashlib.sha256(), True
    async for piece in file.lines(first, last):
        count += piece.count(b"\n")
        digest.update(piece)
        ended = piece.endswith(b"\n")
    if not ended:
        digest.update(b"\n")
    return count + (not ended), digest.digest()
