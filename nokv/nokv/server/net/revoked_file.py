"""The node's copy of the list of revoked certificates, which all its processes enforce.

Shard 0's process writes the file from the entries that it has applied, and the others watch it.
The list only grows, so no process needs a leader or sends a request. Each loads the file before it
listens, because the stored state may be older after a crash.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from nokv.errors import DataDirectoryError
from nokv.server.datadir import REVOKED_FILE, write_durably
from nokv.server.net.clients import Clients
from nokv.types.certificates import Revocation
from nokv.wire.identity import NAME

log = logging.getLogger("nokv.rpc")

LOOK_S: Final = 0.5
"""How often the file is checked, or a failed write is repeated."""

_LINE: Final = re.compile(rf"^({NAME.pattern}):([0-9a-f]*)$", re.MULTILINE)


class RevokedFile:
    """Keeps the revocations of one process and the file in step."""

    def __init__(self, data_dir: Path, clients: Clients) -> None:
        """Load the file. Raises DataDirectoryError if it exists and cannot be read."""
        self._path = data_dir / REVOKED_FILE
        self._clients = clients
        self._loaded = 0, 0
        """Size and time of the file when it was last read."""
        self._position = 0
        self._is_unsaved = self._is_failing = False
        self._timer: asyncio.TimerHandle | None = None
        self._load()

    def watch(self) -> None:
        """Follow the file until `close`."""
        self._timer = asyncio.get_running_loop().call_later(LOOK_S, self.watch)
        self.sync()

    def close(self) -> None:
        """Stop following the file."""
        if self._timer is not None:
            self._timer.cancel()

    def follow(self, read: Callable[[int], Sequence[Revocation]]) -> None:
        """Enforce and save shard 0's new revocations. `read` returns them from a position on."""
        if rows := read(self._position):
            self._position += len(rows)
            self._is_unsaved |= self._clients.revoke([(one.name, one.serial) for one in rows])
            self.sync()

    def sync(self) -> None:
        """Save or load any news. After a failure, the process serves by the list that it has."""
        try:
            if self._is_unsaved:
                lines = (f"{name}:{serial}\n" for name, serial in self._clients.revoked)
                write_durably(self._path, "".join(sorted(lines)).encode())
                self._is_unsaved = False
            self._load()
        except DataDirectoryError as error:
            if not self._is_failing:
                log.warning("new revocations do not reach all processes: %s", error.message)
            self._is_failing = True
        else:
            self._is_failing = False

    def _load(self) -> None:
        try:
            found = self._path.stat()
            if (stamp := (found.st_size, found.st_mtime_ns)) != self._loaded:
                self._clients.revoke(_LINE.findall(self._path.read_text("ascii", "replace")))
                self._loaded = stamp
        except FileNotFoundError:
            return
        except OSError as error:
            raise DataDirectoryError(f"{self._path}: {error.strerror}") from error
