"""Compaction (FOLD with a body): bytes move to other places, and nothing else changes."""

from __future__ import annotations

from collections.abc import Callable
from itertools import product

import pytest
from msgspec.structs import replace
from tests.unit.state.files import Files, inline, part
from tests.unit.state.shard import ALICE, at
from tests.unit.state.viewing import Views

from nokv.errors import GenerationMismatch, Immutable, InvalidArgument, PermissionDenied, Stale
from nokv.state.store.families import Family
from nokv.types.commands import (
    ClearRange,
    Publish,
    PublishMode,
    RemoveTree,
    SetAttr,
    StageBegin,
    StageMode,
    StageSwap,
)
from nokv.types.copies import Copy, CopyMode, CopyRange
from nokv.types.limits import CHUNK_BYTES
from nokv.types.results import Made, Published
from nokv.types.values import At, ChunkMap, Extent, InodeFlag
from nokv.types.views import Flatten

APPEND, FOLD, PATCH = PublishMode.APPEND, PublishMode.FOLD, PublishMode.PATCH


def reading(files: Files, path: str) -> Callable[[], Publish]:
    """Read a file, and return what makes its compaction.

    An object of block N shows bytes N + 1 (`files.content`), so each byte value gets an object.
    """
    reply, data, version = files.body(at(path)), files.show(path), files.machine.version
    values = sorted(set(data) - {0})
    extents = tuple(
        Extent(place, 1, values.index(value), place) for place, value in enumerate(data) if value
    )
    parts = tuple(part(len(data), value - 1) for value in values)
    handle = At(reply.attr.view, reply.attr.inode)

    def compaction() -> Publish:
        body = reply.attr.body
        chunk = ChunkMap(0, parts, extents)
        return files.publishing(handle, b"", chunk, mode=FOLD, if_generation=version, body=body)

    return compaction


def file_of(files: Files, path: str, *pieces: bytes) -> None:
    files.create(path)
    for piece in pieces:
        files.publish(path, inline(piece), size=len(piece), publish_mode=APPEND)


def test_nobody_notices_a_compaction() -> None:
    files = Files()
    file_of(files, "f", b"\1\1", b"\1\1", b"\2\2")
    files.do(SetAttr(at("f"), mode=0o6755))
    before, cursor, map_before = files.stat("f"), files.machine.version, files.body(at("f"))
    done = files.do(reading(files, "f")())
    assert isinstance(done, Published)
    assert (done.generation, done.before) == (before.generation, before.generation)
    assert (done.extents, done.inline_bytes, done.attr) == (6, 0, before)
    assert files.stat("f") == before
    assert files.show("f") == b"\1\1\1\1\2\2"
    assert len(map_before.chunks[0].chunk.extents) == 3
    assert not list(files.machine.event_rows(cursor))
    files.check()


WRITES: dict[str, Callable[[Files], object]] = {
    "patch": lambda f: f.publish("f", inline(b"\4\4", 1), publish_mode=PATCH),
    "append": lambda f: f.publish("f", inline(b"\5"), publish_mode=APPEND),
    "cut": lambda f: f.do(SetAttr(at("f"), size=3)),
    "grow": lambda f: f.do(SetAttr(at("f"), size=12)),
    "clear": lambda f: f.do(ClearRange(at("f"), 0, 2)),
    "replace": lambda f: f.publish("f", inline(b"\6\6\6")),
    "copy": lambda f: f.do(Copy(at("other"), at(), b"f", CopyMode.REPLACE, 0o644)),
    "copy range": lambda f: f.do(CopyRange(at("f"), at("f"), 0, 4, 2)),
    "compact": lambda f: f.do(reading(f, "f")()),
}


@pytest.mark.parametrize(("first", "second"), list(product(WRITES, repeat=2)))
def test_writes_since_the_read_remain(first: str, second: str) -> None:
    files = Files()
    file_of(files, "f", b"\1\1\1", b"\2\2\2")
    file_of(files, "other", b"\7\7\7\7")
    early = reading(files, "f")
    WRITES[first](files)
    late = reading(files, "f")
    WRITES[second](files)
    for compaction in (early, late, early):
        before, data = files.stat("f"), files.show("f")
        op = compaction()
        (result,) = files.entry(files.command(op))
        assert result.code in {0, GenerationMismatch.code}
        assert (files.stat("f"), files.show("f")) == (before, data)
        uploaded = {
            (files.session, op.upload, p.chunk, p.block, p.piece) for p in op.chunks[0].parts
        }
        assert result.code or uploaded <= files.named(), "an object that would never be deleted"
    files.check()
    files.quiesce()


