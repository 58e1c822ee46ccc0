"""ClearRange: holes in files."""

from __future__ import annotations

import pytest
from tests.unit.state.files import Files, inline, stored
from tests.unit.state.shard import ALICE, BOB, at

from nokv.errors import (
    FileTooLarge,
    Immutable,
    InvalidArgument,
    IsADirectory,
    NotSupported,
    PermissionDenied,
    ResultTooLarge,
)
from nokv.types.commands import Atomic, ClearRange, SetAttr
from nokv.types.events import EventKind
from nokv.types.limits import CHUNK_BYTES, EXTENTS_PER_CHUNK_MAX, FILE_BYTES_MAX
from nokv.types.reads import EventsReply, ReadEvents
from nokv.types.results import Published
from nokv.types.values import ChunkMap, Extent, InodeFlag


@pytest.fixture
def files() -> Files:
    return Files()


def test_a_cleared_range_reads_as_zeros(files: Files) -> None:
    files.publish("f", inline(b"0123456789"), sha256=b"s" * 32)
    before, cursor = files.stat("f"), files.machine.version
    done = files.do(ClearRange(at("f"), 2, 3))
    assert isinstance(done, Published)
    assert (done.size, done.before, done.generation) == (10, before.generation, cursor + 1)
    assert (done.extents, done.inline_bytes) == (2, 7)
    assert files.show("f") == b"01\0\0\x0056789"
    after = files.stat("f")
    assert (after.mtime_ns, after.ctime_ns, after.sha256) == (files.wall_ns, files.wall_ns, b"")
    reply = files.read(ReadEvents(cursor))
    assert isinstance(reply, EventsReply)
    assert [(e.kind, e.name, e.generation) for e in reply.events] == [
        (EventKind.PUBLISH, b"f", done.generation)
    ]
    files.do(ClearRange(at("f"), 8, 100))
    assert files.show("f") == b"01\0\0\x00567\0\0"
    files.check()


def test_it_frees_the_objects_of_whole_chunks(files: Files) -> None:
    files.publish("f", *(stored(10, index=index) for index in range(4)), size=5 * CHUNK_BYTES)
    files.do(ClearRange(at("f"), 5, 2 * CHUNK_BYTES))
    assert [chunk.index for chunk in files.body(at("f")).chunks] == [0, 2, 3]
    assert files.usage() == (1, 5 * CHUNK_BYTES)
    files.wait()
    files.raise_floor()
    assert {name[2] for name in files.collect()} == {1}
    files.check()


def test_it_works_without_a_body_and_in_an_atomic(files: Files) -> None:
    files.create("f")
    files.do(SetAttr(at("f"), size=10))
    files.do(Atomic((ClearRange(at("f"), 0, 5), SetAttr(at("f"), size=3))))
    assert files.show("f") == bytes(3)


def test_refusals(files: Files) -> None:
    files.create("f", 0o622)
    files.mkdir("d", 0o777)
    files.symlink("l", b"f")
    for offset, length in ((-1, 5), (0, 0), (0, -1)):
        assert files.fails(ClearRange(at("f"), offset, length)) is InvalidArgument
    assert files.fails(ClearRange(at("f"), 1, FILE_BYTES_MAX)) is FileTooLarge
    assert files.fails(ClearRange(at("d"), 0, 1)) is IsADirectory
    assert files.fails(ClearRange(at("l", follow=False), 0, 1)) is NotSupported
    files.do(SetAttr(at("f"), mode=0o644))
    assert files.fails(ClearRange(at("f"), 0, 1), ALICE) is PermissionDenied
    for flag in InodeFlag:
        files.do(SetAttr(at("f"), flags=flag))
        assert files.fails(ClearRange(at("f"), 0, 1)) is Immutable


def test_a_hole_needs_room_in_the_map(files: Files) -> None:
    full = tuple(Extent(4 * i, 3, data=b"abc") for i in range(EXTENTS_PER_CHUNK_MAX))
    files.publish("f", ChunkMap(0, (), full))
    assert files.fails(ClearRange(at("f"), 1, 1)) is ResultTooLarge
    files.do(ClearRange(at("f"), 0, 4))
    files.do(ClearRange(at("f"), 5, 1))


def test_it_clears_set_id_bits_as_a_write_does(files: Files) -> None:
    files.create("f", 0o6777)
    files.do(ClearRange(at("f"), 0, 1))
    assert files.stat("f").mode & 0o7777 == 0o6777
    files.do(ClearRange(at("f"), 0, 1, clear_set_id=True))
    assert files.stat("f").mode & 0o7777 == 0o777
    files.do(SetAttr(at("f"), mode=0o6777))
    files.do(ClearRange(at("f"), 0, 1), BOB)
    assert files.stat("f").mode & 0o7777 == 0o777
