"""Serves backups: images of the state at exactly one entry, read piece by piece by a client.

The client asks for each piece, so the node holds one answer in memory. At most OPEN_MAX images are
open, and an image without requests is closed after IDLE_S.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from nokv.errors import BackupGone, InvalidArgument, NotReady
from nokv.kv.errors import ImageDamaged
from nokv.kv.image import LmdbImageSource
from nokv.wire.rpc import BackupOpened, BackupPieces

log = logging.getLogger("nokv.backup")

OPEN_MAX: Final = 2
IDLE_S: Final = 60.0
REPLY_BYTES: Final = 512 * 1024
"""Approximate size of one answer."""
MISSED_MAX: Final = 16


class _Open:
    """An image that a client is reading."""

    def __init__(self, source: LmdbImageSource, now_s: float) -> None:
        self.source = source
        self.used_s = now_s
        self.offset = 0
        """Bytes sent, including the last answer."""
        self.last: tuple[int, BackupPieces] | None = None
        """The last request's offset and answer, in case the client repeats it."""


class BackupImages:
    """The open backups of one node."""

    def __init__(
        self, open_image: Callable[[], LmdbImageSource], node: int, now_s: Callable[[], float]
    ) -> None:
        self._open_image = open_image
        self._node = node
        self._now_s = now_s
        self._open: dict[int, _Open] = {}
        self._missed: dict[int, str] = {}
        """Backups that this node should have served but did not, with the reason."""

    def reached(self, backup: int, node: int, commit: Callable[[], object]) -> None:
        """Commit the state and open an image of it, if the backup is for this node."""
        if node != self._node:
            return
        self.tick()
        if len(self._open) >= OPEN_MAX:
            self._miss(backup, f"{OPEN_MAX} other backups are open on this node")
            return
        commit()
        self._open[backup] = _Open(self._open_image(), self._now_s())

    def tick(self) -> None:
        """Close the images that were not read for IDLE_S."""
        limit_s = self._now_s() - IDLE_S
        for backup in [number for number, one in self._open.items() if one.used_s < limit_s]:
            self._miss(backup, "no client read it")
            self.close(backup)

    def _miss(self, backup: int, reason: str) -> None:
        log.warning("backup %d is not available on this node: %s", backup, reason)
        self._missed[backup] = reason
        while len(self._missed) > MISSED_MAX:
            del self._missed[next(iter(self._missed))]

    def close(self, backup: int) -> None:
        """Close one image."""
        found = self._open.pop(backup, None)
        if found is not None:
            found.source.close()

    def close_all(self) -> None:
        """Close all images."""
        for backup in list(self._open):
            self.close(backup)

    def open(self, backup: int, applied_version: int) -> BackupOpened:
        """Return an image's version and size. Raises NotReady, BackupGone."""
        found = self._need(backup, applied_version)
        header = found.source.header
        return BackupOpened(
            header.version, header.state_format, header.index, header.term, header.size_bytes
        )

    def read(self, backup: int, offset: int, applied_version: int) -> BackupPieces:
        """Return the pieces from `offset` on; an empty answer marks the end.

        A client may request the next offset or repeat the last one. Raises NotReady, BackupGone,
        InvalidArgument.
        """
        found = self._need(backup, applied_version)
        if found.last is not None and found.last[0] == offset:
            return found.last[1]
        if offset != found.offset:
            raise InvalidArgument(f"offset {offset} is not the next one, {found.offset}")
        pieces: list[bytes] = []
        size = 0
        try:
            while size < REPLY_BYTES and (piece := found.source.read()):
                pieces.append(piece)
                size += len(piece)
        except ImageDamaged as error:
            self._miss(backup, str(error))
            self.close(backup)
            raise BackupGone(f"this node cannot provide the image: {error}") from error
        answer = BackupPieces(tuple(pieces))
        found.last = (offset, answer)
        found.offset += size
        return answer

    def _need(self, backup: int, applied_version: int) -> _Open:
        found = self._open.get(backup)
        if found is not None:
            found.used_s = self._now_s()
            return found
        if backup > applied_version:
            raise NotReady(f"backup {backup} is not applied here yet")
        else_reason = "it was closed, or the node restarted or installed a state image"
        reason = self._missed.get(backup, else_reason)
        raise BackupGone(f"backup {backup} is not open on this node: {reason}")
