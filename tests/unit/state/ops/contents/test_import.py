"""Import, sources, and the reads that return foreign objects."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace
from tests.unit.state.files import Files, inline, stored
from tests.unit.state.shard import ALICE, ROOT, Shard, at

from nokv import errors
from nokv.state.ops.contents import import_objects
from nokv.state.reads import find_foreign
from nokv.types import commands as c
from nokv.types.copies import Copy, CopyRange, SetQuota
from nokv.types.diffs import Diff
from nokv.types.limits import BULK_NAMES_MAX, CHUNK_BYTES
from nokv.types.merges import ReadNodes
from nokv.types.reads import BodyMap, BodyMaps, Lookup
from nokv.types.sources import (
    AddSource,
    FindForeign,
    ForeignObject,
    Import,
    ImportedFile,
    ListSources,
    RemoveSource,
    Source,
    decode_foreign,
)
from nokv.types.trash import Trash
from nokv.types.values import FOREIGN, At, Caller, Volume
from nokv.types.views import Clone, SnapshotCreate, WorkspaceCreate

FILE = ImportedFile("f", 100, 7, "etag", "v1")
SOURCE = Source("", "bucket", "data")
DAY_NS = 86_400 * 10**9


def importing(directory: str = "", **changes: Any) -> Import:
    return Import(at(directory), 1, "in", (replace(FILE, **changes),), 0o644)


def read(files: Shard, request: Any, caller: Caller = ROOT) -> Any:
    return files.read(request, caller)


def ranges(files: Files, path: str) -> list[tuple[int, int, int]]:
    """Return (offset in the file, length, offset in the object) of each foreign extent."""
    return [
        (one.index * CHUNK_BYTES + extent.offset, extent.length, extent.object_offset)
        for one in read(files, BodyMap(at(path), 0, 2**62, foreign=True)).chunks
        for extent in one.chunk.extents
        if extent.object == FOREIGN
    ]


def recorded(files: Files, path: str) -> bytes:
    inode = files.stat(path).inode
    nodes = read(files, ReadNodes(at(), files.pin(), ((inode, b""),))).nodes
    return next(bytes(one.imported) for one in nodes if one.inode == inode)


def found(files: Files, request: FindForeign, caller: Caller = ROOT) -> list[tuple[bytes, bool]]:
    rows = []
    while True:
        page = read(files, request, caller)
        rows += [(row.path, row.in_trash) for row in page.rows]
        if not page.after:
            return rows
        request = replace(request, after=page.after)


# ---------------------------------------------------------------- files


def test_each_chunk_is_one_extent_of_the_object() -> None:
    files = Files()
    files.do(importing(size=CHUNK_BYTES + 5))
    attr = files.stat("f")
    assert (attr.size, attr.mtime_ns, attr.sha256) == (CHUNK_BYTES + 5, 7, b"")
    assert ranges(files, "f") == [(0, CHUNK_BYTES, 0), (CHUNK_BYTES, 5, CHUNK_BYTES)]
    [extent] = read(files, BodyMap(at("f"), 0, 1, foreign=True)).chunks[0].chunk.extents
    assert decode_foreign(extent.data) == ForeignObject(1, "in/f", attr.size, "etag", "v1")


def test_an_object_of_five_tebibytes_fits() -> None:
    import_objects.check_import(importing(name="k" * 197, size=5 << 40, etag="e" * 38))


@pytest.mark.parametrize(
    ("op", "error"),
    [
        (importing(name="a/b"), errors.InvalidArgument),
        (importing(name=".."), errors.InvalidArgument),
        (importing(etag='"etag"'), errors.InvalidArgument),
        (importing(size=2**50), errors.FileTooLarge),
        (replace(importing(), files=(FILE, FILE)), errors.InvalidArgument),
        (replace(importing(), files=(FILE,) * (BULK_NAMES_MAX + 1)), errors.TooLarge),
    ],
)
def test_bad_arguments(op: Import, error: type[errors.NokvError]) -> None:
    assert Files().fails(op) is error


def test_an_import_is_all_or_nothing() -> None:
    files = Files()
    files.mkdir("d")
    files.mkdir("d/g")
    both = replace(importing("d"), files=(FILE, replace(FILE, name="g")))
    assert files.fails(both) is errors.IsADirectory
    files.do(c.Rmdir(at("d"), b"g"))
    files.do(SetQuota(at("d"), 0, 199))
    assert files.fails(both) is errors.QuotaExceeded
    assert files.usage("d") == (0, 0)


def test_the_collector_gets_only_the_volumes_own_objects() -> None:
    files = Files()
    files.do(importing())
    files.publish("f", stored(10, offset=20), publish_mode=c.PublishMode.PATCH)
    assert ranges(files, "f") == [(0, 20, 0), (30, 70, 30)]
    own = files.named()
    files.do(importing(etag="other"))
    files.do(c.Unlink(at(), b"f"))
    assert len(own) == 1
    assert files.quiesce() == own


def test_a_client_gets_foreign_extents_only_if_it_asks() -> None:
    files = Files()
    files.do(importing())
    files.publish("f", inline(b"own", index=1), publish_mode=c.PublishMode.PATCH)
    with pytest.raises(errors.NotSupported, match="upgrade the client"):
        files.read(BodyMap(at("f"), 0, 1))
    assert read(files, BodyMap(at("f"), CHUNK_BYTES, 1)).chunks
    for foreign in (False, True):
        assert bool(read(files, BodyMaps((at("f"),), foreign=foreign)).maps[0]) == foreign
        assert bool(read(files, Lookup(at(), b"f", 0, 4096, foreign=foreign)).chunks) == foreign


@pytest.mark.parametrize(
    "change",
    [
        c.Publish(at("f"), b"", c.PublishMode.PATCH, 0, 1, 0, (inline(b"x"),)),
        c.Publish(at("f"), b"", c.PublishMode.APPEND, 0, 1, 0, (inline(b"x"),)),
        c.Publish(at("f"), b"", c.PublishMode.REPLACE, 0, 100, 0, ()),
        c.SetAttr(at("f"), size=99),
        c.SetAttr(at("f"), size=101),
        c.ClearRange(at("f"), 3, 1),
        CopyRange(at("f"), at("f"), 0, 50, 10),
    ],
)
def test_a_changed_file_no_longer_records_its_object(change: c.Op) -> None:
    files = Files()
    files.do(importing())
    assert recorded(files, "f")
    files.do(change)
    assert not recorded(files, "f")


def test_a_copy_and_a_compaction_keep_the_recorded_object() -> None:
    files = Files()
    files.do(importing())
    files.do(Copy(at("f"), at(), b"copy", 0, 0o644))
    attr, fold = files.stat("copy"), c.PublishMode.FOLD
    handle, chunks = At(attr.view, attr.inode), (inline(bytes(100)),)
    files.do(c.Publish(handle, b"", fold, 0, 100, 0, chunks, attr.generation, body=attr.body))
    assert not ranges(files, "copy")
    assert recorded(files, "copy") == recorded(files, "f") != b""


@pytest.mark.parametrize("etag", ["etag", "other"])
def test_a_diff_takes_two_imports_of_one_object_for_equal(etag: str) -> None:
    files = Files()
    files.do(importing())
    version = files.pin()
    files.do(importing(etag=etag))
    assert bool(read(files, Diff(at(), at(), version)).rows) == (etag == "other")


# ---------------------------------------------------------------- sources


def test_a_source_is_replaced_by_one_at_the_same_place(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(import_objects, "SOURCES_MAX", 1)
    shard, other = Shard(), replace(SOURCE, endpoint="https://s3.amazonaws.com", profile="team")
    shard.do(AddSource(SOURCE))
    shard.do(AddSource(other))
    assert shard.fails(AddSource(replace(SOURCE, prefix=""))) is errors.ResultTooLarge
    assert read(shard, ListSources()).sources == (other,)
    shard.do(RemoveSource(SOURCE.place.number))
    assert shard.fails(RemoveSource(SOURCE.place.number)) is errors.NotFound


@pytest.mark.parametrize("endpoint", ["http://key:secret@host", "http://host/?sig=1", "host"])
def test_an_endpoint_cannot_contain_credentials(endpoint: str) -> None:
    assert Shard().fails(AddSource(replace(SOURCE, endpoint=endpoint))) is errors.InvalidArgument


def test_a_source_cannot_overlap_the_volume(monkeypatch: pytest.MonkeyPatch) -> None:
    volume = Volume("0" * 32, "s3", "http://localhost:1/", "bucket", "data/nokv/")
    monkeypatch.setattr("tests.unit.state.shard.VOLUME", volume)
    shard, source = Shard(), replace(SOURCE, endpoint="http://127.0.0.1:1")
    for prefix in ("", "data", "data/nokv", "data/nokv/blocks"):
        assert shard.fails(AddSource(replace(source, prefix=prefix))) is errors.InvalidArgument
    shard.do(AddSource(replace(source, prefix="data/nokv2")))
    shard.do(AddSource(SOURCE))


# ---------------------------------------------------------------- FindForeign


def test_a_file_is_found_by_any_of_its_names() -> None:
    files = Files()
    files.mkdir("a")
    files.mkdir("b")
    files.do(importing("a"))
    assert found(files, FindForeign(0)) == [(b"/a/f", False)]
    files.do(c.Link(at("a/f"), at("b"), b"link"))
    clone: Any = files.do(Clone(at("b"), at(), b"c"))
    assert found(files, FindForeign(clone.view)) == [(b"/c/", False)]
    files.do(Trash(at(), b"a"))
    assert found(files, FindForeign(0)) == [(b"/b/", False)]
    files.do(c.RemoveTree(at(), b"b"))
    assert found(files, FindForeign(0)) == [(b"", True)]
    assert found(files, FindForeign(0), ALICE) == []


def test_a_snapshot_has_the_paths_and_permissions_of_its_time() -> None:
    files = Files()
    files.do(WorkspaceCreate(at(), b"w", 0o777))
    files.do(WorkspaceCreate(at("w"), b"inner", 0o777))
    files.mkdir("w/closed", 0o700)
    files.do(importing("w/inner"))
    files.do(importing("w/closed"))
    files.do(SnapshotCreate(at("w"), "s", b"/w", DAY_NS), ALICE)
    files.do(c.Rename(at("w"), b"inner", at("w"), b"moved"))
    files.do(c.RemoveTree(at(), b"w"))
    request = FindForeign(0, "s", limit=1)
    assert found(files, request) == [(b"/w/closed/f", False), (b"/w/inner/f", False)]
    assert found(files, request, ALICE) == [(b"/w/inner/f", False)]


def test_a_page_is_bounded_by_its_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(find_foreign, "REPLY_BYTES", 1)
    files = Files()
    files.do(replace(importing(), files=tuple(replace(FILE, name=name) for name in "abc")))
    assert len(read(files, FindForeign(0)).rows) == 1
    assert [path for path, _ in found(files, FindForeign(0))] == [b"/a", b"/b", b"/c"]


def test_odd_requests() -> None:
    files = Files()
    for request in (FindForeign(0, limit=0), FindForeign(0, after=b"x")):
        with pytest.raises(errors.InvalidArgument):
            files.read(request)
    with pytest.raises(errors.NotFound):
        files.read(FindForeign(0, "none"))
    files.do(importing())
    for view in (-1, 5, 2**64 - 1):
        assert found(files, FindForeign(view)) == []
    for after in (b"\xff" * 8, b"\xff" * 32, bytes(8) + b"\xff" * 24):
        assert found(files, FindForeign(0, after=after)) == []
