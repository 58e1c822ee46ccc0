"""Opens the generation of a file that a citation names, wherever it can still be read."""

from __future__ import annotations

import codecs
import hashlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import Final, NamedTuple

from nokv.agent.citations import Citation
from nokv.agent.context import Context
from nokv.agent.text.charsets import wide_encoding
from nokv.client import AsyncReader
from nokv.client.inner import Core, Options, components, join, on_shard, open_body, reserved
from nokv.errors import (
    BadRequest,
    CursorTooOld,
    EvidenceGone,
    InvalidArgument,
    IsADirectory,
    NokvError,
    NotADirectory,
    NotFound,
    NotSupported,
    OutsideRoot,
    PermissionDenied,
    SnapshotGone,
)
from nokv.paging import Pages
from nokv.types.events import EventKind
from nokv.types.shards import shard_of
from nokv.types.values import At

CITED: Final = b"cite"
"""The use of the directory in `/.nokv` with the files that `cite` keeps."""

FIRST_BYTES: Final = 256 * 1024
"""Read before the rest of a file, because most questions end there."""

COMPARED_BYTES: Final = 4 * 1024 * 1024
"""Bytes of two files that are compared at a time."""

SNAPSHOTS_MAX: Final = 100
"""Snapshots that are searched for a generation, the newest ones."""

EVENTS: Final = 4096
"""Log entries that a node looks at per request."""

MISSING: Final = (NotFound, NotADirectory, IsADirectory)


class Opened(NamedTuple):
    """One generation of a file, open for reading."""

    reader: AsyncReader
    generation: int
    size: int
    """Size in that generation. The reader may have more, if the file only grew."""

    current: bool = True
    """Whether the path is known to show all these lines now."""

    async def pieces(self) -> AsyncGenerator[bytes]:
        """Yield the contents."""
        left = self.size
        first = await self.reader.pread(0, min(left, FIRST_BYTES))
        yield first
        left -= len(first)
        if not left:
            return
        self.reader.seek(len(first))
        async with aclosing(self.reader.chunks()) as rest:  # type: ignore[type-var]
            async for piece in rest:
                yield piece[:left]
                left -= min(left, len(piece))
                if not left:
                    return

    async def text(
        self, converting: Callable[[str], object] | None = None
    ) -> AsyncGenerator[bytes]:
        """Yield the contents. Convert UTF-16 and UTF-32 to UTF-8, and report it to `converting`."""
        async with aclosing(self.pieces()) as pieces:
            first = await anext(pieces)
            encoding = wide_encoding(first)
            if not encoding:
                yield first
                async for piece in pieces:
                    yield piece
                return
            if converting:
                converting(encoding)
            decode = codecs.getincrementaldecoder(encoding)("replace").decode
            yield decode(first)[1:].encode()
            async for piece in pieces:
                yield decode(piece).encode()

    async def lines(self, first: int, last: int) -> AsyncGenerator[bytes]:
        """Yield a range of lines of `text`, in pieces that are not empty. 0 means no bound."""
        number = 1
        async with aclosing(self.text()) as pieces:
            async for piece in pieces:
                after = number + piece.count(b"\n")
                start = _behind(piece, first - number) if first <= after else len(piece)
                end = _behind(piece, last + 1 - number) if 0 < last < after else len(piece)
                if start < end:
                    yield piece[start:end]
                if 0 < last < after:
                    return
                number = after


def _behind(piece: bytes, newlines: int) -> int:
    """Return the offset after so many newlines."""
    return len(piece) - len(piece.split(b"\n", max(0, newlines))[-1])


@asynccontextmanager
async def open_cited(context: Context, cited: Citation) -> AsyncIterator[Opened]:
    """Open the generation that a citation names, or the present one if it names none.

    Raises:
        EvidenceGone: that generation was not found. The message says what became of the file.
        NokvError: the path cannot be read.
    """
    found = await _find(context, cited)
    try:
        yield found
    finally:
        await found.reader.close()


async def _find(context: Context, cited: Citation) -> Opened:
    wanted = cited.generation
    present: AsyncReader | None = None
    try:
        present = await context.fs.open(cited.path)
    except MISSING:
        if wanted is None:
            raise
    if present is not None and wanted in (None, present.attr.generation):
        return Opened(present, present.attr.generation, present.size)
    assert wanted is not None
    try:
        kept = (
            await _kept_by_cite(context, cited.path, wanted)
            or await _in_history(context, cited.path, wanted)
            or await _in_snapshots(context, cited.path, wanted)
        )
        if kept is not None:
            return Opened(kept, wanted, kept.size, current=False)
        size = await _size_before_appends(context, cited, present) if present else None
        if present is not None and size is not None:
            # An append can continue the last line.
            ended = not size or b"\n" in await present.pread(size - 1, 2)
            grown, present = present, None
            return Opened(grown, wanted, size, current=ended)
        hint = "search again, and cite what the file has now; diff shows what your change replaced"
        raise EvidenceGone(_what_became(cited, present), hint=hint)
    finally:
        if present is not None:
            await present.close()


