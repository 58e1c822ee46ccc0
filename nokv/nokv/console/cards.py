"""The card of a changed file: its lines or images, and its other changes."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from nokv import errors
from nokv.agent.text.charsets import wide_encoding
from nokv.client import Conflict, Difference
from nokv.client.inner import Tree, is_directory
from nokv.console import text
from nokv.console.downloads import IMAGE_BYTES_MAX, is_image
from nokv.console.visits import Visit, child, url
from nokv.types.diffs import Changed, Seen
from nokv.types.values import FileType

ROWS_MAX: Final = 300
CHARACTERS_MAX: Final = 200_000
"""The size of a diff among other cards."""

ALONE_ROWS_MAX: Final = 50_000
ALONE_CHARACTERS_MAX: Final = 4_000_000
"""The size of a diff that is alone on its page."""

_CHANGED: Final = (errors.GenerationMismatch, errors.NotFound, errors.NotADirectory, errors.Stale)


class Side(NamedTuple):
    """A directory in the present, or in a snapshot."""

    path: str
    at: str = ""

    @property
    def name(self) -> str:
        """The side as `fs.diff` takes it."""
        return self.at or self.path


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
    is_whole: bool = True
    """Whether it shows all of the change."""
    has_base: bool = False

    def omit(self, reason: str) -> None:
        """Note that a part of the change is not shown."""
        self.is_whole = False
        if reason not in self.notes:
            self.notes.append(reason)


class Cards:
    """Makes the cards between two directories.

    For a merge, `texts` replaces new contents by their path, and `base` finds the common state.
    """

    def __init__(
        self,
        visit: Visit,
        old: Side,
        new: Side,
        texts: Sequence[tuple[str, bytes]] = (),
        base: Callable[[], Awaitable[Tree]] | None = None,
    ) -> None:
        self._visit, self._old, self._new, self._texts = visit, old, new, dict(texts)
        self._find_base = base
        self._base: Tree | None = None
        self._trees: dict[Side, Tree] = {}
        self._paths: dict[Side, dict[int, str]] = {}
        self._finding = asyncio.Lock()

    async def fill(self, card: Card) -> None:
        """Read both sides of a change."""
        change = card.change
        with _noting_failures(card):
            await self._describe(card)
            if not (change.before and change.after) or Changed.DATA in change.what:
                await self._compare(card, *await self._contents(card))

    async def of_conflict(self, conflict: Conflict) -> Card:
        """Return a card with each side's changes to the base; without one, from ours to theirs."""
        there, ours, theirs = conflict.their_path or conflict.path, None, None
        with suppress(PermissionError):
            if conflict.ours is not None:
                ours = await (await self._tree(self._old)).find(conflict.path)
            if conflict.theirs is not None:
                theirs = await (await self._tree(self._new)).find(there)
        card = Card(Difference("C", there, conflict.path, ours, theirs, Changed.DATA))
        with _noting_failures(card):
            await self._describe(card)
            old, new = await self._contents(card)
            inodes = [one.inode for one in (ours, theirs) if one]
            first, base = await self._in_base(*inodes, conflict.path, there), None
            if first and self._base:
                if any(one and one.mode != first.mode for one in (ours, theirs)):
                    card.notes.append(f"Mode of the base: {first.mode:o}")
                base = None if is_directory(first) else await _read(self._base, first)
            if base is None or text.decoded(base) is None:
                await self._compare(card, old, new)
                return card
            card.has_base = True
            for name, data in (("ours", old), ("theirs", new)):
                title = f"From the base to {name}"
                if data == base:
                    title += ": the same lines"
                card.rows.append(text.Row("side", 0, 0, title))
                await self._compare(card, base, data)
        return card

    async def _tree(self, side: Side) -> Tree:
        if side not in self._trees:
            self._trees[side] = await Tree.of(self._visit.fs, side.name)
        return self._trees[side]

    async def _in_base(self, *places: str | int) -> Seen | None:
        """Return the first of some paths or inodes that the base has."""
        async with self._finding:
            if find := self._find_base:
                self._find_base = None
                with suppress(errors.NotFound, errors.InvalidArgument, PermissionError):
                    self._base = await find()
        for place in places:
            with suppress(PermissionError, errors.VersionNotPinned):
                if self._base and (seen := await self._base.find(place)):
                    return seen
        return None

    async def _describe(self, card: Card) -> None:
        """Note the changes that lines do not show."""
        change, old, new = card.change, await self._tree(self._old), await self._tree(self._new)
        was, now = change.before, change.after
        card.notes += _notes(was, now, was or await old.find(""))
        if now is None:
            return
        # A merge may report the target's inode, which does not have the new attributes yet.
        theirs = await new.find(await self._path(self._new, change.path, now)) or now
        a, b = await old.attributes(was) if was else {}, await new.attributes(theirs)
        labels = [label for label in a | b if a.get(label) != b.get(label)]
        if labels and was and change.kind != "C" and (first := await self._in_base(was.inode)):
            assert self._base is not None
            if first.mode == theirs.mode:  # the target keeps what only it has changed
                base = await self._base.attributes(first)
                labels = [label for label in labels if base.get(label) != b.get(label)]
        for label in labels:
            before = f"{a.get(label, 'none')} → " if was else ""
            card.notes.append(f"{label}: {before}{b.get(label, 'none')}")
        if change.what and Changed.DATA not in change.what and not card.notes:
            is_plain = Changed.XATTRS not in change.what
            card.notes.append(
                "Its time changes." if is_plain else "Its extended attributes change."
            )

    async def _contents(self, card: Card) -> list[bytes | None]:
        """Return the old and the new contents; None if too large. Images go into the card."""
        change, found = card.change, list[bytes | None]()
        for name, side, below, seen in (
            ("old", self._old, change.old_path or change.path, change.before),
            ("new", self._new, change.path, change.after),
        ):
            data: bytes | None = b""
            if name == "new" and seen and below in self._texts:
                data = self._texts[below]
            elif seen:
                where = {
                    "path": child(side.path, await self._path(side, below, seen)),
                    "at": side.at,
                }
                card.link = url("/files", **where)
                data = await _read(await self._tree(side), seen)
                if data and len(data) <= IMAGE_BYTES_MAX and is_image(where["path"], data):
                    card.images[name] = url("/files/raw", **where, generation=seen.generation)
                    data = b""
            found.append(data)
        return found

    async def _compare(self, card: Card, was: bytes | None, now: bytes | None) -> None:
        """Add the changed lines. If only the new side is a text, add all of it."""
        old, new = (None if one is None else text.decoded(one) for one in (was, now))
        if was is None or now is None:
            card.omit("This file is too large to compare here.")
        elif old is None or new is None:
            card.omit("Binary contents are not shown.")
        if new is None:
            return
        old = old or ""
        encodings = dict.fromkeys(
            (b"\0" in one and wide_encoding(one)) or "utf-8" for one in (was, now) if one
        )
        if encodings.keys() - {"utf-8"}:
            card.notes.append("Encoding: " + " → ".join(encodings))
        if text.has_only_crlf(old + new):
            card.notes.append("Line ends: CRLF")
        is_alone = self._visit.get("file")
        limits = (ALONE_ROWS_MAX, ALONE_CHARACTERS_MAX) if is_alone else (ROWS_MAX, CHARACTERS_MAX)
        found = await asyncio.to_thread(text.compare, card.change.path, old, new, *limits)
        card.rows += found.rows
        card.added, card.deleted = found.added, found.deleted
        if found.is_cut:
            card.is_cut, card.is_whole = True, False

    async def _path(self, side: Side, path: str, seen: Seen) -> str:
        """Return the path of a file on one side. It differs if the other side has renamed it."""
        there = await (await self._tree(side)).find(path)
        if there and there.inode == seen.inode:
            return path
        async with self._finding:
            if side not in self._paths:
                other = self._old if side is self._new else self._new
                rows = self._visit.fs.diff(other.name, side.name)
                self._paths[side] = {one.after.inode: one.path async for one in rows if one.after}
        return self._paths[side].get(seen.inode, path)


