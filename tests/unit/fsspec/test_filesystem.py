"""Paths, listings, reads and changes through fsspec."""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import io
import multiprocessing
import os
import pickle
import sys
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import fsspec
import pytest

import nokv
from nokv import errors
from nokv.client.files.quota_check import ROOM_BYTES
from nokv.fsspec import NokvFileSystem
from nokv.types.commands import Atomic, Clone, Op, Publish, RemoveTree, Rename
from nokv.types.values import Caller

ODD_NAMES = ["a@b", "a#b", "100%", "%41", "with space", "ä", "\udcff\udcfe", "a:b", "a&b=c"]


# ---------------------------------------------------------------- paths


@pytest.mark.parametrize(
    "path", ["nokv:///d/f", "nokv://d/f", "/d/f", "d/f", "nokv:///d/f/", "nokv:////d/f", b"/d/f"]
)
def test_all_forms_of_a_path_are_one(fs: NokvFileSystem, path: str) -> None:
    fs.pipe_file("/d/f", b"1")
    assert fs.cat_file(path) == b"1"
    assert fs.info(path)["name"] == "/d/f"
    with fs.open(path) as file:
        assert file.read() == b"1"


@pytest.mark.parametrize("name", ODD_NAMES)
def test_a_name_may_have_any_character(fs: NokvFileSystem, name: str) -> None:
    url = f"nokv:///odd/{name}"
    with fsspec.open(url, "wb") as file:
        file.write(b"body")
    with fsspec.open(url) as file:
        assert file.read() == b"body"
    assert fs.ls("/odd", detail=False) == [f"/odd/{name}"]
    assert fs.cat_file(f"/odd/{name}") == b"body"
    fs.mv(f"/odd/{name}", f"/other/{name}")
    fs.rm_file(f"/other/{name}")


def test_a_url_with_an_address_is_not_taken_for_a_path(fs: NokvFileSystem) -> None:
    with pytest.raises(errors.InvalidArgument):
        fs.pipe_file("nokv://node:7101/file", b"text")
    fs.pipe_file("nokv:///node:7101/file", b"text")
    assert fs.cat_file("/node:7101/file") == b"text"


def test_options_of_other_filesystems_are_ignored(fs: NokvFileSystem) -> None:
    fs.pipe("/f", b"data")
    assert NokvFileSystem(client_kwargs={}, encoding="utf-8", block_size=0).cat("/f") == b"data"
    for typo in ("clusters", "deadline", "snapshot"):
        with pytest.raises(TypeError):
            NokvFileSystem(**{typo: "x"})


def test_wildcards_in_a_name(fs: NokvFileSystem) -> None:
    """fsspec expands them, but not in the methods for one file."""
    fs.pipe({"/d/a[1]?*": b"1", "/d/a1": b"2"})
    assert fs.cat_file("/d/a[1]?*") == fs.open("/d/a[1]?*").read() == b"1"
    assert fs.cat("/d/a[1]") == {"/d/a1": b"2"}
    fs.rm_file("/d/a[1]?*")
    assert fs.find("/d") == ["/d/a1"]


