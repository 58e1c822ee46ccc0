"""Effects: what an applied entry asks the node to do, as plain values in order."""

from __future__ import annotations

import msgspec

from nokv.types.delegations import Name


class SessionLive(msgspec.Struct, frozen=True):
    """A session was opened, or opened again with its nonce: restart its time to live."""

    session: int
    ttl_ns: int


class SessionDead(msgspec.Struct, frozen=True):
    """A session has ended."""

    session: int


class ClientEvicted(msgspec.Struct, frozen=True):
    """The operator has locked a client out."""

    client: str


class CheckpointReached(msgspec.Struct, frozen=True):
    """Commit exactly after this entry, and digest the committed state."""

    number: int


class BackupReached(msgspec.Struct, frozen=True):
    """A backup was created: its node commits exactly after this entry and reads that state."""

    backup: int
    node: int


class LockWaitOver(msgspec.Struct, frozen=True):
    """A lock request no longer waits: it was granted, cancelled or deleted."""

    session: int
    ticket: int
    granted: bool
    """False if the session cancelled the request, or if the session or the inode is gone."""


class WayChanged(msgspec.Struct, frozen=True):
    """A command changed the way to a directory on another shard: answer it later."""

    session: int
    seq: int


class DirectoryLeft(msgspec.Struct, frozen=True):
    """A command moved, removed or replaced a directory. Kernels may still use these names."""

    session: int
    seq: int
    names: tuple[Name, ...]


Effect = (
    SessionLive
    | SessionDead
    | ClientEvicted
    | CheckpointReached
    | BackupReached
    | LockWaitOver
    | WayChanged
    | DirectoryLeft
)
