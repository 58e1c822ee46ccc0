"""`nokv rollback`, `clone` and `snapshot`, and the commands that their hints name."""

from __future__ import annotations

import io
import json
import shlex
import sys

import pytest

from nokv.errors import InvalidArgument, NotFound


@pytest.mark.parametrize("top", ["/undone/7", "/undone", "/"])
def test_the_hint_restores_a_removed_directory(nokv, top: str) -> None:
    name = f"undone-{len(top)}"
    nokv("mkdir", "-p", "/undone/7/d", "/undone/8")
    nokv("snapshot", "create", top, "--name", name)
    nokv("rm", "-r", "/undone/7")
    hint = nokv("rollback", "/undone/7", name).err.rpartition(": nokv ")[2]
    assert nokv(*hint.split()).code == 0
    assert nokv("ls", "/undone/7").out == "d\n"
    nokv("snapshot", "delete", name)
    nokv("rm", "-r", "/undone")


def test_a_rolled_back_directory_is_not_listed_as_a_copy(nokv) -> None:
    nokv("mkdir", "/original")
    nokv("snapshot", "create", "/original", "--name", "original")
    nokv("clone", "/original", "/copy")
    nokv("rollback", "/original", "original")
    rows = {one["path"]: one["rolled_back"] for one in nokv("workspace", "list", "--json").json()}
    assert (rows["/original"], rows["/copy"]) == (True, False)


def test_commands_in_hints_are_quoted(nokv) -> None:
    path = "/my runs/a b;c"
    nokv("mkdir", "-p", path)
    nokv("snapshot", "create", path, "--name", "spaced")
    hint = nokv("rollback", "/my runs", "spaced").err.rpartition("nokv clone")[2]
    assert path in shlex.split(hint)


def test_a_snapshot_without_a_name(nokv) -> None:
    nokv("mkdir", "/rollback-x")
    done = nokv("snapshot", "create", "--json", "/rollback-x")
    assert done.code == 0
    assert nokv("ls", "--at", done.json()[0]["name"], "/rollback-x").code == 0


def test_the_hint_for_a_removed_directory_restores_it(nokv) -> None:
    nokv("mkdir", "-p", "/removed/below")
    nokv("snapshot", "create", "/removed", "--name", "whole")
    nokv("rm", "-r", "/removed")
    hint = nokv("rollback", "/removed", "whole").err.rpartition("restore it: nokv ")[2]
    assert nokv(*hint.split()).code == 0
    assert nokv("ls", "/removed").out == "below\n"
    nokv("snapshot", "create", "/removed/below", "--name", "part")
    nokv("rm", "-r", "/removed")
    hint = nokv("rollback", "/removed/below", "part").err.rpartition("restore it: ")[2]
    assert nokv(*hint.split()[1:]).code == 0
    assert nokv("ls", "/removed").out == "below\n"


def test_a_rollback_reports_rights_that_it_changes(nokv) -> None:
    nokv("mkdir", "-m", "755", "/reopened")
    nokv("snapshot", "create", "/reopened", "--name", "reopened")
    assert "755" not in nokv("rollback", "/reopened", "reopened").err
    nokv("chmod", "700", "/reopened")
    assert "755" in nokv("rollback", "/reopened", "reopened").err


def test_the_hint_of_a_rollback_restores_a_part_of_a_snapshot(nokv) -> None:
    assert nokv("mkdir", "-p", "/entire/part/old").code == 0
    assert nokv("snapshot", "create", "/entire", "--name", "entire").code == 0
    assert nokv("mv", "/entire/part/old", "/entire/part/new").code == 0
    assert nokv("quota", "set", "/entire/part", "--entries", "77").code == 0

    def follow_hint(path: str) -> None:
        refused = nokv("rollback", path, "entire")
        assert refused.code == 1
        for command in refused.err.rpartition(": ")[2].split("&&"):
            assert nokv(*shlex.split(command)[1:]).code == 0

    follow_hint("/entire/part")
    assert nokv("ls", "/entire/part").out == "old\n"
    assert json.loads(nokv("quota", "get", "--json", "/entire/part").out)["entries_max"] == 77
    assert nokv("mv", "/entire", "/entire-renamed").code == 0
    assert nokv("rm", "-r", "/entire-renamed/part").code == 0
    follow_hint("/entire-renamed/part")
    assert nokv("ls", "/entire-renamed/part").out == "old\n"