@pytest.mark.parametrize(
    ("work", "error", "builtin"),
    [
        (lambda fs: fs.cat("/missing"), errors.NotFound, FileNotFoundError),
        (lambda fs: fs.open("/missing"), errors.NotFound, FileNotFoundError),
        (lambda fs: fs.ls("/missing"), errors.NotFound, FileNotFoundError),
        (lambda fs: fs.info("/missing"), errors.NotFound, FileNotFoundError),
        (lambda fs: fs.rm("/missing"), errors.NotFound, FileNotFoundError),
        (lambda fs: fs.rm("/missing", recursive=True), errors.NotFound, FileNotFoundError),
        (lambda fs: fs.mv("/missing", "/new/name"), errors.NotFound, FileNotFoundError),
        (lambda fs: fs.cp_file("/missing", "/new/name"), errors.NotFound, FileNotFoundError),
        (lambda fs: fs.mkdir("/new/d", create_parents=False), errors.NotFound, FileNotFoundError),
        (lambda fs: fs.cat("/d"), errors.IsADirectory, IsADirectoryError),
        (lambda fs: fs.open("/d"), errors.IsADirectory, IsADirectoryError),
        (lambda fs: fs.pipe("/d", b""), errors.IsADirectory, IsADirectoryError),
        (lambda fs: fs.rm("/d"), errors.IsADirectory, IsADirectoryError),
        (lambda fs: fs.cat("/d/f/g"), errors.NotADirectory, NotADirectoryError),
        (lambda fs: fs.pipe("/d/f/g", b""), errors.NotADirectory, NotADirectoryError),
        (lambda fs: fs.mkdir("/d"), errors.AlreadyExists, FileExistsError),
        (lambda fs: fs.makedirs("/d"), errors.AlreadyExists, FileExistsError),
        (lambda fs: fs.makedirs("/d/f", exist_ok=True), errors.AlreadyExists, FileExistsError),
        (lambda fs: fs.pipe_file("/d/f", b"", mode="create"), errors.AlreadyExists, OSError),
        (lambda fs: fs.open("/d/f", "xb"), errors.AlreadyExists, FileExistsError),
        (lambda fs: fs.rmdir("/d"), errors.NotEmpty, OSError),
        (lambda fs: fs.cat("/d/../d/f"), errors.InvalidArgument, OSError),
        (lambda fs: fs.rm("/", recursive=True), errors.InvalidArgument, OSError),
        (lambda fs: fs.pipe("/d/f", "text"), errors.InvalidArgument, OSError),
        (lambda fs: fs.open("/d/f", "r+b"), errors.InvalidArgument, OSError),
        (lambda fs: fs.cat("/" + "n" * 300), errors.NameTooLong, OSError),
        (lambda fs: fs.rm("/d", recursive=True, maxdepth=1), errors.NotSupported, OSError),
    ],
)
def test_errors_are_typed(
    fs: NokvFileSystem,
    work: Callable[[NokvFileSystem], object],
    error: type[Exception],
    builtin: type[Exception],
) -> None:
    fs.pipe("/d/f", b"old")
    with pytest.raises(error) as caught:
        work(fs)
    assert isinstance(caught.value, builtin)
    assert fs.find("/", withdirs=True) == ["/", "/d", "/d/f"]
    assert fs.cat("/d/f") == b"old"


# ---------------------------------------------------------------- which cluster


