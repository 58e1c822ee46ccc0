"""The owner follows the commands that `nokv run` prints, while programs watch the original."""

from __future__ import annotations

import re
import sys

import pytest
from tests.posix.conftest import Namespace
from tests.posix.test_merges import COMMAND, GIT, work
from tests.posix.test_runs import RUN, address, repo

__all__ = ["address", "repo", "work"]

pytestmark = [pytest.mark.fuse, pytest.mark.long]

WATCH = """
import ctypes, os, struct, subprocess, sys
libc = ctypes.CDLL(None)
fd = libc.inotify_init1(os.O_NONBLOCK)
paths = {libc.inotify_add_watch(fd, one.encode(), 4): one for one in ("src", "src/a")}
subprocess.run(sys.argv[1:], check=True, stdout=subprocess.DEVNULL, cwd="/")
data = os.read(fd, 65536)
while data:
    watch, mask, _, size = struct.unpack_from("iIII", data)
    if mask & 4:
        print(paths[watch] + ":" + data[16 : 16 + size].rstrip(bytes(1)).decode())
    data = data[16 + size :]
"""
"""Runs a command, and prints the watch and the name of each IN_ATTRIB."""


def in_repo(repo: Namespace, script: str) -> str:
    return repo.shell(f"{GIT}; exec 2>&1; cd $M/repo; {script}")


def printed(verb: str, output: str) -> str:
    return COMMAND + re.findall(rf"nokv( run --{verb} .*)", output)[0]


def test_ignored_files_neither_conflict_nor_vanish_unnamed(repo: Namespace) -> None:
    summary = in_repo(
        repo,
        f"""printf '.env\\n*.db\\n.aider*\\n' > .gitignore; echo mine | tee .env > dev.db
        git init -q; git add .; git commit -qm first
        {RUN} --name a -- sh -c 'echo 1 | tee b .env > .aider.md; rm dev.db'; echo 2 > .aider.md""",
    )
    assert ".env, dev.db" in summary
    assert ".aider.md" in in_repo(repo, printed("merge", summary))
    kept = in_repo(repo, f"{RUN} --merge-if-ok --skip-ignored -- touch new.db")
    in_repo(repo, f"{printed('discard', kept)} a")
    found = in_repo(repo, "cat b .env *.db .aider.md")
    assert found.split() == ["1", "mine", "mine", "2"]


def test_a_conflict_leads_to_the_branch(repo: Namespace) -> None:
    in_repo(
        repo,
        f"""git init -q; git add .; git commit -qm first
        {RUN} --name c -- sh -c 'echo 1 > b; git commit -qam agent'; echo 2 > b""",
    )
    in_repo(repo, printed("fetch", in_repo(repo, f"! {RUN} --merge c")))
    assert "agent" in in_repo(repo, f"{RUN} --discard c; git log --all --format=%s")


@pytest.mark.parametrize("work", [(), ("--cache-metadata",), ("--write-back",)], indirect=True)
def test_watchers_notice_a_merge_which_remains_the_only_change(work: Namespace) -> None:
    work.shell(f"""
        mkdir -p $M/repo/src; cd $M/repo; echo old | tee src/a src/b src/same
        {COMMAND} clone . ../copy; cd ../copy/src; sed -i s/old/new/ a; echo 1 | tee b c; sync .""")
    root = "/work"  # The folder of the namespace that is mounted at $M.
    events = watched(work, f"merge {root}/copy {root}/repo")
    assert events == {"src:", "src:a", "src:b", "src:c", "src/a:"}
    name = re.findall(r"merge\+\d+", work.shell(f"{COMMAND} snapshot list {root}/repo"))
    newest = max(name, key=lambda one: int(one[6:]))
    assert "src" not in work.shell(f"{COMMAND} diff {newest}")
    assert {"src:", "src:b", "src/a:"} <= watched(work, f"merge --undo {newest[6:]} {root}/repo")


def test_watchers_notice_an_accept_and_rollbacks(repo: Namespace) -> None:
    in_repo(repo, f"{COMMAND} snapshot create . --name s; {RUN} --name w -- sed -i s/old/n/ src/a")
    for words in "run --accept w", "rollback --copy /repo/src s", "rollback /repo s":
        assert {"src:", "src/a:"} <= watched(repo, words), words
        in_repo(repo, "echo more >> src/a")
    repo.nokv("snapshot", "delete", "s")


def watched(namespace: Namespace, words: str) -> set[str]:
    return set(in_repo(namespace, f"{sys.executable} -c '{WATCH}' {COMMAND} {words}").split())