def test_a_clone_onto_a_directory_suggests_a_path_in_it(nokv) -> None:
    nokv("mkdir", "-p", "/many/one")
    done = nokv("clone", "/many/one", "/many/")
    assert (done.code, done.err.split()[-1]) == (1, "/many/NAME")


def test_a_copy_from_a_snapshot_moves_the_present_contents_to_the_trash(nokv, reported) -> None:
    nokv("put", "--parents", __file__, "/copied/d/old")
    nokv("snapshot", "create", "/copied", "--name", "copied")
    nokv("mv", "/copied/d/old", "/copied/d/.new")
    nokv("mkdir", "/copied/later")
    for path, error in (
        ("/copied/later", NotFound),
        ("/elsewhere", NotFound),
        ("/copied/*", NotFound),
        ("/.", InvalidArgument),
    ):
        assert (nokv("rollback", "--copy", path, "copied").code, type(reported[-1])) == (1, error)
    assert nokv("rollback", "--copy", "/copied/d", "copied").code == 0
    assert nokv("rollback", "--copy", "/copied/d/old", "copied").code == 0
    assert (nokv("ls", "/copied").out, nokv("ls", "/copied/d").out) == ("d\nlater\n", "old\n")
    trashed = [one["path"] for one in nokv("trash", "list", "--json", "/copied").json()]
    assert trashed == ["/copied/d/.new"]


def test_a_rollback_warns_of_the_recent_files_that_it_affects(nokv) -> None:
    nokv("put", "--parents", __file__, "/busy/job/same")
    nokv("snapshot", "create", "/busy", "--name", "busy")
    nokv("put", "--parents", __file__, "/busy/job/new/log")
    assert nokv("rollback", "--missing", "/busy", "busy")[::2] == (0, "")
    done = nokv("rollback", "--copy", "--json", "/busy", "busy")
    assert done.json()[0]["removed"] == 1
    assert ("/busy/job/new/log" in done.err, "same" in done.err) == (True, False)
    done = nokv("rollback", "/busy", "busy")
    assert (done.code, "/busy/job/same" in done.err, "--copy" in done.err) == (0, True, True)


@pytest.mark.parametrize(
    ("flags", "answer", "is_back"),
    [((), "n", False), ((), "y", True), (("--yes",), "", True), (("--dry-run",), "", False)],
)
def test_missing_asks_on_a_terminal_before_it_mixes_two_times(
    nokv, monkeypatch, flags, answer, is_back
) -> None:
    name = f"mixed{answer}{''.join(flags)}"
    nokv("mkdir", "-p", f"/{name}/lost")
    nokv("snapshot", "create", f"/{name}", "--name", name)
    nokv("mv", f"/{name}/lost", f"/{name}/new")
    terminal = io.StringIO(answer)
    terminal.isatty = lambda: True
    monkeypatch.setattr(sys, "stdin", terminal)
    done = nokv("rollback", "--missing", *flags, f"/{name}", name)
    assert (done.code, f"/{name}/lost" in done.err) == (int(answer == "n"), True)
    assert ("lost" in nokv("ls", f"/{name}").out) == is_back


def test_only_a_copy_takes_several_paths_and_a_dry_run(nokv) -> None:
    paths = "/several/a", "/several/b"
    nokv("mkdir", "-p", *paths)
    nokv("snapshot", "create", "/several", "--name", "several")
    nokv("rmdir", *paths)
    assert nokv("rollback", *paths, "several").code == 2
    assert nokv("rollback", "--dry-run", "/several", "several").code == 2
    (done,) = nokv("rollback", *paths, "--copy", "--json", "several").json()
    assert tuple(one["path"] for one in done["changes"]) == paths


@pytest.mark.parametrize("name", ["file", "directory"])
def test_revert_acts_on_the_name_that_a_link_has_replaced(nokv, name) -> None:
    top = f"/linked-{name}"
    nokv("put", "--parents", __file__, f"{top}/d/config")
    nokv("snapshot", "create", top, "--name", top[1:])
    nokv("put", "--parents", pytest.__file__, f"{top}/e/config")
    before = nokv("cat", f"{top}/e/config").out
    link, target = ("d/config", "../e/config") if name == "file" else ("d", "e")
    nokv("rm", "-r", f"{top}/{link}")
    assert nokv("ln", "-s", target, f"{top}/{link}").code == 0
    assert nokv("revert", "--at", top[1:], f"{top}/d/config").code == int(name == "directory")
    assert nokv("cat", f"{top}/e/config").out == before
