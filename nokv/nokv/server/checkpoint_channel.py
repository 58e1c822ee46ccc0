"""Messages about checkpoints between the shard and worker processes of a node.

The supervisor creates one SOCK_SEQPACKET socket pair (unix(7)) for each shard, and passes the same
ends to restarted processes. Messages are atomic, so a process that dies leaves no partial one. A
message that does not fit the socket's buffer is dropped, because checkpoints are retried.
"""

from __future__ import annotations

import socket
from typing import Final

import msgspec

from nokv.types.values import Strict

MESSAGE_BYTES_MAX: Final = 16_384


class WorkerReady(Strict, frozen=True, tag=1):
    """Worker to shard: the worker is listening."""


class CheckpointMade(Strict, frozen=True, tag=2):
    """Shard to worker: the store's last commit is this checkpoint; the next commit is postponed."""

    number: int
    applied_index: int
    version: int


class CheckpointOpened(Strict, frozen=True, tag=3):
    """Worker to shard: a read transaction at the checkpoint is open, so commits may continue."""

    number: int


class CheckpointDigested(Strict, frozen=True, tag=4):
    """Worker to shard: the digest of a checkpoint."""

    number: int
    families: dict[str, bytes]
    """A digest of 16 bytes, big-endian, for each replicated family."""
    digest: bytes
    damage: str = ""
    """Set if the records contradict the running digest of the store."""


class CheckpointMissed(Strict, frozen=True, tag=5):
    """Worker to shard: no digest, because the store had moved on or could not be read."""

    number: int
    reason: str


class ShardStarted(Strict, frozen=True, tag=6):
    """Shard to worker: asks for `WorkerReady`, which an earlier process may have consumed."""


Message = (
    ShardStarted
    | WorkerReady
    | CheckpointMade
    | CheckpointOpened
    | CheckpointDigested
    | CheckpointMissed
)

_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def make_pair() -> tuple[socket.socket, socket.socket]:
    """Return the shard's and the worker's end. Both are non-blocking."""
    ends = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    for end in ends:
        end.settimeout(0)
    return ends


def inherited(fd: int) -> socket.socket:
    """Return the end that the supervisor passed to this process."""
    end = socket.socket(fileno=fd)
    end.settimeout(0)
    return end


def send(end: socket.socket, message: Message) -> bool:
    """Send a message. Return False if the receiver does not read or has closed its end."""
    data = msgspec.msgpack.encode(message)
    assert len(data) <= MESSAGE_BYTES_MAX, "a channel message exceeds the size limit"
    try:
        end.send(data)
    except OSError:
        return False
    return True


def receive(end: socket.socket) -> list[Message]:
    """Return the messages that have arrived. Raises EOFError if the other end is closed."""
    found: list[Message] = []
    while True:
        try:
            data = end.recv(MESSAGE_BYTES_MAX)
        except BlockingIOError:
            return found
        if not data:
            if found:
                return found
            raise EOFError
        found.append(_decoder.decode(data))
