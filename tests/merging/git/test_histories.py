"""Hypothesis runs real git on both sides, between merges, updates and undos."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from tests.merging.git.project import Project

pytestmark = [pytest.mark.fuse, pytest.mark.long]

COMMANDS = (
    *("commit {file} {n}", "git status", "git commit --amend -m {n}", "git commit -am {n}"),
    *("git checkout -B {name}", "git checkout {name}", "git checkout --detach"),
    *("git branch -f {name}", "git branch -D {name}", "git branch -M {name}"),
    *("git tag -f v-{name}", "git tag -fam {n} v-{name}", "git notes add -fm {n}"),
    *("echo {n} > {file}; git add {file}", "git rm -f {file}", "git reset", "git reset --hard @~"),
    *("echo {n} > {file}; git stash", "git stash pop", "git merge {name}", "git rebase {name}"),
    *(
        "git pack-refs --all",
        "git reflog expire --expire-unreachable=now --all; git gc --prune=now",
    ),
    "git checkout -B {name}; commit {file} {n}; git checkout -",
)

commands = st.builds(
    lambda text, file, name: text.format(file=file, name=name, n="$n"),
    *map(st.sampled_from, (COMMANDS, "ab", ("main", "x", "x/y"))),
)
work = st.lists(commands, max_size=4)
actions = st.sampled_from(["auto", "update", "undo", "branch"])


class State(NamedTuple):
    commits: set[str]
    """Those that a ref, a stash or HEAD keeps."""
    checkout: str
    """HEAD, its commit, and the index."""
    refs: str


def state_of(project: Project, path: str) -> State:
    commits, checkout, refs = project.run(
        path,
        """git fsck --full --no-dangling; stashes=$(git stash list --format=%H)
        git rev-list --all $stashes; echo =; cat .git/HEAD; git rev-parse -q --verify HEAD || true
        git ls-files -s; echo =; echo $stashes; git show-ref | grep -v /nokv/ || true""",
    ).split("=")
    return State(set(commits.split()), checkout, refs)


def run_all(project: Project, path: str, lines: list[str]) -> State:
    project.run(path, "\n".join(f"(n=$(date +%N); {one}) || true" for one in lines))
    return state_of(project, path)


@pytest.mark.timeout(20 * settings().max_examples)
@settings(max_examples=settings().max_examples // 2, phases=[Phase.generate])
@given(work, st.lists(st.tuples(work, st.just([]) | work, actions), min_size=1, max_size=4))
def test_no_commit_is_lost(new_project: Callable[[], Project], first, rounds) -> None:
    project = new_project()
    base = run_all(project, project.repo, first)
    project.begin()
    for number, (theirs, ours, action) in enumerate(rounds):
        source, target = [project.copy, project.repo][:: -1 if action == "update" else 1]
        given, before = run_all(project, source, theirs), run_all(project, target, ours)
        merge = partial(project.fs.merge, source, target, theirs="*")
        done = merge(git="branch" if action == "branch" else "auto")
        after = state_of(project, target)
        assert after.commits >= before.commits | (given.commits - base.commits)
        assert after.checkout in (before.checkout, given.checkout)
        if action == "branch":
            assert after[1:] == before[1:]
        elif not number and set(ours) <= {"git status"}:
            assert after[1:] == given[1:]
        base = given if done.id else base
        if action == "undo" and done.id:
            later = run_all(project, target, ours)
            project.fs.undo_merge(target, done.id, theirs="*")
            undone = state_of(project, target)
            assert undone.commits >= later.commits
            assert undone.checkout in (before.checkout, later.checkout)
            assert ours or undone[1:] == before[1:]
