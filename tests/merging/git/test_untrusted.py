"""Nothing that makes git run a command arrives from an untrusted copy, and nothing is damaged."""

from __future__ import annotations

from contextlib import suppress

import pytest
from tests.merging.git.project import FINGERPRINT, Project

from nokv.client.versions.merging import file_conflicts
from nokv.errors import InvalidArgument, MergeConflict, NotPermitted, NotSupported

pytestmark = pytest.mark.fuse

PLANT = r"""plant() { mkdir -p $1/hooks; echo planted > $1/hooks/pre-commit
    printf '[core]\npager = planted\n' >> $1/config; }
    """
WRITE = "git hash-object -w --literally --stdin -t"
OBJECT = "object() { echo .git/objects/$(git rev-parse $1 | sed 's,..,&/,'); }; "


def confined(project: Project, theirs: str, base: str = "") -> None:
    """Let a script work in a copy that is marked as sandboxed."""
    project.ours(PLANT + base)
    run = project.fs.runs.start(project.repo, project.repo.split("/")[1], sandboxed=True)
    project.fs.rename(run.copy, project.copy)  # where the mount shows it
    project.theirs(PLANT + theirs)


def planted(project: Project) -> str:
    """Return the links, pointers and planted files in all repositories of the target."""
    return project.ours(r"""find . -name .git ! -type d -o -path '*/.git/*' -type l
        find . -path '*/.git/*' -type f | xargs grep -l planted || true""")


@pytest.mark.more
@pytest.mark.long(keep=1)
@pytest.mark.parametrize("mode", [None, "auto"])
@pytest.mark.parametrize(
    "script",
    [
        "plant .git",
        "echo planted > .git/commondir; echo planted > .git/objects/info/alternates",
        "mkdir .git/rebase-merge; echo exec planted > .git/rebase-merge/git-rebase-todo",
        "ln -sf ../config .git/logs/HEAD",
        "ln .git/config notes; echo '#planted' >> notes",
        "rmdir .git/hooks; mv bare/hooks .git/hooks",
        "mv bare .git/logs/refs/x",
        "git init -q new; plant new/.git; git -C new remote add x ext::planted",
        "mkdir new; echo 'gitdir: ../bare' > new/.git",
        "mkdir new; ln -s ../bare new/.git",
        "mkdir -p new/.git; plant new/.git",
        "rm -rf .git",
        "rm -rf .git; echo 'gitdir: bare' > .git",
        "mv .git old; ln -s bare .git",
        "mv .git old; mv bare .git",
        "rm -rf .git; git init -q; plant .git",
        "mkdir new; mv .git new; plant new/.git",
        "echo planted > .git/HEAD",
        "echo planted > .git/index",
        "echo planted > .git/logs/refs/config",
        f"{OBJECT} echo 5 > b; git add b; rm -f $(object :b)",
        f"{OBJECT} old=$(object HEAD); git commit -q --amend -m new; rm -f $old",
        "git rev-parse HEAD:a > .git/refs/heads/x",
        "git rev-parse HEAD > .git/refs/remotes",
        "chmod 777 .git .git/hooks",
    ],
)
def test_the_working_files_arrive_alone(project: Project, script: str, mode: str | None) -> None:
    confined(project, f"commit a agent; {script}", "git init -q --bare bare; plant bare")
    project.merge(git=mode)
    assert (planted(project), project.ours("cat a; stat -c %a .git")) == ("", "agent\n755")
    assert "first" in project.ours("git log --format=%s " + ("--all" if mode else "-1"))


@pytest.mark.long
@pytest.mark.parametrize("mode", [None, "auto"])
@pytest.mark.parametrize(
    ("base", "script"),
    [
        ("git init -q --bare bare; plant bare", "mkdir new; mv bare new/.git"),
        ("", "git init -q new; ln new/.git/config new/notes"),
        ("", "git clone -q --shared . new"),
        ("", "commit a agent; mkdir .git/reftable"),
    ],
)
def test_detours_are_refused(project: Project, base: str, script: str, mode: str | None) -> None:
    confined(project, script, base)
    project.refused(NotSupported, git=mode)


