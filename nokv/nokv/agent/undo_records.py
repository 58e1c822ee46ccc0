"""Records of agents' changes, from which `undo` and `diff` know what was there before.

The command that changes something first puts a record into the caller's trash. The record of a
write is a copy of the file, which shares its data; of other changes it is an empty file. An
attribute says what the change did. Records pass through `/.nokv/undo-UID`, so that watches of the
file's own directory do not report them. They expire with the trash.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from enum import IntEnum
from typing import Final

import msgspec

from nokv.client import AsyncClient
from nokv.client.inner import components, inside, reserved
from nokv.errors import (
    NoAttribute,
    NotFound,
    PermissionDenied,
    Stale,
)
from nokv.types.commands import Create, InnerOp, SetXattr
from nokv.types.copies import Copy, CopyMode
from nokv.types.reads import BytesReply, GetXattr
from nokv.types.trash import Trash
from nokv.types.values import At, Strict

USE: Final = b"undo"
_ATTRIBUTE: Final = b"user.undo"


class Kind(IntEnum):
    """The effects of one change."""

    WRITE = 1
    CREATE = 2
    MOVE = 3
    REMOVE = 4


class Record(Strict, frozen=True):
    """The description of a change, as stored in its record's attribute."""

    kind: int
    path: bytes
    """Where the file is after the change, or was before its removal."""
    generation: int = -1
    """The `origin` of the file after the change; -1: the version after that of the record."""
    was: bytes = b""
    """The path before a move."""
    view: int = 0
    """The view in whose trash a removed file lies."""
    before: int = 0
    """The `origin` of the contents that a write replaced."""
    directory: int = 0
    """The inode of a directory that was moved or restored, because it has no generation."""
    made: int = 0
    """How many directories above `path` the change created."""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Record).decode


def place(client: AsyncClient, *below: bytes) -> At:
    """Return the address of the caller's `/.nokv/undo-UID`, or of a name in it."""
    return reserved.own(client.core, USE, *below)


def new_name() -> bytes:
    """Return a name for one command."""
    return secrets.token_hex(8).encode()


def note(client: AsyncClient, record: Record, source: At | None = None) -> tuple[InnerOp, ...]:
    """Return the operations that store a record. `source` is the file to copy into it.

    The last one's result is the entry of the trash, whose id is the number of the change.
    """
    name, there = new_name(), place(client)
    make: InnerOp = Create(there, name, 0o600)
    if source is not None:
        make = Copy(source, there, name, CopyMode.CREATE, 0o600)
    return make, SetXattr(place(client, name), _ATTRIBUTE, _encode(record)), Trash(there, name)


def in_trash(view: int, number: int) -> At:
    """Return the address of an entry of the trash, which only reads accept."""
    return At(view, 0, (b"%016x" % number,))


async def stored(client: AsyncClient, number: int) -> At:
    """Return the address of a record in the trash."""
    return in_trash(await reserved.view_of(client.core), number)


async def load(client: AsyncClient, number: int) -> Record:
    """Return the record of a change.

    Raises:
        NotFound: the number is unknown, or its record has expired.
        OutsideRoot: the change was outside the directory to which the client is confined.
    """
    record = await find(client, number)
    if record is None:
        message = f"change {number} is unknown, was undone, or has expired from the trash"
        raise NotFound(message, hint="use the number that the change returned")
    for path in (record.path, record.was):
        if path:
            inside(components(path), client.core.root)
    return record


async def origin(client: AsyncClient, generation: int) -> int:
    """Return the generation whose contents an undo restored as this one; otherwise this one."""
    with suppress(PermissionDenied):  # the version before it belongs to another user
        record = await find(client, generation - 1)
        if record is not None and record.kind == Kind.WRITE and record.generation >= 0:
            return record.generation
    return generation


async def find(client: AsyncClient, number: int) -> Record | None:
    """Return the record of a change anywhere in the namespace; None if there is no such record."""
    try:
        there = await stored(client, number)
        value = await client.core.read(GetXattr(there, _ATTRIBUTE), BytesReply)
        return _decode(value.data)
    except Stale, NotFound, NoAttribute, msgspec.DecodeError:
        return None