def test_the_environment_names_the_cluster(
    fs: NokvFileSystem, served: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert fsspec.filesystem("nokv") is fs
    assert fsspec.filesystem("nokv", cluster=served) is not fs
    monkeypatch.setenv("NOKV_CLUSTER", "127.0.0.1:1")
    assert fsspec.filesystem("nokv") is not fs


def test_a_cluster_that_does_not_answer_is_an_error_everywhere() -> None:
    """An empty listing would look like a lost directory."""
    gone = fsspec.filesystem("nokv", cluster="127.0.0.1:1", deadline_s=0.2)
    for work in (gone.exists, gone.isdir, gone.isfile, gone.ls, gone.find, gone.glob, gone.cat):
        with pytest.raises(errors.Unavailable):
            work("/d/*" if work == gone.glob else "/d")
    with pytest.raises(errors.Unavailable), gone.transaction:
        pass
    with pytest.raises(errors.Unavailable), gone.transaction:  # the first one has ended
        pass


def test_a_timeout_keeps_its_reason(fs: NokvFileSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    async def late(*_, **__) -> None:
        raise errors.DeadlineExceeded("no leader")

    monkeypatch.setattr(type(fs.writer), "write_bytes", late)
    for write in (lambda: fs.pipe("/f", b""), lambda: fs.touch("/f")):
        with pytest.raises(TimeoutError, match="no leader"):
            write()
    monkeypatch.setattr(type(fs.writer), "write_bytes", lambda *_, **__: asyncio.Future())
    with pytest.raises(fsspec.FSTimeoutError):
        fs.pipe("/f", b"", timeout=0.01)


def test_a_wrong_option_is_refused(served: str) -> None:
    with pytest.raises(TypeError, match="clutser"):
        fsspec.filesystem("nokv", clutser=served)
    with pytest.raises(errors.ConfigError):
        fsspec.filesystem("nokv", cluster="no port")


def test_at_reads_a_snapshot(fs: NokvFileSystem, served: str) -> None:
    fs.pipe({"/d/a": b"old", "/d/b": b"old"})
    with nokv.connect_sync(served) as client:
        client.snapshots.create("/d", "before", ttl_s=60)
    fs.pipe("/d/a", b"new")
    fs.rm("/d/b")
    old = fsspec.filesystem("nokv", at="before")
    assert old.find("/d") == ["/d/a", "/d/b"]
    assert old.find("/") == old.glob("/*/*") == old.glob("/**/[ab]") == ["/d/a", "/d/b"]
    assert (old.glob("/*"), old.du("/")) == (["/d"], 6)
    assert old.cat("/d/a") == b"old"
    assert old.cat(["/d/a", "/d/b"]) == {"/d/a": b"old", "/d/b": b"old"}
    assert fsspec.open("nokv:///d/a", at="before").open().read() == b"old"
    with pytest.raises(errors.ReadOnly):
        old.pipe("/d/a", b"changed")
    with pytest.raises(errors.ReadOnly):
        old.rm("/d", recursive=True)
    with pytest.raises(errors.ReadOnly), old.transaction:
        pass
    with nokv.connect_sync(served) as client:
        client.snapshots.delete("before")


@pytest.mark.parametrize("how", ["cat", "read_text"])
@pytest.mark.parametrize("is_cloned", [False, True])
def test_a_snapshot_that_was_created_again(fs, served: str, how: str, is_cloned: bool) -> None:
    old = fsspec.filesystem("nokv", at=f"latest-{how}")
    with nokv.connect_sync(served) as client:
        for number in (1, 2):
            fs.pipe("/d/a", b"%d" % number)
            client.snapshots.create("/d", old.at)
            if number == 2:
                with pytest.raises(errors.SnapshotGone):
                    getattr(old, how)("/d/a")
            assert int(getattr(old, how)("/d/a")) == number
            if is_cloned:
                client.clone("/d", f"/clone-{number}", at=old.at)
            client.snapshots.delete(old.at)


def test_a_snapshot_that_does_not_exist_is_an_error_everywhere(fs: NokvFileSystem) -> None:
    fs.pipe("/d/a", b"")
    missing = fsspec.filesystem("nokv", at="missing")
    for work in (missing.exists, missing.ls, missing.find, missing.cat, missing.open):
        with pytest.raises(errors.SnapshotGone, match="missing") as caught:
            work("/d")
        assert not isinstance(caught.value, FileNotFoundError)
    chunks = missing.get_mapper("/d")  # to zarr, a missing key means zeros
    for work in (lambda: chunks.get("a"), lambda: chunks.getitems(["a"], on_error="omit")):
        with pytest.raises(errors.SnapshotGone):
            work()


# ---------------------------------------------------------------- listings


def test_listings_show_the_present(fs: NokvFileSystem, served: str) -> None:
    assert fs.ls("/") == []
    with nokv.connect_sync(served) as other:
        for number in range(3):
            other.write_bytes(f"/{number}", b"1234")
            assert fs.ls("/", detail=False) == [f"/{n}" for n in range(number + 1)]
            assert fs.du("/") == 4 * (number + 1)
        other.write_bytes("/0", b"")
    assert fs.info("/0")["size"] == 0
    assert fs.ls("/0") == [fs.info("/0")]


def test_links_are_what_they_lead_to(fs: NokvFileSystem, served: str) -> None:
    fs.pipe("/d/f", b"1234")
    with nokv.connect_sync(served) as other:
        other.symlink("/d", "/d/loop")
        other.symlink("f", "/d/link")
        other.symlink("nothing", "/d/dangling")
    found = {one["name"]: (one["type"], one["size"]) for one in fs.ls("/d")}
    assert found["/d/f"] == found["/d/link"] == ("file", 4)
    assert found["/d/loop"][0] == found["/d/dangling"][0] == "other"
    with pytest.warns(UserWarning, match="/d/loop"):
        assert len(fs.find("/d")) == 4
    assert fs.isdir("/d/loop")
    assert not fs.exists("/d/dangling")


# ---------------------------------------------------------------- reading


@pytest.mark.parametrize("start", [None, 0, 3, 20, -4, -20])
@pytest.mark.parametrize("end", [None, 0, 2, 7, 20, -2, -20])
def test_ranges_are_those_of_a_slice(
    fs: NokvFileSystem, start: int | None, end: int | None
) -> None:
    fs.pipe("/f", b"0123456789")
    assert fs.cat_file("/f", start, end) == b"0123456789"[start:end]


def test_bodies_over_the_limit_of_one_read(
    fs: NokvFileSystem, monkeypatch: pytest.MonkeyPatch
) -> None:
    body = bytes(range(256)) * 50_000
    fs.pipe("/f", body)
    monkeypatch.setattr("nokv.objects.transfer.read.READ_BYTES_MAX", 5_000_000)
    monkeypatch.setattr("nokv.fsspec.filesystem.READ_BYTES_MAX", 5_000_000)
    monkeypatch.setattr("nokv.client.sync_files.READ_BYTES_MAX", 5_000_000)
    assert fs.cat("/f") == body
    assert fs.cat(["/f"]) == {"/f": body}
    assert fs.cat_file("/f", 7) == body[7:]
    with fs.open("/f") as file:
        assert file.read(5) + file.read() == body


def test_cat_of_many_files(fs: NokvFileSystem) -> None:
    files = {f"/d/{number:03}": b"%d" % number * 2000 for number in range(150)}
    fs.pipe(files)
    assert fs.cat(list(files)) == files
    assert fs.cat("/d/*") == files
    assert fs.cat("/d", recursive=True) == files
    fs.rm(["/d/003", "/d/070"])
    with pytest.raises(FileNotFoundError):
        fs.cat(list(files))
    left = {path: body for path, body in files.items() if path not in {"/d/003", "/d/070"}}
    assert fs.cat(list(files), on_error="omit") == left
    found = fs.cat(list(files), on_error="return")
    assert isinstance(found["/d/070"], errors.NotFound)
    assert found | left == found
    assert fs.cat_ranges(["/d/001", "/d/002"], 0, 1) == [b"1", b"2"]


def test_an_open_file_is_one_generation(fs: NokvFileSystem) -> None:
    fs.pipe("/f", b"old" * 10_000)
    with fs.open("/f") as file:
        fs.pipe("/f", b"new")
        assert file.size == 30_000
        file.seek(3)
        again = pickle.loads(pickle.dumps(file))
        assert file.read() == b"old" * 9_999
    with pytest.raises(errors.Stale):
        again.read()
    with fs.open("/f") as file:
        file.seek(1)
        assert pickle.loads(pickle.dumps(file)).read() == b"ew"
    assert fs.read_block("/f", 1, 5) == b"ew"


# ---------------------------------------------------------------- writing


def test_text_and_compression(fs: NokvFileSystem) -> None:
    with fs.open("/a.txt", "w") as file:
        file.write("ä\n")
    with fs.open("/a.txt", "a", encoding="latin-1") as file:
        file.write("ä\n")
    assert fs.cat("/a.txt") == "ä\n".encode() + "ä\n".encode("latin-1")
    with fs.open("/a.gz", "wb", compression="infer") as file:
        file.write(b"packed")
    assert gzip.decompress(fs.cat("/a.gz")) == b"packed"
    with fs.open("/b.gz", "wt", compression="gzip") as file:
        file.write("packed")
    with fs.open("/b.gz", "rt", compression="gzip") as file:
        assert file.read() == "packed"


@pytest.mark.parametrize("mode", ["w", "wb", "a", "x"])
def test_an_exception_leaves_the_file_as_it_was(fs: NokvFileSystem, mode: str) -> None:
    def write() -> None:
        with fs.open("/new" if mode == "x" else "/f", mode) as file:
            file.write(b"half" if "b" in mode else "half")
            raise ZeroDivisionError

    fs.pipe("/f", b"old")
    with pytest.raises(ZeroDivisionError):
        write()
    assert fs.find("/") == ["/f"]
    assert fs.cat("/f") == b"old"


@pytest.mark.parametrize("compression", ["gzip", "bz2", "xz", "zip"])
@pytest.mark.parametrize("kind", ["b", "t"])
def test_an_exception_leaves_a_compressed_file(fs: NokvFileSystem, compression, kind) -> None:
    def write(text: str, divisor: int) -> None:
        with fs.open("/f", f"w{kind}", compression=compression) as file:
            file.write(text.encode() if kind == "b" else text)
            assert 1 / divisor

    write("old", 1)
    with pytest.raises(ZeroDivisionError):
        write("half", 0)
    with fs.open("/f", compression=compression) as file:
        assert file.read() == b"old"


def test_a_file_cannot_wait_for_a_commit_of_its_own(fs: NokvFileSystem) -> None:
    with pytest.raises(errors.NotSupported):
        fs.open("/f", "wb", autocommit=False)


def test_get_into_a_file_that_takes_little_at_a_time(fs: NokvFileSystem) -> None:
    taken = bytearray()

    class Narrow(io.RawIOBase):
        def write(self, data):
            taken.extend(data[:3])
            return len(data[:3])

    fs.makedirs("/", exist_ok=True)
    fs.pipe_file("/f", b"0123456789")
    fs.get_file("/f", Narrow())
    assert taken == b"0123456789"


def test_put_and_get(fs: NokvFileSystem, tmp_path: Path) -> None:
    (tmp_path / "d" / "empty").mkdir(parents=True)
    (tmp_path / "d" / "run").write_text("#!")
    (tmp_path / "d" / "run").chmod(0o755)
    fs.put(str(tmp_path / "d"), "/d", recursive=True)
    assert fs.find("/d", withdirs=True) == ["/d", "/d/empty", "/d/run"]
    assert fs.info("/d/run")["mode"] & 0o777 == 0o755
    fs.get("/d", str(tmp_path / "back"), recursive=True)
    assert (tmp_path / "back" / "empty").is_dir()
    assert (tmp_path / "back" / "run").read_text() == "#!"
    with (tmp_path / "file").open("wb") as file:
        fs.get_file("/d/run", file)
    assert (tmp_path / "file").read_text() == "#!"


def test_touch_keeps_or_empties_a_file(fs: NokvFileSystem) -> None:
    fs.pipe("/d/f", b"1")
    before = fs.modified("/d/f")
    fs.touch("/d/f", truncate=False)
    assert fs.cat("/d/f") == b"1"
    assert fs.modified("/d/f") > before
    fs.touch("/d/f")
    assert fs.cat("/d/f") == b""


# ---------------------------------------------------------------- metadata only


def test_large_changes_are_one_command(fs: NokvFileSystem, sent: list[Op]) -> None:
    fs.pipe({f"/d/{number}": bytes(10_000) for number in range(20)})
    sent.clear()
    fs.copy("/d", "/copy", recursive=True)
    fs.mv("/copy", "/moved", recursive=True)
    fs.rm("/moved", recursive=True)
    fs.copy("/d/0", "/d/copy")
    fs.pipe_file("/d/once", b"", mode="create")
    assert [type(op) for op in sent] == [Clone, Rename, RemoveTree, Atomic, Publish]


def test_moves_into_directories_and_out_of_copies(fs: NokvFileSystem) -> None:
    fs.pipe({"/d/a": b"a", "/d/sub/b": b"b", "/into/c": b"c"})
    fs.mv("/d/a", "/into")
    fs.mv("/d/sub", "/into/", recursive=True)
    assert fs.find("/into") == ["/into/a", "/into/c", "/into/sub/b"]
    fs.copy("/into", "/copy", recursive=True)
    fs.mv("/copy/sub", "/far/away", recursive=True)
    assert fs.find("/copy") == ["/copy/a", "/copy/c"]
    assert fs.cat("/far/away/b") == b"b"
    fs.mv(["/into/a", "/into/c"], "/many")
    fs.mv("/into/*", "/many")
    assert fs.find("/many") == ["/many/a", "/many/c", "/many/sub/b"]
    fs.mv(["/many/a", "/many/c"], ["/1", "/2"])
    assert fs.cat(["/1", "/2"]) == {"/1": b"a", "/2": b"c"}


@pytest.mark.parametrize("pattern", ["*/*.jpg", "**/*.jpg", "cat/*.jpg", "*/2.*"])
def test_a_pattern_is_moved_as_it_is_copied(fs: NokvFileSystem, pattern: str) -> None:
    fs.pipe({f"/raw/{name}": name.encode() for name in ("cat/1.jpg", "dog/1.jpg", "dog/2.jpg")})
    fs.copy(f"/raw/{pattern}", "/into/")
    copied = fs.cat("/into", recursive=True)
    fs.rm("/into", recursive=True)
    fs.mv(f"/raw/{pattern}", "/into/")
    assert (fs.cat("/into", recursive=True), fs.glob(f"/raw/{pattern}")) == (copied, [])


@pytest.mark.parametrize("setting", ["nothing", "mode", "attribute", "quota"])
def test_a_move_replaces_only_a_plain_directory(fs: NokvFileSystem, setting: str) -> None:
    fs.pipe("/new/a", b"a")
    fs.mkdir("/out")
    match setting:
        case "mode":
            fs.owner.run(fs.writer.chmod("/out", 0o700))
        case "attribute":
            fs.owner.run(fs.writer.setxattr("/out", "user.a", b"1"))
        case "quota":
            fs.owner.run(fs.writer.set_quota("/out", entries=9))
    kept = fs.info("/new" if setting == "nothing" else "/out")["ino"]
    fs.mv("/new/", "/out")
    assert (fs.find("/"), fs.info("/out")["ino"]) == (["/out/a"], kept)


def test_a_move_never_replaces_what_it_moved(fs: NokvFileSystem) -> None:
    files = {"/a/f": b"a", "/b/f": b"b", "/c/a/g": b"c"}
    fs.pipe(files)
    with pytest.raises(errors.InvalidArgument, match="same name"):
        fs.mv(["/a/f", "/b/f"], "/into")
    for copy in (fs.copy, fs.get, fs.put):
        with pytest.raises(errors.InvalidArgument, match="same name"):
            copy(["/a/f", "/b/f"], "/into")
    with pytest.raises(errors.NotSupported, match="maxdepth"):
        fs.mv("/c", "/into", recursive=True, maxdepth=1)
    assert fs.cat("/", recursive=True) == files


@pytest.mark.parametrize(
    ("source", "target"), [("/d/", "/e/"), ("/d/*", "/e/d/"), ("/d", "/e"), ("/e/d/", "/e")]
)
def test_mv_merges_directories_as_a_copy_does(fs: NokvFileSystem, source, target) -> None:
    files = {"/d/a": b"1", "/d/s/b": b"2", "/e/x": b"3", "/e/d/s/old": b"4", "/e/d/a": b"5"}
    fs.pipe(files)
    memory = fsspec.filesystem("memory")
    memory.pipe({f"/merge{path}": data for path, data in files.items()})
    try:
        memory.mv(f"/merge{source}", f"/merge{target}", recursive=True)
        expected = {path[6:]: memory.cat(path) for path in memory.find("/merge")}
    finally:
        memory.rm("/merge", recursive=True)
    fs.mv(source, target, recursive=True)
    assert fs.cat("/", recursive=True) == expected


def test_mv_does_not_merge_a_directory_into_itself(fs: NokvFileSystem) -> None:
    files = {"/a/b/x": b"1", "/a/b/b/x": b"2"}
    fs.pipe(files)
    with pytest.raises(errors.InvalidArgument):
        fs.mv("/a/b/", "/a", recursive=True)
    with nokv.connect_sync() as client:
        client.symlink("/", "/link")
    with pytest.raises(errors.InvalidArgument):
        fs.mv("/a/b/", "/link/a", recursive=True)
    assert fs.cat("/a", recursive=True) == files


def test_a_dangling_link_exists_as_a_link(fs: NokvFileSystem) -> None:
    with nokv.connect_sync() as client:
        client.symlink("nothing", "/link")
    assert (fs.exists("/link"), fs.lexists("/link")) == (False, True)
    assert (fs.lexists("/"), fs.lexists("/nothing")) == (True, False)


def test_rm_of_paths_inside_each_other(fs: NokvFileSystem) -> None:
    fs.pipe({"/a/b/c": b"", "/a-b": b"", "/a/d": b"", "/z": b""})
    fs.rm(["/a", "/a-b", "/a/b", "/a/b/c"], recursive=True)
    assert fs.find("/") == ["/z"]
    fs.rm("/z*")
    assert fs.find("/") == []


# ---------------------------------------------------------------- loops, threads, processes


def test_every_event_loop_and_thread_can_use_it(fs: NokvFileSystem) -> None:
    async def work(number: int) -> bytes:
        await fs._pipe_file(f"/d/{number}", b"%d" % number)
        found: dict[str, bytes] = await fs._cat([f"/d/{number}", f"/d/{number}"])
        return found[f"/d/{number}"]

    for number in range(3):
        assert asyncio.run(work(number)) == b"%d" % number
    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(lambda n: asyncio.run(work(n)), range(20)))[19] == b"19"

    async def blocking() -> list[str]:  # as in a notebook, whose cells run in an event loop
        found: list[str] = fs.ls("/d", detail=False)
        return found

    assert len(asyncio.run(blocking())) == 20


def test_a_cancelled_call_ends(fs: NokvFileSystem) -> None:
    async def run() -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0):
                await fs._ls("/")
        assert await fs._ls("/") == []

    asyncio.run(run())


