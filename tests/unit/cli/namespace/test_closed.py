"""Commands on trees with directories that the caller may not read: they name them and go on."""

from __future__ import annotations

import os
import shlex
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from tests.unit.cli.conftest import Done

from nokv import connect_sync
from nokv.errors import PermissionDenied
from nokv.types.values import Caller

USER = 1000


@pytest.fixture
def as_user(loopback: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make /t with a closed directory, and run commands as another user."""
    monkeypatch.setenv("NOKV_CLUSTER", loopback)
    with connect_sync(caller=Caller()) as fs:
        fs.mkdir("/t")
        for name, mode in {"a": 0o755, "closed": 0o700, "open": 0o755}.items():
            fs.mkdir(f"/t/{name}", mode)
            fs.write_bytes(f"/t/{name}/f.txt", b"f")
        fs.mkdir("/home")
        fs.chown("/home", USER)
        monkeypatch.setattr("os.geteuid", lambda: USER)
        yield
        fs.remove_tree("/t")
        fs.remove_tree("/home")


@pytest.mark.usefixtures("as_user")
@pytest.mark.parametrize(
    "line",
    [
        "tree /t",
        "ls -R /t",
        "ls /t/**/f.txt",
        "ls /t/*/f.txt",
        "du -d 2 /t",
        "get -r /t copy",
        "cp -r /t /home/copy",
    ],
)
def test_a_closed_directory(
    nokv: Callable[..., Done], line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    done = nokv(*line.split())
    assert (done.code, done.err.count("nokv: ")) == (1, 1)
    assert "/t/closed" in done.err
    if line.startswith("get"):
        assert Path("copy/open/f.txt").read_text() == "f"
    elif line.startswith("cp"):
        assert nokv("cat", "/home/copy/open/f.txt").out == "f"
    else:
        assert "open" in done.out


@pytest.mark.usefixtures("as_user")
def test_walk_and_glob() -> None:
    closed: list[object] = []
    with connect_sync(caller=Caller(USER, USER)) as fs:

        def skip(error: OSError) -> None:
            assert isinstance(error, PermissionDenied)
            closed.append(error.filename)

        assert [path for path, _, _ in fs.walk("/t", onerror=skip)] == ["/t", "/t/a", "/t/open"]
        found = ["/t/a/f.txt", "/t/open/f.txt"]
        assert list(fs.glob("/t/**/*.txt", onerror=skip)) == list(fs.glob("/t/*/f*")) == found
        assert closed == ["/t/closed"] * 2
        with pytest.raises(PermissionDenied):
            list(fs.walk("/t/closed"))


@pytest.mark.usefixtures("as_user")
def test_a_closed_local_directory(nokv: Callable[..., Done]) -> None:
    """`put -r` copies the rest, as cp(1) does. Root could read everything."""
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder, "source")
        for name in ("closed", "open"):
            (source / name).mkdir(parents=True)
        (source / "open/link").symlink_to("target")
        (source / "closed").chmod(0)
        if os.getuid() == 0:
            os.chown(folder, USER, USER)
            os.seteuid(USER)
        try:
            done = nokv("put", "-r", source, "/home")
        finally:
            os.seteuid(os.getuid())
        (source / "closed").chmod(0o700)
    assert (done.code, done.err) == (1, f"nokv: {source}/closed: permission denied\n")
    assert nokv("ls", "-R", "/home/source").out.endswith("open:\nlink\n")


@pytest.mark.usefixtures("as_user")
def test_ls_goes_on_after_a_path_that_it_may_not_search(nokv: Callable[..., Done]) -> None:
    done = nokv("ls", "/t/closed/f.txt", "/t/open/f.txt")
    assert (done.code, done.out, done.err.count("nokv: ")) == (1, "/t/open/f.txt\n", 1)


@pytest.mark.usefixtures("as_user")
def test_a_clone_that_belongs_to_another_user_is_reported(nokv: Callable[..., Done]) -> None:
    assert nokv("mkdir", "/home/own").code == 0
    for source, is_foreign in (("/t/open", True), ("/home/own", False)):
        done = nokv("clone", source, f"/home/{is_foreign}")
        assert (done.code, bool(done.err)) == (0, is_foreign)


@pytest.mark.usefixtures("as_user")
@pytest.mark.parametrize("part", ["", "/kept", "/gone", "/gone/deep"])
def test_the_hint_of_a_rollback_restores_protected_data(nokv: Callable[..., Done], part) -> None:
    name = f"protected-{len(part)}{part[1:2]}"
    nokv("mkdir", "-p", "/home/raw/gone/deep")
    with connect_sync() as fs:
        fs.write_bytes("/home/raw/kept", b"old")
    nokv("chmod", "-R", "a-w", "/home/raw")
    nokv("snapshot", "create", "/home", "--name", name)
    nokv("chmod", "-R", "u+w", "/home/raw")
    nokv("rm", "-r", "/home/raw/gone")
    nokv("chmod", "a-w", "/home/raw")
    hint = nokv("rollback", f"/home/raw{part}", name).err.rpartition(": ")[2]
    for command in hint.split("&&"):
        assert nokv(*shlex.split(command)[1:]).code == 0
    with connect_sync(caller=Caller()) as fs:
        assert fs.stat("/home/raw").mode & 0o777 == 0o555
        assert fs.read_bytes("/home/raw/kept") == b"old"
        assert fs.exists("/home/raw/gone/deep") == (part != "/kept")
        fs.snapshots.delete(name)


@pytest.mark.usefixtures("as_user")
def test_get_resumes_in_a_write_protected_directory(nokv: Callable[..., Done]) -> None:
    nokv("mkdir", "-p", "/home/raw/done")
    nokv("chmod", "-R", "a-w", "/home/raw")
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder, "copy")
        try:
            if os.getuid() == 0:
                os.chown(folder, USER, USER)
                os.seteuid(USER)
            assert nokv("get", "-r", "/home/raw", copy).code == 0
            with connect_sync(caller=Caller()) as fs:
                fs.write_bytes("/home/raw/done/late", b"late")
            assert nokv("get", "-r", "/home/raw/.", copy).code == 1
            assert nokv("get", "-ru", "/home/raw/.", copy).code == 0
        finally:
            os.seteuid(os.getuid())
        assert (copy / "done/late").read_bytes() == b"late"
        assert (copy / "done").stat().st_mode & 0o777 == 0o555