def kept_at(core: Core, path: str, generation: int) -> At:
    """Return the address where `cite` keeps a generation of a path.

    The name depends on the path too, so that a confined client finds only what was cited in its
    own directory.
    """
    digest = hashlib.sha256(join(components(path))).hexdigest()[:32]
    name = b"%d-%s" % (generation, digest.encode())
    return reserved.own(core, CITED, name, shard=shard_of(generation))


async def _kept_by_cite(context: Context, path: str, generation: int) -> AsyncReader | None:
    """Open the copy that `cite` made of this generation."""
    core = context.client.core
    there, options = kept_at(core, path, generation), core.options
    try:
        body = await on_shard(core, options, there, lambda one: open_body(one, options, there))
        return AsyncReader(body, path)
    except (*MISSING, BadRequest):  # BadRequest: the cluster has an older state format
        return None


async def _in_history(context: Context, path: str, generation: int) -> AsyncReader | None:
    """Open an earlier generation of the file that has the path now."""
    core = context.client.core
    try:
        shown = await context.client.history(path)
    except NokvError:
        return None
    for one in shown:
        if one.generation == generation and one.revertible:
            view, inode, version = one.where
            options = Options(core.config.deadline_s, at_version=version)
            return AsyncReader(await open_body(core, options, At(view, inode)), path)
    return None


async def _in_snapshots(context: Context, path: str, generation: int) -> AsyncReader | None:
    """Open the file in a snapshot that shows this generation at the path."""
    parts = components(path)
    listed = await context.client.snapshots.list()
    newest = sorted(listed, key=lambda one: one.version, reverse=True)[:SNAPSHOTS_MAX]
    for one in newest:
        base = components(one.path)
        if parts[: len(base)] != base or one.version < generation:
            continue
        try:
            reader = await context.client.at(one.name).open(path)
        except (*MISSING, PermissionDenied, SnapshotGone):
            continue
        if reader.attr.generation == generation:
            return reader
        await reader.close()
    return None


async def _size_before_appends(
    context: Context, cited: Citation, present: AsyncReader
) -> int | None:
    """Return the size of the cited generation if the present file begins with all its bytes.

    The events since then must show that the file was only appended to. They end at a rollback or an
    accepted copy; then the file is compared with the snapshot of the state that was replaced.
    """
    try:
        size, grown = await _appends(context, cited, present.attr.inode)
    except CursorTooOld, InvalidArgument, NotSupported, OutsideRoot, PermissionDenied:
        return None
    if present.attr.generation in grown:
        return size
    kept = await _in_snapshots(context, cited.path, grown[-1]) if grown else None
    if kept is None:
        return None
    async with kept:
        for offset in range(0, size, COMPARED_BYTES):
            length = min(COMPARED_BYTES, size - offset)
            if await kept.pread(offset, length) != await present.pread(offset, length):
                return None
    return size


async def _appends(context: Context, cited: Citation, inode: int) -> tuple[int, list[int]]:
    """Return the size of the cited generation, and the generations that have all its bytes."""
    assert cited.generation is not None
    cursor, above = max(0, cited.generation - 1), components(cited.path)
    first = None
    while first is None:  # a directory that was rolled back has lost its older events
        if not above:
            return 0, []
        above = above[:-1]
        try:
            page = await context.client.read_events(cursor, 1, join(above))
        except PermissionDenied:
            if context.client.core.caller.token:  # the directory lies above its scopes
                return 0, []
            raise
        own = (one for one in page.events if one.kind == EventKind.PUBLISH and one.inode == inode)
        first = next((one for one in own if one.generation == cited.generation), None)
    grown = [first.generation]
    read = partial(context.client.read_events, limit=EVENTS, path=join(above))
    async for page in Pages(read, first.version, lambda page: page.cursor):
        for event in page.events:
            is_change = event.kind in (EventKind.PUBLISH, EventKind.SETATTR)
            if not is_change or (event.inode_view, event.inode) != (first.inode_view, inode):
                continue
            kept_bytes = event.kept_bytes if event.kind == EventKind.PUBLISH else event.size
            if kept_bytes < first.size:
                return first.size, grown
            grown.append(event.generation)
    return first.size, grown


def _what_became(cited: Citation, present: AsyncReader | None) -> str:
    kept = f"generation {cited.generation} was not found in snapshots or copies made by cite"
    if present is None:
        return f"{cited.path} was removed or renamed, and {kept}"
    return f"{cited.path} has generation {present.attr.generation} now, and {kept}"