def in_another_process(fs: NokvFileSystem, number: int) -> None:
    assert fs.cat("/d/parent") == bytes(100_000)
    fs.pipe(f"/d/{number}", b"%d" % number * 50_000)


@pytest.mark.long(keep=1)
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_other_processes_use_the_same_object(fs: NokvFileSystem, method: str) -> None:
    fs.pipe("/d/parent", bytes(100_000))
    assert pickle.loads(pickle.dumps(fs)) == fs
    context = multiprocessing.get_context(method)
    children = [context.Process(target=in_another_process, args=(fs, n)) for n in range(2)]
    for child in children:
        child.start()
    for child in children:
        child.join()
    assert [child.exitcode for child in children] == [0, 0]
    assert fs.cat(["/d/0", "/d/1"]) == {"/d/0": b"0" * 50_000, "/d/1": b"1" * 50_000}


def in_a_worker_of_a_transaction(fs: NokvFileSystem) -> None:
    assert fs.cat("/shard") == b"old"
    with pytest.raises(errors.NotSupported):
        fs.pipe("/shard", b"new")
    fsspec.filesystem("nokv").pipe("/log", b"")


@pytest.mark.more
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_other_processes_cannot_write_past_a_transaction(fs: NokvFileSystem, method: str) -> None:
    fs.pipe("/shard", b"old")
    with fs.transaction:
        assert pickle.loads(pickle.dumps(fs)) is fs
        context = multiprocessing.get_context(method)
        child = context.Process(target=in_a_worker_of_a_transaction, args=(fs,))
        child.start()
        child.join()
    assert child.exitcode == 0
    assert fs.cat("/*") == {"/log": b"", "/shard": b"old"}


