"""`nokv mv`, `rm` and others, used as people use the local ones."""

from __future__ import annotations

from collections.abc import Callable

from tests.unit.cli.conftest import Done


def test_a_name_of_the_same_file_remains(nokv: Callable[..., Done]) -> None:
    nokv("mkdir", "/same")
    nokv("put", __file__, "/same/a")
    assert nokv("ln", "/same/a", "/same/b").code == 0
    assert nokv("mv", "/same/a", "/same/b").code == 1
    assert nokv("ls", "/same").out == "a\nb\n"


def test_a_slash_means_a_directory(nokv: Callable[..., Done]) -> None:
    nokv("mkdir", "-p", "/slash/dir")
    nokv("put", __file__, "/slash/file")
    nokv("ln", "-s", "dir", "/slash/link")
    for command in (("rm",), ("rm", "-r"), ("rm", "--trash"), ("ls",)):
        assert nokv(*command, "/slash/file/").code == 1, command
    assert nokv("rm", "-r", "/slash/link/").code == 1
    assert nokv("mv", "/slash/file/", "/slash/other").code == 1
    assert nokv("ls", "/slash").out == "dir\nfile\nlink\n"
    assert nokv("mv", "/slash/dir/", "/slash/moved").code == 0
    assert nokv("rm", "-f", "/slash/absent/").code == 0
    assert nokv("rm", "-r", "/slash/moved/").code == 0


def test_a_dot_is_no_name(nokv: Callable[..., Done]) -> None:
    nokv("mkdir", "-p", "/dot/a/b")
    for command in (("rm", "-r", "/dot/a/."), ("rm", "-r", "/dot/*/."), ("mv", "/dot/a/.", "/x")):
        assert nokv(*command).code == 1, command
    assert nokv("ls", "/dot/a").out == "b\n"


def test_directories_move_into_a_view(nokv: Callable[..., Done]) -> None:
    nokv("mkdir", "-p", "/view/r", "/view/d/below")
    nokv("put", __file__, "/view/d/below/f")
    nokv("snapshot", "create", "/view/r", "--name", "r")
    assert nokv("rollback", "/view/r", "r").code == 0
    assert nokv("mv", "/view/d", "/view/r/").code == 0
    assert nokv("ls", "/view").out == "r\n"
    assert nokv("ls", "/view/r/d/below").out == "f\n"


def test_a_snapshot_of_a_renamed_directory(nokv: Callable[..., Done]) -> None:
    nokv("mkdir", "-p", "/renamed/a")
    nokv("snapshot", "create", "/renamed/a", "--name", "renamed")
    nokv("mkdir", "/renamed/a/new")
    nokv("mv", "/renamed/a", "/renamed/b")
    assert nokv("diff", "renamed").out == "A  new\n"
    nokv("rm", "-r", "/renamed/b")
    assert "nokv diff renamed" in nokv("diff", "renamed").err
    hint = nokv("rollback", "/renamed/b", "renamed").err.rpartition(": nokv ")[2]
    assert nokv(*hint.split()).code == 0
    assert nokv("ls", "/renamed").out == "b\n"


def test_errors_name_the_path(nokv: Callable[..., Done]) -> None:
    nokv("mkdir", "/named")
    nokv("put", __file__, "/named/f")
    assert "/named/f" in nokv("clone", "/named/f", "/named/g").err
    assert nokv("--timeout", "0", "ls").code == 2


def test_a_full_quota_allows_what_does_not_grow(nokv: Callable[..., Done]) -> None:
    nokv("mkdir", "-p", "/full/back/dir")
    nokv("put", __file__, "/full/back/dir/f")
    nokv("ln", "-s", "v1", "/full/latest")
    nokv("ln", "/full/back/dir/f", "/full/back/g")
    nokv("snapshot", "create", "/full/back", "--name", "full")
    nokv("rollback", "/full/back", "full")
    assert nokv("quota", "set", "/full", "--entries", "5").code == 0
    assert nokv("mkdir", "/full/more").code == 1
    assert nokv("ln", "-sf", "v2", "/full/latest").code == 0
    assert nokv("ln", "-f", "/full/back/dir/f", "/full/back/g").code == 0
    assert nokv("mv", "/full/back/dir", "/full/moved").code == 0
    assert nokv("ls", "-a", "/full").out == "back\nlatest\nmoved\n"
    assert nokv("ls", "-a", "/full/back").out == "g\n"
    assert nokv("ls", "/full/moved").out == "f\n"