@pytest.mark.long
def test_a_repository_in_a_new_workspace_is_refused(project: Project) -> None:
    confined(project, "")
    project.fs.workspaces.create(f"{project.copy}/space")
    project.theirs("git init -q space/deep/new")
    project.refused(NotSupported)
    project.refused(NotSupported, ignore=".git")


@pytest.mark.more
@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    "damage",
    [
        "cp -f $(object HEAD:b) $(object HEAD:a)",
        "rm -f $(object HEAD:a)",
        "git gc -q; truncate -s 150 .git/objects/pack/*.pack",
        "git gc -q; truncate -s 1040 .git/objects/pack/*.idx",
        "echo text > .git/packed-refs",
        f"echo text | {WRITE} commit > .git/refs/heads/x",
        f'git cat-file -p @ | sed "1s/ .*/ $(git rev-parse @:b)/" | {WRITE} commit',
        f"git cat-file tree @ | sed 's/100644 c/40000 c/' | {WRITE} tree",
        "git init -q new; plant new/.git/logs/refs/x",
    ],
)
def test_damaged_commits_are_refused(project: Project, damage: str) -> None:
    confined(project, f"{OBJECT} commit a agent; {damage}")
    project.refused(InvalidArgument)
    project.merge(ignore=".git")


@pytest.mark.long
def test_damage_that_no_commit_needs_is_left_behind(project: Project) -> None:
    forge = "cp -f $(object HEAD:a) $(object HEAD:b)"
    forge += "; : > $(object $(seq 3 | git hash-object -w --stdin))"
    confined(project, f"{OBJECT} commit a agent; {forge}")
    project.merge(git="auto")
    assert project.ours("git show HEAD:a HEAD:b") == "agent\n0"


@pytest.mark.long
def test_a_new_repository_keeps_its_remote(project: Project) -> None:
    url = "https://example.org/team/lib.git"
    confined(project, f"git clone -q . new; cd new; git remote set-url origin {url}; commit a 1")
    (found,) = project.merge().repositories
    assert (found.outcome, found.is_partial, len(found.commits)) == ("new", False, 2)
    shown = project.ours("cd new; git fsck; git status -sb; git remote get-url origin")
    assert shown.splitlines() == ["## main...origin/main [ahead 1]", url]


@pytest.mark.long
@pytest.mark.parametrize("script", ["rm -rf x", "rm -rf x; touch x", "rm -rf x/y/.git"])
def test_branch_removes_no_repository(project: Project, script: str, monkeypatch) -> None:
    monkeypatch.setattr(file_conflicts, "LISTED_MAX", 1)
    confined(project, script, "mkdir x; cp -r $M/first x/y")
    with suppress(NotSupported, MergeConflict):
        project.merge(theirs="*")
    assert project.ours("git --git-dir x/y/.git log --format=%s") == "first"


@pytest.mark.long
def test_hooks_need_force(project: Project) -> None:
    confined(project, "commit a agent; plant .git")
    project.refused(NotPermitted, git="files")
    project.refused(NotPermitted, theirs=".git")
    project.merge(git="files", force=True)
    assert planted(project)


@pytest.mark.more
@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("mv .git/hooks tools", "echo planted > tools/pre-commit"),
        ("mv .git old; git init -q", "rm -rf old"),
        ("mv .git/refs/heads heads", "rm heads/main"),
        ("mkdir new; mv .git new", "cd new; commit d agent"),
        ("ln .git/config notes", "echo '#planted' >> notes"),
    ],
)
def test_a_second_merge_does_not_follow_an_inode_into_git(project, first, second) -> None:
    confined(project, first)
    before = project.ours(FINGERPRINT)
    project.merge()
    project.theirs(second)
    project.merge(git="auto")
    assert project.ours(FINGERPRINT) == before
    project.ours(f"diff -r -x .git . $M{project.copy}")


@pytest.mark.long
@pytest.mark.parametrize(
    ("base", "theirs", "ours"),
    [
        ("ln b .git/hooks/pre-push", "echo planted >> b", ""),
        ("echo 'gitdir: ../r/.git' > n", "git init -q r; mkdir d; mv n d/.git", "echo other > n"),
    ],
)
def test_a_working_file_does_not_become_one_of_git(project, base, theirs, ours) -> None:
    confined(project, theirs, base)
    project.ours(ours)
    with suppress(MergeConflict):
        project.merge(theirs="*")
    assert not planted(project)
