"""The card of a changed file: its lines, or both versions of an image."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from nokv.agent.text.charsets import wide_encoding
from nokv.client import Conflict, Difference
from nokv.client.inner import attr_of
from nokv.concurrency.tasks import in_parallel
from nokv.console import text
from nokv.console.downloads import IMAGE_BYTES_MAX, image_type
from nokv.console.visits import Reader, Visit, child, url
from nokv.errors import GenerationMismatch, NotADirectory, NotFound, ObjectStoreError, Stale
from nokv.types.diffs import Changed, Seen
from nokv.types.values import Attr, FileType

PAGE: Final = 25
"""Cards of a page."""

TEXT_BYTES_MAX: Final = 512 * 1024
LINES_MAX: Final = 20_000
"""Larger files are not compared by lines."""

ROWS_MAX: Final = 300
"""Rows of a card, unless it is alone on its page."""


class Side(NamedTuple):
    """A directory in the present, or in a snapshot."""

    path: str
    at: str = ""


@dataclass
class Card:
    """A change, as a page shows it."""

    change: Difference
    notes: list[str] = field(default_factory=list)
    rows: list[text.Row] = field(default_factory=list)
    images: dict[str, str] = field(default_factory=dict)
    """The URL of the `old` and the `new` version."""
    link: str = ""
    added: int = 0
    deleted: int = 0
    is_cut: bool = False


class Cards:
    """Makes the cards between two directories. `texts` replaces new contents, by their path."""

    def __init__(
        self, visit: Visit, old: Side, new: Side, texts: Sequence[tuple[str, bytes]] = ()
    ) -> None:
        self._visit, self._old, self._new, self._texts = visit, old, new, dict(texts)
        self._paths: dict[Side, dict[int, str]] = {}
        self._finding = asyncio.Lock()

    async def page(self, changes: Sequence[Difference]) -> dict[str, Any]:
        """Return the values that the template `cards` needs for the page or file of the visit."""
        only = self._visit.get("file")
        wanted = [one for one in changes if one.path == only] if only else changes
        part, pages = self._visit.part(len(wanted), PAGE)
        cards = [Card(change, _notes(change)) for change in wanted[part]]
        await in_parallel(cards, self._fill, 4)
        return {"cards": cards, "pages": pages, "total": len(changes)}

    async def of_conflict(self, conflict: Conflict) -> Card:
        """Return a card from our version of a file to theirs."""
        there = conflict.their_path or conflict.path
        ours = await self._seen(self._old, conflict.path, conflict.ours)
        theirs = await self._seen(self._new, there, conflict.theirs)
        change = Difference("C", there, conflict.path, ours, theirs, Changed.DATA)
        card = Card(change, _notes(change))
        await self._fill(card)
        return card

    async def with_workspaces(self, changes: Sequence[Difference]) -> AsyncIterator[Difference]:
        """Yield changes, and the contents of each new workspace, for which a merge has one row."""
        listed = {one.path.rpartition("/")[0] for one in changes if one.after}
        for one in changes:
            yield one
            if one.kind in "AT" and one.after and one.after.entries and one.path not in listed:
                top = child(self._new.path, await self._find(self._new, one.path, one.after))
                async for _, directories, others in self._reader(self._new).walk(top):
                    for entry in (*directories, *others):
                        path = one.path + entry.path.removeprefix(top)
                        yield Difference(
                            "A", path, None, None, _as_seen(attr_of(entry)), Changed(0)
                        )

    def _reader(self, side: Side) -> Reader:
        return self._visit.fs.at(side.at) if side.at else self._visit.fs

    async def _seen(self, side: Side, path: str, generation: int | None) -> Seen | None:
        if generation is not None:
            with suppress(NotFound, NotADirectory, PermissionError):
                return _as_seen(await self._reader(side).lstat(child(side.path, path)))
        return None

    async def _fill(self, card: Card) -> None:
        try:
            await self._compare(card)
        except (GenerationMismatch, NotFound, NotADirectory, Stale):
            card.notes.append("This file has just changed. Reload the page.")
        except (PermissionError, ObjectStoreError) as error:
            card.notes.append(f"Its contents cannot be read: {error.strerror}")

    async def _compare(self, card: Card) -> None:
        change = card.change
        if change.before and change.after and Changed.DATA not in change.what:
            return
        contents = {"old": b"", "new": b""}
        is_image, is_large = bool(image_type(change.path)), False
        for name, side, seen in (
            ("old", self._old, change.before),
            ("new", self._new, change.after),
        ):
            if name == "new" and seen and change.path in self._texts:
                contents[name] = self._texts[change.path]
            elif seen:
                below = change.path if name == "new" else change.old_path or change.path
                path = child(side.path, await self._find(side, below, seen))
                card.link = url("/files", path=path, at=side.at)
                if seen.size > (IMAGE_BYTES_MAX if is_image else TEXT_BYTES_MAX):
                    is_large |= seen.file_type == FileType.REGULAR
                elif is_image and seen.file_type == FileType.REGULAR:
                    card.images[name] = url(
                        "/files/raw", path=path, at=side.at, generation=seen.generation
                    )
                else:
                    contents[name] = await _read(self._reader(side), path, seen)
        was, now = (wide_encoding(one) or "utf-8" for one in contents.values())
        card.notes += [f"Encoding: {was} → {now}"] * (was != now and all(contents.values()))
        old, new = map(text.decoded, contents.values())
        if old is None or new is None:
            card.notes.append("Binary contents are not shown.")
        elif is_large or max(old.count("\n"), new.count("\n")) > LINES_MAX:
            card.notes.append("This file is too large to compare here.")
        else:
            rows = await asyncio.to_thread(lambda: [*text.differences(change.path, old, new)])
            kinds = [row.kind for row in rows]
            card.added, card.deleted = kinds.count("add"), kinds.count("del")
            card.is_cut = len(rows) > ROWS_MAX and not self._visit.get("file")
            card.rows = rows[:ROWS_MAX] if card.is_cut else rows

    async def _find(self, side: Side, path: str, seen: Seen) -> str:
        """Return the path of a file on one side. It differs if the other side has renamed it."""
        there = await self._seen(side, path, 0)
        if there and there.inode == seen.inode:
            return path
        async with self._finding:
            if side not in self._paths:
                other = self._old if side is self._new else self._new
                rows = self._visit.fs.diff(other.at or other.path, side.at or side.path)
                self._paths[side] = {one.after.inode: one.path async for one in rows if one.after}
        return self._paths[side].get(seen.inode, path)


def digest(shown: object) -> str:
    """Return a value for a link or form, by which the next request notices a change."""
    return hashlib.sha256(repr(shown).encode()).hexdigest()[:32]


def _as_seen(one: Attr) -> Seen:
    kind, mode = divmod(one.mode, 0o10000)
    counts = one.size, one.generation, one.children
    return Seen(one.view, one.inode, kind, *counts, mode, one.uid, one.gid)


async def _read(reader: Reader, path: str, seen: Seen) -> bytes:
    """Return the contents that a comparison has seen. Raises GenerationMismatch."""
    if seen.file_type == FileType.SYMLINK:
        return f"{await reader.readlink(path)}\n".encode(errors="surrogateescape")
    if seen.file_type != FileType.REGULAR or not seen.size:
        return b""
    async with reader.open(path) as file:
        if file.attr.generation != seen.generation:
            raise GenerationMismatch("{} has changed", path)
        return await file.read(TEXT_BYTES_MAX)


def _notes(change: Difference) -> list[str]:
    """Describe what the lines do not show."""
    old, new, notes = change.before, change.after, []
    kinds = dict.fromkeys(FileType(one.file_type).name.lower() for one in (old, new) if one)
    if kinds.keys() - {"regular"}:
        notes.append("Type: " + " → ".join(kinds))
    if old and new:
        if old.mode != new.mode:
            notes.append(f"Mode: {old.mode:o} → {new.mode:o}")
        if (old.uid, old.gid) != (new.uid, new.gid):
            notes.append(f"Owner: {old.uid}:{old.gid} → {new.uid}:{new.gid}")
        if change.what == Changed.ATTRIBUTES and not notes:
            notes.append("Its time, flags or ACL change.")
    elif new and new.file_type != FileType.SYMLINK and new.mode != 0o644:
        notes.append(f"Mode: {new.mode:o}")
    if Changed.XATTRS in change.what:
        notes.append("Its extended attributes change.")
    return notes
