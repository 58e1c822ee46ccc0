"""Finds the damaged objects of a stream, by their sizes and by reading a few at a time."""

from __future__ import annotations

import io
from typing import Final

from nokv.backup.continuous.layout import checked_body
from nokv.errors import BackupDamaged, ObjectCorrupt, ObjectMissing, ObjectUnreadable
from nokv.kv.errors import ImageDamaged
from nokv.kv.image import check_piece, read_pieces
from nokv.objects.interface import ObjectStore

NEW_OBJECTS: Final = 64
NEW_BYTES: Final = 16 * 1024 * 1024
"""How much a round reads of the objects that were never read."""
OLD_OBJECTS: Final = 8
OLD_BYTES: Final = 256 * 1024
"""How much it reads of the others, on average. An idle shard pays for this traffic too."""


class DamageFinder:
    """The objects of one stream, as one worker knows them."""

    def __init__(self, store: ObjectStore) -> None:
        self._store = store
        self._new: dict[str, int] = {}
        self._old: dict[str, int] = {}
        """The sizes of unread objects, and of the others in the order of their last reading."""
        self._stored: set[str] = set()
        """Those that were written since the last listing. The next one may have begun earlier."""
        self._credit_bytes = 0
        self._news: list[str] = []
        self.damaged: dict[str, str] = {}
        """The reason for each damaged object that still exists."""
        self.archived: set[str] = set()
        """These cannot be read now. They remain, because an operator can bring them back."""

    def stored(self, name: str, size_bytes: int) -> None:
        """Note an object that the worker has written."""
        for known in (self.damaged, self._new, self._old):
            known.pop(name, None)
        self._new[name] = size_bytes
        self._stored.add(name)

    def compare(self, listed: dict[str, int]) -> None:
        """Take the sizes of a listing."""
        present, self._stored = listed.keys() | self._stored, set()
        self._new, self._old = (
            {name: size for name, size in known.items() if name in present}
            for known in (self._new, self._old)
        )
        self.damaged = {name: why for name, why in self.damaged.items() if name in listed}
        self.archived &= present
        changed = {}
        for name, size in listed.items():
            known = self._old if name in self._old else self._new
            if known.setdefault(name, size) != size or not size:
                changed[name] = known.pop(name)
        # Another leader may have stored the same segment, so the next reading decides.
        self._new |= changed

    async def read_some(self) -> None:
        """Read the newest unread objects, and those that have waited longest."""
        left, oldest = NEW_BYTES, [*self._old][:OLD_OBJECTS]
        newest = [*reversed(self._new)]
        # A busy shard writes more segments than a round reads, and they must not hide its images.
        parts = [name for name in newest[NEW_OBJECTS:] if "/image-" in name]
        for name in newest[:NEW_OBJECTS] + parts[:NEW_OBJECTS]:
            if left > 0:
                left -= await self._read(name)
        self._credit_bytes = min(self._credit_bytes, 0) + OLD_BYTES
        for name in oldest:
            if self._credit_bytes > 0:
                self._credit_bytes -= await self._read(name)

    def take_news(self) -> list[str]:
        """Return the damage that was found since the last call."""
        news, self._news = self._news, []
        return news

    async def _read(self, name: str) -> int:
        """Check an object, and return its size."""
        size = self._new.get(name, self._old.get(name, 0))
        # Twice, because it is deleted afterwards, and the fault may be one of the transfer.
        is_suspect = name not in self.damaged and await self._flaw(name, size)
        if is_suspect and (flaw := await self._flaw(name, size)):
            self.damaged[name] = f"{name} is damaged: {flaw}"
            self._news.append(self.damaged[name])
        self._new.pop(name, None)
        self._old.pop(name, None)
        self._old[name] = size
        return size

    async def _flaw(self, name: str, size: int) -> str:
        try:
            data = bytes(await self._store.get(name))
            if "/log-" in name:
                checked_body(name, data)
                return ""
            for piece in read_pieces(io.BytesIO(data)):
                check_piece(piece)
        except ObjectMissing:  # the next listing shows whether it is needed
            return ""
        except ObjectUnreadable:
            self.archived.add(name)
            return ""
        except (BackupDamaged, ImageDamaged, ObjectCorrupt) as error:
            return str(getattr(error, "message", error))
        return "" if 0 < len(data) == size else f"it has {len(data)} bytes"
