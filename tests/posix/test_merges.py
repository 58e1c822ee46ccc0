"""Merges into a directory of a mount, in which programs go on working."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator

import pytest
from tests.posix.conftest import NOKV, Namespace
from tests.posix.test_runs import RUN, address, repo

__all__ = ["address", "repo"]

pytestmark = pytest.mark.fuse

COMMAND = " ".join(NOKV)

GIT = """
    export GIT_AUTHOR_NAME=a GIT_AUTHOR_EMAIL=a@example.org GIT_CONFIG_GLOBAL=/dev/null
    export GIT_COMMITTER_NAME=a GIT_COMMITTER_EMAIL=a@example.org"""


@pytest.fixture
def work(namespace: Namespace, request: pytest.FixtureRequest) -> Iterator[Namespace]:
    """A mount of a workspace, with the options of the test."""
    namespace.nokv("workspace", "create", "/work")
    namespace.mount("--subdir", "/work", *request.param)
    yield namespace
    namespace.unmount()
    namespace.nokv("workspace", "delete", "/work")


@pytest.mark.more
@pytest.mark.mount(keep=1)
@pytest.mark.parametrize("work", [(), ("--cache-metadata",), ("--write-back",)], indirect=True)
def test_programs_in_the_target_go_on(work: Namespace) -> None:
    shown = work.shell(f"""
        mkdir -p $M/repo/src; cd $M/repo/src
        for name in edited replaced moved removed log; do echo old > $name; done
        {COMMAND} clone .. ../../copy > /dev/null
        (cd $M/copy/src; echo longer >> edited; sed -i s/old/new/ replaced
            mv moved there; rm removed; echo added > added)
        exec 3>> log 4< moved; echo before >&3; cat * > /dev/null; [ ! -e added ]
        {COMMAND} merge ../../copy .. > $M/out
        echo after >&3; cat <&4; exec 3>&- 4<&-
        [ ! -e removed ]; [ ! -e moved ]; grep . *
        {COMMAND} $(sed -n 's/^undo: nokv//p' $M/out) > /dev/null
        grep . *""")
    log = ["log:old", "log:before", "log:after"]
    merged = ["added:added", "edited:old", "edited:longer", *log, "replaced:new", "there:old"]
    undone = ["edited:old", *log, "moved:old", "removed:old", "replaced:old"]
    assert shown.split() == ["old", *merged, *undone]


@pytest.mark.more
@pytest.mark.mount(keep=1)
@pytest.mark.parametrize("option", ["", "--write-back"])
def test_a_command_is_merged_if_it_succeeds(repo: Namespace, option: str) -> None:
    merging = f"{RUN} {option} --merge-if-ok"
    script = f"echo new > src/a; echo other | {COMMAND} put - /repo/b"
    shown = repo.shell(f"cd $M/repo; {merging} -- sh -c '{script}'; cat src/a b; {RUN} --list")
    assert shown == "new\nother\n"
    maker = json.loads(repo.shell(f"cd $M/repo; {COMMAND} lineage --json src/a"))["maker"]
    assert (maker["kind"], maker["command"]) == ("merge", f"sh -c '{script}'")
    clash = f"echo 1 > b; echo 2 | {COMMAND} put - /repo/b"
    for name, command, code in (("x", "touch x; exit 7", 7), ("y", clash, 1), ("z", "touch z", 0)):
        done = repo.run("sh", "-c", f"cd $M/repo; {merging} --name {name} -- sh -c '{command}'")
        assert (done.returncode, f"--discard {name}" in done.stderr) == (code, True), done.stderr
    assert repo.shell(f"ls $M/repo; {RUN} --discard x y z") == "b\nsrc\nz\n"


@pytest.mark.mount
def test_the_recipes_of_0_3_0_for_git_work(repo: Namespace) -> None:
    shown = repo.shell(f"""{GIT}
        cd $M/repo; git init -q; git add .; git commit -qm first
        {RUN} --merge-if-ok -- sh -c 'touch alone; git add alone; git commit -qm alone'
        {RUN} --name a1 -- sh -c 'git mv b c; git commit -qm rename'
        {RUN} --name a2 -- sh -c 'echo a2 > src/a; git commit -qam edit'
        echo own > own; git add own; git commit -qm own
        {RUN} --merge a1 --git files | grep -q 'conflict.*git/index'
        {RUN} --merge a1 --ignore .git > /dev/null; git add -A; git commit -qm a1
        {COMMAND} clone /.nokv/run-0/a2 ../a2 > /dev/null
        git pull -q --no-rebase --no-edit ../a2; {COMMAND} rm -r ../a2
        git fsck --no-dangling; git status --short; git ls-files; cat src/a
        git log --format=%s --no-merges | sort; {RUN} --discard a1 a2""")
    subjects = ["a1", "alone", "edit", "first", "own"]
    assert shown.split() == ["alone", "c", "own", "src/a", "a2", *subjects]


@pytest.mark.mount
def test_a_mount_shows_the_snapshots_of_a_merge(repo: Namespace) -> None:
    repo.shell(f"cd $M/repo; {RUN} --merge-if-ok -- rm b")
    number = json.loads(repo.nokv("log", "--json", "/repo").splitlines()[0])["id"]
    shown = repo.shell(f"cd $M/.nokv/snapshots; ls merge+{number}.before; ls merge+{number}")
    assert shown.split() == ["b", "src", "src"]


SERVER = """
import sqlite3, subprocess, sys
server = sqlite3.connect("db", isolation_level=None)
server.execute("select * from t").fetchall()
print(subprocess.run(sys.argv[1:], capture_output=True).returncode)
server.execute("insert into t values(1)")
server.close()
print(sqlite3.connect("db").execute("pragma integrity_check").fetchone()[0])
"""


@pytest.mark.mount
@pytest.mark.parametrize("work", [(), ("--cache-metadata",), ("--write-back",)], indirect=True)
def test_an_open_database_is_not_merged(work: Namespace) -> None:
    script = "import sqlite3, sys; d = sqlite3.connect(sys.argv[1]); d.executescript(sys.argv[2])"
    sql = f"{sys.executable} -c '{script}; d.close()'"
    merge = f"{COMMAND} merge ../copy . --theirs db"
    shown = work.shell(f"""
        mkdir $M/repo; cd $M/repo; {sql} db 'pragma journal_mode=wal; create table t(a)'
        {COMMAND} clone . ../copy > /dev/null; {sql} ../copy/db 'create table u(a)'
        {sys.executable} -c '{SERVER}' {merge}
        {merge} > /dev/null; {sql} db 'select * from u'""")
    assert shown.split() == ["1", "ok"]