def digest(shown: object) -> str:
    """Return a value for a link or form, by which the next request notices a change."""
    return hashlib.sha256(repr(shown).encode()).hexdigest()[:32]


@contextmanager
def _noting_failures(card: Card) -> Iterator[None]:
    try:
        yield
    except _CHANGED:
        card.omit("This file has just changed. Reload the page.")
    except (PermissionError, errors.ObjectStoreError, errors.NameTooLong) as error:
        card.omit(f"Its contents cannot be read: {error.strerror}")


async def _read(tree: Tree, seen: Seen) -> bytes | None:
    data = await tree.read(seen)
    return data + b"\n" if data and seen.file_type == FileType.SYMLINK else data


def _notes(old: Seen | None, new: Seen | None, usual: Seen | None) -> Iterator[str]:
    """Describe the type and mode, and an owner that differs from that of `usual`."""
    kinds = dict.fromkeys(FileType(one.file_type).name.lower() for one in (old, new) if one)
    if kinds.keys() - {"regular"}:
        yield "Type: " + " → ".join(kinds)
    if old and new and old.mode != new.mode:
        yield f"Mode: {old.mode:o} → {new.mode:o}"
    elif new and not old and new.file_type != FileType.SYMLINK and new.mode != 0o644:
        yield f"Mode: {new.mode:o}"
    if new and usual and (usual.uid, usual.gid) != (new.uid, new.gid):
        yield f"Owner: {f'{old.uid}:{old.gid} → ' if old else ''}{new.uid}:{new.gid}"