def test_a_move_of_lists_replaces_no_file_that_it_has_yet_to_move(fs: NokvFileSystem) -> None:
    fs.pipe({"/log": b"new", "/log.1": b"old"})
    with pytest.raises(errors.InvalidArgument):
        fs.mv(["/log", "/log.1"], ["/log.1", "/log.2"])
    fs.mv(["/log.1", "/log"], ["/log.2", "/log.1"])
    assert fs.cat("/log*") == {"/log.1": b"new", "/log.2": b"old"}


def test_an_empty_matrix_is_written_as_no_bytes(fs: NokvFileSystem) -> None:
    with fs.open("/batches", "wb") as file:
        assert file.write(memoryview(bytes(6)).cast("B", (2, 3))[:0]) == 0
    assert fs.cat("/batches") == b""


def test_a_list_of_directories_loses_no_file(fs: NokvFileSystem, tmp_path) -> None:
    fs.pipe({"/runs/1/w": b"1", "/runs/2/w": b"2"})
    fs.get("/runs/", str(tmp_path), recursive=True)
    for call, top, target in (
        (fs.get, "/runs", f"{tmp_path}/flat/"),
        (fs.copy, "/runs", "/flat/"),
        (fs.put, tmp_path, "/flat/"),
    ):
        with pytest.raises(errors.InvalidArgument):
            call([f"{top}/1", f"{top}/2"], target, recursive=True)
    assert not fs.exists("/flat")


