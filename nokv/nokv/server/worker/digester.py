"""Computes digests of checkpoints in the worker process.

It opens a read transaction in time and scans it in a thread, so the shard process is not slowed
down.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from pathlib import Path

import msgspec

from nokv.kv.digest import DIGEST_BYTES, combine, digest, total_of
from nokv.kv.errors import StoreFailed
from nokv.kv.lmdb_store import LmdbReader, open_reader
from nokv.kv.scan import CHANGED
from nokv.server import checkpoint_channel
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.records import decode_position

log = logging.getLogger("nokv.digest")


class Digester:
    """Digests checkpoints for the shard process, one at a time."""

    def __init__(self, end: socket.socket, state: Path) -> None:
        self._end = end
        self._state = state
        self._loop = asyncio.get_running_loop()
        self._scanning: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start listening and notify the shard process."""
        self._loop.add_reader(self._end.fileno(), self._readable)
        checkpoint_channel.send(self._end, checkpoint_channel.WorkerReady())

    async def stop(self) -> None:
        """Stop listening, after waiting for a running scan."""
        self._loop.remove_reader(self._end.fileno())
        if self._scanning is not None:
            await self._scanning
        self._end.close()

    def _readable(self) -> None:
        try:
            messages = checkpoint_channel.receive(self._end)
        except EOFError, OSError, msgspec.DecodeError:
            self._loop.remove_reader(self._end.fileno())
            return
        for message in messages:
            if isinstance(message, checkpoint_channel.CheckpointMade):
                self._checkpoint(message)
            elif isinstance(message, checkpoint_channel.ShardStarted):
                checkpoint_channel.send(self._end, checkpoint_channel.WorkerReady())

    def _checkpoint(self, made: checkpoint_channel.CheckpointMade) -> None:
        if self._scanning is not None and not self._scanning.done():
            self._missed(made.number, "the previous digest is still in progress")
            return
        try:
            reader = open_reader(self._state)
        except StoreFailed as error:
            self._missed(made.number, str(error))
            return
        row = reader.get(Family.META, keys.POSITION)
        if row is None or decode_position(row).index != made.applied_index:
            reader.close()
            self._missed(made.number, "the store had moved on")
            return
        checkpoint_channel.send(self._end, checkpoint_channel.CheckpointOpened(made.number))
        self._scanning = self._loop.create_task(self._scan(made, reader))

    async def _scan(self, made: checkpoint_channel.CheckpointMade, reader: LmdbReader) -> None:
        try:
            families, seal = await asyncio.to_thread(digest, reader), reader.seal()
        except StoreFailed as error:
            self._missed(made.number, str(error))
            return
        finally:
            reader.close()
        named = {
            family.name.lower(): value.to_bytes(DIGEST_BYTES, "big")
            for family, value in families.items()
        }
        damage = CHANGED if seal.contradicts(total_of(families)) else ""
        found = checkpoint_channel.CheckpointDigested(made.number, named, combine(families), damage)
        checkpoint_channel.send(self._end, found)

    def _missed(self, number: int, reason: str) -> None:
        log.info("checkpoint %d gets no digest: %s", number, reason)
        checkpoint_channel.send(
            self._end, checkpoint_channel.CheckpointMissed(number, reason[:500])
        )
