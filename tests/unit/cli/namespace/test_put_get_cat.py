"""`nokv put`, `get`: what they do with this machine's files and pipes."""

from __future__ import annotations

import os
import re
import signal
import stat
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.unit.cli.conftest import Done

from nokv import connect_sync, errors
from nokv.client import AsyncClient
from nokv.client.files import small_file_packs
from nokv.client.files.local_tree import CLAMPED
from nokv.client.files.quota_check import ROOM_BYTES
from nokv.client.trees.get_tree import GetTree
from nokv.errors import (
    AlreadyExists,
)
from nokv.types.limits import UINT63_MAX

pytestmark = pytest.mark.more


def test_a_link_has_its_own_name(nokv: Callable[..., Done], tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    (tmp_path / "lnk").symlink_to("file")
    assert nokv("put", "-r", "--parents", tmp_path / "lnk", "/own/").code == 0
    assert nokv("put", "-r", f"{tmp_path}/", "/own").code == 0
    assert nokv("ls", "/own").out.split() == ["lnk", tmp_path.name]


def test_a_refused_file_does_not_stop_the_others_of_its_batch(
    nokv: Callable[..., Done], monkeypatch: pytest.MonkeyPatch, tmp_path: Path, reported
) -> None:
    """One small file has the name of a directory, another the name of a link."""
    monkeypatch.setattr(small_file_packs, "PACK_FILES_MAX", 10)
    source, copy = tmp_path / "source", tmp_path / "copy"
    source.mkdir()
    for number in range(25):
        (source / f"{number}").write_bytes(b"%d" % number * 2000)
    assert nokv("mkdir", "--parents", "/source/7").code == 0
    assert nokv("put", source / "1", "/target").code == 0
    assert nokv("ln", "-s", "/target", "/source/5").code == 0
    done = nokv("put", "-r", source, "/")
    assert (done.code, done.out) == (1, "")
    assert sorted(re.findall(r"nokv: (/source/\d+)", done.err)) == ["/source/5", "/source/7"]
    assert done.err.count("nokv:") == 2
    assert nokv("cat", "/target").out == "1" * 2000
    assert nokv("get", "-r", "/source", copy) == (0, "", "")
    assert not any((copy / "7").iterdir())
    for number in range(25):
        if number not in {5, 7}:
            assert (copy / f"{number}").read_bytes() == (source / f"{number}").read_bytes()
    reported.clear()
    assert nokv("put", "-r", "-n", source, "/").code == 1
    assert [type(error) for error in reported] == [AlreadyExists] * 25
    assert nokv("rm", "/source/9").code == 0
    assert nokv("put", "-r", "-n", source, "/").code == 1
    assert nokv("cat", "/source/9").out == "9" * 2000


@pytest.mark.long(keep=1)
@pytest.mark.usefixtures("nokv")
@pytest.mark.parametrize(
    ("number", "background"),
    [
        (signal.SIGINT, False),
        pytest.param(signal.SIGTERM, False, marks=pytest.mark.long),
        (signal.SIGHUP, False),
        (signal.SIGTERM, True),
    ],
)
def test_signals_end_a_download_cleanly(tmp_path: Path, number: int, *, background: bool) -> None:
    """In the background of a script SIGINT is ignored; the others must work there too."""
    with connect_sync(os.environ["NOKV_CLUSTER"]) as fs:
        fs.write_bytes("/huge", b"")
        fs.truncate("/huge", 1 << 40)
    command = [sys.executable, "-m", "nokv", "get", "/huge", tmp_path / "huge"]
    shell = ["sh", "-c", "trap '' INT; exec \"$@\"", "sh"] if background else []
    with subprocess.Popen([*shell, *command], stderr=subprocess.PIPE) as process:
        while not any(tmp_path.iterdir()):
            assert process.poll() is None
        process.send_signal(number)
        assert process.wait(60) == (130 if number == signal.SIGINT else -number)
        assert process.stderr is not None
        assert process.stderr.read() == b""
    assert not any(tmp_path.iterdir())


def test_the_contents_of_a_directory(nokv: Callable[..., Done], tmp_path: Path) -> None:
    """`put -r DIR/.` copies them as cp(1) does, also a second time."""
    (tmp_path / "source/sub").mkdir(parents=True)
    for name in (".", "./", "sub/.."):
        (tmp_path / "source/file").write_text(name)
        assert nokv("put", "-r", f"{tmp_path}/source/{name}", "/contents").code == 0
        assert nokv("ls", "/contents").out == "file\nsub\n"
        assert nokv("cat", "/contents/file").out == name


def test_sources_of_one_name_do_not_replace_each_other(
    nokv: Callable[..., Done], tmp_path: Path
) -> None:
    out = tmp_path / "out"
    for path in ("a/f", "b/f", "c/x"):
        (tmp_path / path).parent.mkdir()
        (tmp_path / path).write_text(path)
    out.mkdir()
    assert nokv("mkdir", "/into", "/same").code == 0
    local = [tmp_path / "a", tmp_path / "b", tmp_path / "c"]
    assert nokv("put", "-r", *local, "/same").code == 0
    for command in (
        ("mv", "/same/a/f", "/same/b/f", "/into"),
        ("mv", "/same/*/f", "/into"),
        ("cp", "/same/*/f", "/into"),
        ("cp", "-r", "/same/a/.", "/same/b/.", "/into"),
        ("get", "/same/c/x", "/same/*/f", out),
        ("get", "-r", "/same/a/.", "/same/b", out),
        ("put", local[0] / "f", local[1] / "f", "--parents", "/into/new/"),
        ("put", "-r", f"{local[0]}/.", local[2], "/into"),
    ):
        assert nokv(*command).code == 2, command
    assert nokv("ls", "/into").out == ""
    assert not any(out.iterdir())
    assert nokv("cat", "/same/a/f", "/same/b/f").out == "a/fb/f"
    assert nokv("cp", "/same/c/x", "/same/c/x", "/into").code == 0, "it is one file"


@pytest.mark.long
def test_the_depth_of_a_tree_is_not_that_of_the_stack(
    nokv: Callable[..., Done], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    depth = 200
    deep = "/".join(["d"] * depth)
    Path(f"source/{deep}").mkdir(parents=True)
    Path(f"source/{deep}/file").write_text("deep")
    assert nokv("mkdir", "/deepest").code == 0
    before = sys.getrecursionlimit()
    sys.setrecursionlimit(depth + 150)
    try:
        assert nokv("put", "-r", "source", "/deepest") == (0, "", "")
        assert nokv("get", "-r", "/deepest/source", "copy") == (0, "", "")
        assert nokv("ls", "/deepest/**/file").out == f"/deepest/source/{deep}/file\n"
        assert "└── file" in nokv("tree", "/deepest").out
        assert nokv("du", "-d", "2000", "/deepest").out.count("\n") == depth + 2
    finally:
        sys.setrecursionlimit(before)
    assert Path(f"copy/{deep}/file").read_text() == "deep"


@pytest.mark.filterwarnings("default::UserWarning")
def test_times_that_cannot_be_stored(nokv: Callable[..., Done], tmp_path: Path) -> None:
    """They become the nearest possible ones, with one warning."""
    source = tmp_path / "source"
    source.mkdir()
    times = {"early": (-315_619_200, 0), "late": (10_413_792_000, UINT63_MAX), "now": (-1, 0)}
    for name, (seconds, _) in times.items():
        (source / name).touch()
        os.utime(source / name, (seconds, seconds))
    (source / "link").symlink_to("early")
    os.utime(source / "link", (-5, -5), follow_symlinks=False)
    os.utime(source, (-5, -5))
    done = nokv("publish", source, "/old")
    assert (done.code, done.err) == (0, f"nokv: warning: {CLAMPED}\n")
    assert nokv("put", "-p", source / "early", source / "late", source / "now", "/").code == 0
    assert nokv("put", "-p", source / "early", "/single").code == 0
    for name, (_, stored_ns) in times.items():
        for path in (f"/old/{name}", f"/{name}"):
            assert nokv("stat", "--json", path).json()[0]["mtime_ns"] == stored_ns
    assert nokv("get", "-r", "/old", tmp_path / "copy").code == 0


def test_a_tree_without_its_fifo_is_incomplete(nokv: Callable[..., Done], tmp_path: Path) -> None:
    with connect_sync() as fs:
        fs.publish("/piped", {"file": b"text"})
        fs.mknod("/piped/fifo", stat.S_IFIFO | 0o600)
    assert nokv("get", "-r", "/piped", tmp_path).code == 1
    assert nokv("cp", "-r", "/piped", "/piped-too").code == 1
    assert [path.name for path in (tmp_path / "piped").iterdir()] == ["file"]
    assert nokv("ls", "/piped-too").out.split() == ["file"]


def test_a_link_that_is_the_target_is_followed(nokv: Callable[..., Done], tmp_path: Path) -> None:
    (tmp_path / "new").write_text("put")
    nokv("mkdir", "-p", "/behind/d")
    for name in ("real", "source"):
        (tmp_path / name).write_text(name)
        nokv("put", tmp_path / name, "/behind")
    nokv("ln", "-s", "../real", "/behind/d/one")
    nokv("ln", "-s", "/behind/d/one", "/behind/two")
    assert nokv("put", tmp_path / "new", "/behind/two") == (0, "", "")
    assert nokv("cat", "/behind/real").out == "put"
    assert nokv("cp", "/behind/source", "/behind/two") == (0, "", "")
    assert nokv("cat", "/behind/real").out == "source"


@pytest.mark.parametrize("command", ["put -r", "publish"])
def test_links_keep_their_text(nokv: Callable[..., Done], tmp_path: Path, command: str) -> None:
    texts = ["./a", "d/", "../", "d//x", "d/.", "//x"]
    (tmp_path / "tree").mkdir()
    for number, text in enumerate(texts):
        (tmp_path / "tree" / str(number)).symlink_to(text)
    path = f"/texts-{command.split(maxsplit=1)[0]}"
    assert nokv(*command.split(), tmp_path / "tree", path).code == 0
    assert nokv("cp", "-r", path, f"{path}-copy").code == 0
    assert nokv("get", "-r", f"{path}-copy", tmp_path / "back").code == 0
    assert [os.readlink(tmp_path / "back" / str(n)) for n in range(len(texts))] == texts  # noqa: PTH115


def test_the_umask(nokv: Callable[..., Done], tmp_path: Path) -> None:
    """As with mkdir(1), cp(1) and cat(1). `publish` keeps all bits, like `cp -a`."""
    source = tmp_path / "source"
    source.mkdir()
    for number in range(3):
        (source / f"{number}").write_text("text")
        (source / f"{number}").chmod(0o664)
    before = os.umask(0o077)
    try:
        for line in (
            "mkdir -p /umask/parent/a",
            "mkdir -m 777 /umask/b",
            "workspace create /umask/w",
            "workspace create -m 777 /umask/x",
            f"put {source}/0 /umask/c",
            f"put -r {source} /umask/d",
            "cp /umask/published/0 /umask/e",
            "cp -r /umask/published /umask/f",
        ):
            if line.startswith("cp /"):
                os.umask(0)
                assert nokv("publish", source, "/umask/published").code == 0
                os.umask(0o077)
            assert nokv(*line.split()).code == 0
    finally:
        os.umask(before)
    modes = {one["name"]: one["mode"] for one in nokv("ls", "-R", "--json", "/umask").json()}
    assert {modes[name] for name in ("parent", "a", "d", "f", "w")} == {"0700"}
    assert modes["b"] == modes["x"] == "0777"
    assert {modes[name] for name in ("c", "e")} == {"0600"}
    for tree, mode in (("d", "0600"), ("f", "0600"), ("published", "0664")):
        assert {one["mode"] for one in nokv("ls", "--json", f"/umask/{tree}").json()} == {mode}


def test_get_into_an_existing_tree(nokv: Callable[..., Done], tmp_path: Path) -> None:
    """Directories keep their mode and time, and only files and links are replaced by links."""
    assert nokv("mkdir", "-p", "/tree/sub").code == 0
    for name in ("fifo", "file", "link"):
        assert nokv("ln", "-s", "target", f"/tree/{name}").code == 0
    copy = tmp_path / "copy"
    (copy / "sub").mkdir(parents=True)
    os.mkfifo(copy / "fifo")
    (copy / "file").touch()
    (copy / "link").symlink_to("other")
    for folder in (copy / "sub", copy):
        folder.chmod(0o1770)
    done = nokv("get", "-r", "/tree/.", copy)
    assert (done.code, done.err.count("nokv:"), f"{copy}/fifo" in done.err) == (1, 1, True)
    assert (copy / "fifo").is_fifo()
    assert [(copy / name).readlink().name for name in ("file", "link")] == ["target"] * 2
    assert {folder.stat().st_mode & 0o7777 for folder in (copy, copy / "sub")} == {0o1770}
    assert len(list(copy.iterdir())) == 4


def test_parents_include_the_directory_to_copy_into(
    nokv: Callable[..., Done], tmp_path: Path
) -> None:
    (tmp_path / "d").mkdir()
    for name in ("f", "g", "d/h"):
        (tmp_path / name).write_text(name)
    for sources, target, found in (
        (["f"], "/p1/x/", "/p1/x/f"),
        (["f"], "/p2/x", "/p2/x"),
        (["f", "g"], "/p3/x", "/p3/x/g"),
        (["d"], "/p4/x/", "/p4/x/h"),
    ):
        local = [tmp_path / name for name in sources]
        assert nokv("put", "-r", "--parents", *local, target) == (0, "", "")
        assert nokv("cat", found).code == 0
    assert nokv("get", "/p2/x", "").code == 2


def test_a_second_copy_replaces_links(nokv: Callable[..., Done]) -> None:
    assert nokv("mkdir", "/linked").code == 0
    for text in ("old", "new"):
        assert nokv("ln", "-sf", text, "/linked/l").code == 0
        assert nokv("cp", "-r", "/linked/.", "/relinked") == (0, "", "")
        assert nokv("stat", "--json", "/relinked/l").json()[0]["target"] == text
    assert nokv("cp", "-rn", "/linked/.", "/relinked").code == 1


def test_no_tree_is_copied_through_a_link_in_the_target(
    nokv: Callable[..., Done], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for path, text in (("a/first/w", "one"), ("b/last/w", "two")):
        Path(path).parent.mkdir(parents=True)
        Path(path).write_text(text)
    Path("a/last").symlink_to("first")
    for name in "ab":
        assert nokv("publish", name, f"/through-{name}").code == 0
    for line in ("put -r b/. /through-a", "cp -r /through-b/. /through-a", "get -r /through-b/. a"):
        assert nokv(*line.split()).code == 1
    assert nokv("cat", "/through-a/first/w").out == Path("a/first/w").read_text() == "one"
    for line in (  # a link that the user names is followed
        "put -r b/last/. /through-a/last",
        "cp -r /through-b/last/. /through-a/last",
        "get -r /through-b/last/. a/last",
    ):
        assert nokv(*line.split()) == (0, "", "")
    assert nokv("cat", "/through-a/first/w").out == Path("a/first/w").read_text() == "two"


def test_a_copied_or_moved_link_does_not_replace_its_file(
    nokv: Callable[..., Done], tmp_path: Path
) -> None:
    assert nokv("put", "--parents", __file__, "/linked/data/f").code == 0
    assert (
        nokv("mkdir", "/linked/view").code
        == nokv("ln", "-s", "../data/f", "/linked/view/f").code
        == 0
    )
    assert nokv("mv", "/linked/view/f", "/linked/data/").code == 1
    assert nokv("cp", "-r", "/linked/view/.", "/linked/data").code == 1
    assert nokv("cat", "/linked/view/f").code == 0
    assert nokv("get", "-r", "/linked/data", tmp_path).code == 0
    assert nokv("get", "-r", "/linked/view/.", tmp_path / "data").code == 1
    assert (tmp_path / "data/f").read_bytes()


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32"])
def test_a_text_has_one_byte_order_mark(loopback: str, encoding: str) -> None:
    with connect_sync(loopback) as fs:
        for mode in "awa":
            with fs.open(f"/{encoding}", mode, encoding=encoding, newline="") as file:
                file.write("1\r\n")
        assert fs.read_bytes(f"/{encoding}") == "1\r\n1\r\n".encode(encoding)


def test_update_keeps_a_newer_file_in_the_place_of_a_link(nokv, tmp_path: Path) -> None:
    links, files = tmp_path / "links", tmp_path / "files"
    links.mkdir()
    files.mkdir()
    for name, time_s in (("newer", 4_000_000_000), ("older", 1)):
        (links / name).symlink_to("nothing")
        (files / name).write_text("edited")
        os.utime(files / name, (time_s, time_s))
    assert nokv("put", "-ru", f"{links}/.", "/update-links") == (0, "", "")
    assert nokv("put", "-ru", f"{files}/.", "/update-files") == (0, "", "")
    assert nokv("put", "-ru", f"{links}/.", "/update-files") == (0, "", "")
    assert [nokv("cat", f"/update-files/{name}").out for name in ("newer", "older")] == [
        "edited",
        "",
    ]
    assert nokv("get", "-ru", "/update-links/.", files) == (0, "", "")
    assert [(files / name).is_symlink() for name in ("newer", "older")] == [False, True]


def test_update_copies_only_what_is_missing_or_newer(nokv, tmp_path: Path) -> None:
    source, copy = tmp_path / "source", tmp_path / "copy"
    source.mkdir()

    def write(path: Path, text: str, time_s: int) -> None:
        path.write_text(text)
        os.utime(path, (time_s, time_s))

    for name in ("same", "older", "newer", "longer"):
        write(source / name, "1", 100)
    assert nokv("put", "-ru", f"{source}/.", "/update") == (0, "", "")
    assert nokv("get", "-ru", "/update/.", copy) == (0, "", "")
    changes = {"same": 100, "older": 99, "newer": 101, "longer": 100, "missing": 1}
    for name, time_s in changes.items():
        write(source / name, "22" if name == "longer" else "2", time_s)
    assert nokv("put", "-ru", f"{source}/.", "/update") == (0, "", "")
    assert [nokv("cat", f"/update/{name}").out for name in changes] == ["1", "1", "2", "22", "2"]
    write(copy / "same", "3", 100)
    write(copy / "older", "3", 101)
    assert nokv("get", "-ru", "/update/.", copy) == (0, "", "")
    assert [(copy / name).read_text() for name in changes] == ["3", "3", "2", "22", "2"]
    assert nokv("snapshot", "create", "/update", "--name", "update", "--ttl", "1y").code == 0
    done = nokv("get", "-ru", "--at", "update", "/update/.", copy)
    assert (done.code, str(copy / "older") in done.err) == (0, True)
    assert nokv("snapshot", "delete", "update").code == 0


@pytest.mark.parametrize(
    ("target", "error"),
    [
        ("/refusing/file", "AlreadyExists"),
        ("/refusing/missing/file", "NotFound"),
        ("/refusing/file/file", "NotADirectory"),
        ("/refusing", "IsADirectory"),
    ],
)
def test_a_large_file_is_refused_before_its_upload(nokv, tmp_path, target, error) -> None:
    (large := tmp_path / "large").write_bytes(b"x" * ROOM_BYTES)
    stored: list[int] = []
    assert nokv("mkdir", "-p", "/refusing").code == 0
    with connect_sync(os.environ["NOKV_CLUSTER"]) as fs:
        fs.write_bytes("/refusing/file", b"")
        with pytest.raises(getattr(errors, error)):
            fs.put_file(large, target, if_absent=error == "AlreadyExists", progress=stored.append)
    assert not stored


def test_no_replace_uploads_no_file_that_exists(nokv, tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "once").write_bytes(b"x" * 100_000)
    assert nokv("put", "-n", tmp_path / "once", "/").code == 0
    monkeypatch.setattr(AsyncClient, "put_file", None)
    assert nokv("put", "-n", tmp_path / "once", "/").code == 1


@pytest.mark.parametrize("command", ["put", "get", "cp"])
@pytest.mark.parametrize("is_link", [True, False])
def test_a_link_in_the_target_is_not_written_through(
    nokv, tmp_path: Path, command, is_link
) -> None:
    top = f"/through-{command}-{is_link}"
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
        (tmp_path / name / f"{name}.pt").write_text(name)
        (tmp_path / name / "best").symlink_to(f"{name}.pt")
    if not is_link:
        (tmp_path / "new/best").unlink()
        (tmp_path / "new/best").write_text("new")
    assert nokv("publish", tmp_path, top).code == 0
    source, target = (tmp_path if command == local else top for local in ("put", "get"))
    done = nokv(command, "-r", f"{source}/new/best", f"{source}/new/new.pt", f"{target}/old")
    assert done.code == (0 if is_link else 1)
    names = ("old.pt", "new.pt", "best")
    found = [
        (tmp_path / "old" / name).read_text()
        if command == "get"
        else nokv("cat", f"{top}/old/{name}").out
        for name in names
    ]
    assert found == ["old", "new", "new" if is_link else "old"]


@pytest.mark.parametrize("size", [3, 5_000_000])
def test_a_tree_is_not_copied_through_a_link_to_a_file(nokv, tmp_path: Path, size: int) -> None:
    old, new, top = tmp_path / "old", tmp_path / "new", f"/through-{size}"
    for folder in (old, new):
        folder.mkdir()
    (old / "first").write_text("first")
    (old / "latest").symlink_to("first")
    (new / "latest").write_bytes(bytes(size))
    (new / "other").write_text("other")
    assert nokv("put", "-r", old, top).code == nokv("put", "-r", new, f"{top}-new").code == 0
    assert nokv("put", "-r", f"{new}/.", top).code == 1
    assert nokv("cat", f"{top}/first", f"{top}/other").out == "firstother"
    assert nokv("get", "-r", f"{top}-new/.", old).code == 1
    assert [(old / name).read_text() for name in ("first", "other")] == ["first", "other"]


def test_an_update_leaves_equal_links_alone(nokv, tmp_path: Path) -> None:
    (tmp_path / "current").symlink_to("./v1")
    nokv("mkdir", "/equal")
    inodes = set()
    for _ in range(2):
        assert nokv("put", "-ru", f"{tmp_path}/.", "/equal/.").code == 0
        assert nokv("get", "-ru", "/equal/.", tmp_path).code == 0
        (there,) = nokv("ls", "--json", "-l", "/equal").json()
        inodes.add((there["inode"], (tmp_path / "current").lstat().st_ino))
    assert len(inodes) == 1


def test_get_fails_if_a_publish_replaces_its_tree(nokv, tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "w").write_text("old")
    nokv("publish", tmp_path, "/flipped")
    download = GetTree._download

    async def late(tree, *rest) -> None:
        await tree.source.publish("/flipped", {"w": b"new"}, "replace")
        await download(tree, *rest)

    assert nokv("get", "-r", "/flipped", tmp_path / "calm").code == 0
    monkeypatch.setattr(GetTree, "_download", late)
    assert nokv("get", "-r", "/flipped", tmp_path / "mixed").code == 1


def test_names_keep_their_bytes_in_another_locale(nokv, tmp_path: Path) -> None:
    (tmp_path / "größe-実験").write_text("x")
    nokv("publish", tmp_path, "/local")
    command = [sys.executable, "-m", "nokv", "get", "-r", "/local", tmp_path / "out"]
    subprocess.run(command, env=os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0"}, check=True)
    assert (tmp_path / "out/größe-実験").read_text() == "x"
