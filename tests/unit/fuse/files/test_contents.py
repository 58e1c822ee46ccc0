"""The pure core: unpublished changes laid over a published body."""

from __future__ import annotations

import io
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from nokv.client.files.range_packing import spread
from nokv.types.commands import Publish, PublishMode, SetAttr
from nokv.types.limits import CHUNK_BYTES
from nokv.types.values import At, Attr, ChunkMap, Extent, ObjectPart
from nokv_fuse.files import ranges
from nokv_fuse.files.contents import Contents, pieces, size_after
from nokv_fuse.files.publishing import plan
from nokv_fuse.files.ranges import DiskRanges, MemoryRanges, Ranges
from nokv_fuse.values import Changes

OWNER = 1000
AT = At(0, 7)


@pytest.fixture(scope="module", autouse=True)
def small_blocks() -> Iterator[None]:
    """Let ranges end at every eighth byte."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ranges, "BLOCK_BYTES", 8)
        yield


def attr(size: int = 0, mode: int = 0o100644) -> Attr:
    return Attr(0, 7, mode, OWNER, OWNER, 1, size, 1, 1, 1, 10, 10 if size else 0)


def shown(contents: Contents, published: bytes) -> bytes:
    """Return what programs read."""
    assert contents.attr.size == len(published)
    out = bytearray(published)
    size = len(published)
    for one in contents.changes:
        after = one.size_after(size)
        out = out[:after] + bytes(max(0, after - len(out)))
        one.apply(out, 0, size)
        size = after
    assert contents.size == size == len(out) == size_after(contents.changes, len(published))
    return bytes(out)


def applied(contents: Contents, published: bytes) -> bytes:
    """Return the file after the commands that publish `sending`."""
    assert contents.sending is not None
    file = io.BytesIO(published)
    for piece in plan(AT, contents.sending):
        for op in piece.ops:
            if isinstance(op, SetAttr) and op.size is not None:
                file.truncate(op.size)
            if not isinstance(op, Publish):
                continue
            if op.publish_mode == PublishMode.REPLACE:
                file.truncate(0)
            end = file.seek(0, io.SEEK_END)
            base = end if op.publish_mode == PublishMode.APPEND else 0
            file.write(bytes(max(0, base + op.size - end)))
            for offset, data in piece.ranges:
                file.seek(base + piece.chunk * CHUNK_BYTES + offset)
                file.write(data)
    return file.getvalue()


OFFSETS = st.integers(0, 40)
DATA = st.binary(min_size=1, max_size=12)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("write"), OFFSETS, DATA),
        st.tuples(st.just("append"), DATA),
        st.tuples(st.just("truncate"), OFFSETS),
        st.tuples(st.just("begin")),
        st.tuples(st.just("answer")),
        st.tuples(st.just("lose_name")),
    ),
    max_size=30,
)


@given(STEPS, st.binary(max_size=20))
def test_programs_read_what_they_wrote(
    steps: list[tuple[str, *tuple[object, ...]]], published: bytes
) -> None:
    contents, expected = Contents(attr(len(published))), published

    def answer() -> None:
        nonlocal published
        published = applied(contents, published)
        contents.published(replace(contents.attr, size=len(published)))

    for step in steps:
        match step:
            case ("begin",) if contents.dirty and not contents.sending and not contents.unnamed:
                contents.begin()
            case ("answer",) if contents.sending:
                answer()
            case ("lose_name",) if not contents.unnamed:
                contents.lose_name(DiskRanges())
            case ("write" | "append" | "truncate" as kind, *arguments):
                if not contents.accepts(append=kind == "append"):
                    if contents.sending:
                        answer()
                    contents.begin()
                    answer()
                getattr(contents, kind)(*arguments, 5)
                file = io.BytesIO(expected)
                if kind == "truncate":
                    size = arguments[0]
                    file.write(expected[:size].ljust(size, b"\0"))
                    file.truncate(size)
                else:
                    offset = len(expected) if kind == "append" else arguments[0]
                    file.write(expected.ljust(offset, b"\0"))
                    file.seek(offset)
                    file.write(arguments[-1])
                expected = file.getvalue()
        assert shown(contents, published) == expected
    if contents.unnamed:
        contents.dirty.ranges.close()


@pytest.mark.parametrize("kind", [MemoryRanges, DiskRanges])
def test_ranges_keep_holes(kind: type[Ranges]) -> None:
    found = kind()
    found.write(10, b"aaaa")
    found.write(20, b"bbbb")
    found.write(12, b"cc")
    out = bytearray(b"." * 30)
    found.copy_to(out, 0)
    assert out == b"..........aacc......bbbb......"
    assert found.cover(11, 3)
    assert not found.cover(13, 8)
    found.write(14, b"c" * 6)
    assert found.cover(11, 13)
    found.write(8, b"d" * 14)
    found.cut(23)
    out = bytearray(b"." * 10)
    found.copy_to(out, 15)
    assert out == b"dddddddb.."
    if isinstance(found, DiskRanges):
        found.close()


def test_a_change_of_several_chunks_needs_a_command_for_each() -> None:
    contents = Contents(attr(5))
    contents.truncate(3, 5)
    contents.write(CHUNK_BYTES - 2, b"abcd", 6)
    contents.set(Changes(atime_ns=7, mtime_ns=8), 9)
    first, second = plan(AT, contents.begin())
    assert [(p.chunk, bytes(d)) for p in (first, second) for _, d in p.ranges] == [
        (0, b"ab"),
        (1, b"cd"),
    ]
    cut, publish = first.ops
    assert cut == SetAttr(AT, size=3)
    assert isinstance(publish, Publish)
    assert (publish.size, publish.mtime_ns) == (CHUNK_BYTES, 8)
    publish, times = second.ops
    assert isinstance(publish, Publish)
    assert publish.size == CHUNK_BYTES + 2
    assert times == SetAttr(AT, atime_ns=7)


def test_small_ranges_share_an_object() -> None:
    parts = (ObjectPart(0, 0, 0, 8, b""), ObjectPart(0, 1, 0, 4, b""))
    packed = ChunkMap(3, parts, (Extent(0, 8, 0), Extent(8, 4, 1)))
    ranges = [(10, 5), (50, 7)]
    extents = (Extent(10, 5, 0, 0), Extent(50, 3, 0, 5), Extent(53, 4, 1, 0))
    assert spread(packed, ranges) == ChunkMap(3, parts, extents)


def test_who_may_wait_for_the_publish() -> None:
    contents = Contents(attr(), fresh=True)
    times, mode, owner = Changes(mtime_ns=3), Changes(mode=0o600), Changes(uid=5)
    assert [contents.can_wait(0, one) for one in (times, mode, owner)] == [True, True, True]
    assert [contents.can_wait(OWNER, one) for one in (times, mode, owner)] == [True, True, False]
    assert not contents.can_wait(OWNER, Changes(mode=0o2755))
    assert not contents.can_wait(5, times)
    contents.write(0, b"a", 1)
    contents.begin()
    contents.published(attr(1))
    assert not contents.can_wait(0, times)
    contents.write(0, b"b", 1)
    assert [contents.can_wait(0, one) for one in (times, mode, owner)] == [True, False, False]


def test_a_new_owner_clears_the_set_id_bits() -> None:
    contents = Contents(attr(mode=0o104755), fresh=True)
    contents.set(Changes(uid=5), 1)
    assert (contents.shown().mode, contents.shown().uid) == (0o100755, 5)
    contents.set(Changes(mode=0o4711), 2)
    contents.clear_set_id(3)
    assert contents.shown().mode == 0o100711


def test_attributes_of_a_read_under_way_do_not_hide_newer_ones() -> None:
    contents = Contents(attr(5))
    contents.append(b"abc", 1)
    contents.begin()
    contents.seen(replace(attr(8), version=11, generation=11, mode=0o100600))
    assert (contents.size, contents.shown().mode) == (8, 0o100600)
    contents.published(replace(attr(8), version=11, generation=11))
    contents.seen(attr(5))
    assert contents.size == 8


def test_pieces_ascend() -> None:
    contents = Contents(attr())
    contents.write(2 * CHUNK_BYTES, b"c", 1)
    contents.write(0, b"a", 1)
    contents.write(9, b"b", 1)
    found = [
        (index, [offset for offset, _ in ranges]) for index, ranges in pieces(contents.begin())
    ]
    assert found == [(0, [0, 9]), (2, [0])]


def test_refused_bytes_leave_no_zeros_before_later_ones() -> None:
    contents = Contents(attr(3))
    contents.write(3, b"lost", 1)
    contents.begin()
    contents.write(0, b"A", 2)
    contents.write(7, b"later", 2)
    contents.refused()
    assert shown(contents, b"old") == b"Ald"