def test_two_stars_move_what_they_would_copy(fs) -> None:
    fs.pipe({"/stars/a": b"", "/stars/sub/b": b""})
    fs.cp("/stars/**", "/copied", recursive=True)
    fs.mv("/stars/**", "/moved", recursive=True)
    for top in ("/copied", "/moved"):
        assert fs.find(top) == [f"{top}/a", f"{top}/sub/b"]
    assert fs.ls("/stars") == []


def test_du_adds_the_sizes_of_its_listings(fs) -> None:
    fs.pipe({"/sizes/a": b"1", "/sizes/sub/b": b"22"})
    assert (fs.du("/sizes"), fs.du("/sizes", maxdepth=1), fs.du("/sizes/a")) == (3, 1, 1)
    assert fs.du("/sizes/sub", total=False) == {"/sizes/sub/b": 2}


def test_the_copy_of_another_users_directory_is_ones_own(fs, monkeypatch) -> None:
    fs.pipe("/theirs/part/a", b"1")
    fs.mkdir("/home")
    fs.owner.run(fs.writer.chown("/home", 7, 7))
    monkeypatch.setattr(sys.modules["nokv.client.connect"], "own_caller", lambda: Caller(7, 7))
    user = fsspec.filesystem("nokv", skip_instance_cache=True)
    user.cp("/theirs", "/home/mine", recursive=True)
    user.pipe("/home/mine/part/b", b"2")
    user.close()
    assert {one["uid"] for one in fs.find("/home", withdirs=True, detail=True).values()} == {7}
    assert fs.cat("/home/mine/part/a") == b"1"