def test_an_older_view_or_file_with_the_same_body_is_another_file() -> None:
    files = Views()
    files.mkdir("d")
    file_of(files, "d/f", b"\1\1\1")
    files.snapshot("d", "s")
    files.publish("d/f", inline(b"\2", 1), publish_mode=PATCH)
    compaction = reading(files, "d/f")
    files.roll_back("d", "s")
    assert files.fails(compaction()) is Stale
    assert files.show("d/f") == b"\1\1\1"
    by_path = Publish(at("d/f"), b"", FOLD, 0, 0, 0, (), files.machine.version, body=1)
    assert files.fails(by_path) is InvalidArgument


@pytest.mark.parametrize("flat", [False, True])
def test_nobody_read_a_clone_before_it_was_made(flat: bool) -> None:
    files = Views()
    files.mkdir("d")
    file_of(files, "d/f", b"\1\1\1")
    early = files.machine.version
    made = files.clone("d", "c")
    if flat:
        files.internal(Flatten(made.view, 100))
    op = reading(files, "c/f")()
    assert files.fails(replace(op, if_generation=early)) is GenerationMismatch
    files.do(op)


def test_a_clone_compacts_what_it_inherits_and_takes_it_along() -> None:
    files = Views()
    files.mkdir("d")
    file_of(files, "d/f", b"\1\1\1", b"\2\2")
    files.do(SetAttr(at("d/f"), atime_ns=5))
    files.clone("d", "c")
    before, usage = files.stat("c/f"), files.usage("c")
    files.do(reading(files, "c/f")())
    assert (files.stat("c/f"), files.usage("c"), files.show("c/f")) == (
        before,
        usage,
        b"\1\1\1\2\2",
    )
    assert not files.body(at("d/f")).chunks[0].chunk.objects
    files.settle()
    assert len(files.named()) == 2
    files.do(RemoveTree(at(), b"c"))
    files.settle()
    assert not files.named()
    assert files.quiesce() == set()
    assert not files.count(Family.REF)


def test_a_staged_file_is_compacted_after_the_swap_too() -> None:
    files = Files()
    made = files.do(StageBegin(0, 0o100644))
    assert isinstance(made, Made)
    stage = At(0, made.attr.inode)
    files.publish_at(stage, b"", inline(b"\3\3"), mode=PATCH)
    version, body = files.machine.version, files.body(stage, session=files.session).attr.body
    files.do(StageSwap(0, stage.inode, at(), b"f", StageMode.CREATE))
    chunk = ChunkMap(0, (part(2, 2),), (Extent(0, 2, 0),))
    op = files.publishing(stage, b"", chunk, mode=FOLD, if_generation=version, body=body)
    files.do(op)
    assert files.show("f") == b"\3\3"
    assert len(files.named()) == 1
    files.check()


def test_who_may_compact() -> None:
    files = Files()
    file_of(files, "f", b"\1")
    files.do(SetAttr(at("f"), mode=0o622))
    assert files.fails(reading(files, "f")(), ALICE) is PermissionDenied
    files.do(SetAttr(at("f"), flags=InodeFlag.APPEND))
    files.do(reading(files, "f")())
    files.do(SetAttr(at("f"), flags=InodeFlag.IMMUTABLE))
    assert files.fails(reading(files, "f")()) is Immutable
    files.create("empty")
    body = files.publishing(
        at(inode=files.stat("empty").inode), b"", inline(b"x"), mode=FOLD, body=9
    )
    assert files.fails(body) is GenerationMismatch


def test_a_compaction_without_effect_leaves_a_clone_unchanged() -> None:
    files = Views()
    files.mkdir("d")
    file_of(files, "d/f", b"\1\1\1")
    made = files.clone("d", "c")
    hole = ChunkMap(1, (), (Extent(0, 1, data=b"x"),))
    op = reading(files, "c/f")()
    files.do(replace(op, size=CHUNK_BYTES + 1, upload=0, chunks=(hole,)))
    files.check()
    assert not files.machine._txn.view(made.view).changed
