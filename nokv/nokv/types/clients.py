"""Who has a session or a lock, and the eviction of a client (docs/reference/rules.md: Clients)."""

from __future__ import annotations

from typing import ClassVar, Final

from nokv.types.formats import CLIENTS_FORMAT
from nokv.types.values import At, Lenient, Strict

TEXT_CHARACTERS_MAX: Final = 255
"""Of each field of a `ClientRecord`."""

EVICTED_MAX: Final = 4096
"""Evicted clients that a shard remembers. The oldest one is then forgotten."""

LOCK_ROWS_MAX: Final = 1024
"""Locks and waits of one `LocksReply`."""

LOCK_TABLES_MAX: Final = 8192
"""Lock tables that one `ListLocks` examines."""


class ClientRecord(Strict, frozen=True):
    """The client of a session. The leader takes it from the connection that opens the session."""

    SINCE: ClassVar[int] = CLIENTS_FORMAT

    id: str = ""
    """New for each start of the client; empty for 0.5.0 and older."""
    host: str = ""
    """The name that it reports, or else its address."""
    program: str = ""
    mount: str = ""
    """Its mount point."""
    certificate: str = ""
    token: str = ""

    def shown_to(self, token: int) -> ClientRecord:
        """Return what a caller may see. Paths and credentials lie outside a token's scopes."""
        return ClientRecord(self.id, self.host) if token else self


class EvictClient(Strict, frozen=True, tag=222):
    """End a client's sessions for good, and refuse its further ones. Result: Done."""

    SINCE: ClassVar[int] = CLIENTS_FORMAT

    client: str


class ListLocks(Strict, frozen=True, tag=223):
    """List the locks of a file, or of all below a directory. Reply: LocksReply."""

    at: At
    client: str = ""
    """Only those of the client with this id."""


class LockRow(Lenient, frozen=True):
    """A locked range, or a request that waits for one."""

    path: bytes
    """Below the address of the request; empty for that itself."""
    kind: int
    """LockKind."""
    write: bool
    start: int
    length: int
    is_waiting: bool
    is_cached: bool
    """A mount grants the locks of the file itself, so the cluster knows no program."""
    uid: int | None
    pid: int
    since_ns: int
    """The wall time of its request; 0: unknown."""
    session: int
    client: ClientRecord


class LocksReply(Lenient, frozen=True, tag=223):
    """The holders of each file, and then its waiters in their order."""

    rows: tuple[LockRow, ...]
    is_cut: bool
    """Whether there are too many locks to list all."""