def test_a_link_is_not_moved_onto_the_file_that_it_leads_to(fs: NokvFileSystem) -> None:
    fs.pipe("/file", b"kept")
    fs.owner.run(fs.writer.symlink("file", "/link"))
    with pytest.raises(errors.InvalidArgument):
        fs.mv("/link", "/file")
    fs.mv("/link", "/other")
    assert fs.cat("/other") == b"kept"


def test_an_existing_name_is_removed_or_moved_rather_than_its_matches(fs: NokvFileSystem) -> None:
    fs.pipe({"/b1": b"1", "/b[1]": b"2", "/b[12]/f": b"3"})
    fs.mv("/b[1]", "/c")
    fs.rm("/b[12]", recursive=True)
    assert fs.cat("/*") == {"/b1": b"1", "/c": b"2"}
    fs.rm("/b[12]")
    assert fs.find("/") == ["/c"]


def test_options_of_the_sdk_are_not_ignored(fs: NokvFileSystem) -> None:
    fs.pipe("/a", b"1")
    for call in (
        lambda: fs.rm("/a", trash=True),
        lambda: fs.pipe("/a", b"2", if_absent=True),
        lambda: fs.cp("/a", "/b", at="old"),
        lambda: fs.cat("/a", at="old"),
        lambda: fs.open("/a", at="old"),
        lambda: fs.ls("/", at="old"),
        lambda: fs.glob("/*", at="old"),
    ):
        with pytest.raises(TypeError):
            call()
    fs.rm([])
    assert fs.cat("/*") == {"/a": b"1"}


def test_snapshots_share_a_connection(fs: NokvFileSystem) -> None:
    assert fsspec.filesystem("nokv", at="one").owner is fs.owner
    assert fsspec.filesystem("nokv", at="one", root="/d").owner is not fs.owner


def test_an_upload_warns_of_a_link_that_it_leaves_out(fs: NokvFileSystem, tmp_path: Path) -> None:
    for name in ("project", "raw"):
        (tmp_path / name).mkdir()
    (tmp_path / "raw/a").touch()
    (link := tmp_path / "project/data").symlink_to("../raw")
    with pytest.warns(UserWarning, match="project/data"):
        fs.put(str(link.parent), "/project", recursive=True)
    with warnings.catch_warnings(action="error"):
        fs.put(str(link), "/data", recursive=True)
    assert fs.find("/") == ["/data/a"]


def test_large_files_get_their_directories_too(fs: NokvFileSystem, tmp_path: Path) -> None:
    (large := tmp_path / "large").write_bytes(bytes(ROOM_BYTES))
    fs.pipe("/one/new/f", bytes(ROOM_BYTES))
    with fs.transaction:
        fs.put(str(large), "/two/new/f")
    assert fs.du("/") == 2 * ROOM_BYTES


def test_a_link_is_not_copied_through_a_link(fs: NokvFileSystem, tmp_path: Path) -> None:
    (tmp_path / "new").write_text("new")
    (link := tmp_path / "best").symlink_to("new")
    fs.pipe("/old", b"old")
    fs.owner.run(fs.writer.symlink("old", "/best"))
    for copy in (lambda: fs.put(str(link), "/best"), lambda: fs.get("/best", str(link))):
        with pytest.raises(errors.NotSupported):
            copy()
    assert (fs.cat("/old"), link.read_text()) == (b"old", "new")


def test_a_closed_directory_is_left_out_with_a_warning(fs: NokvFileSystem, monkeypatch) -> None:
    fs.pipe({"/table/open/f": b"", "/table/closed/f": b""})
    fs.owner.run(fs.writer.chmod("/table/closed", 0))
    monkeypatch.setattr(os, "geteuid", lambda: 4711)
    monkeypatch.setattr(os, "getuid", lambda: 4711)
    other = fsspec.filesystem("nokv", skip_instance_cache=True)
    with pytest.warns(UserWarning, match="/table/closed"):
        assert other.find("/table") == ["/table/open/f"]
    other.close()


def test_a_file_that_is_moved_onto_itself_remains(fs: NokvFileSystem) -> None:
    fs.pipe("/f", b"data")
    asyncio.run(fs._mv_file("/f", "nokv:///f"))
    asyncio.run(fs._mv_file("/f", "/d/g"))
    assert fs.cat("/", recursive=True) == {"/d/g": b"data"}
