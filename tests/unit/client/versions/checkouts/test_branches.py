"""Copies with a branch of their own. Real git judges what they contain."""

import os
import shutil
from pathlib import Path

import pytest
from tests.unit.client.versions.checkouts.test_git import address, fs, sh

from nokv import errors

__all__ = ["address", "fs"]

PICTURE = """git status --porcelain --ignored; git symbolic-ref HEAD; git rev-parse HEAD
find . -name .git -prune -o -type f -print -exec cat {} ';' -o -type l -printf '%p %l\n' | sort"""


def inside(fs, run, script):
    """Run a script on the files of a copy, and store its `.git` and its new files at the top."""
    shutil.rmtree("../copy", ignore_errors=True)
    fs.get_tree(run.copy, "../copy")
    shown = sh(f"cd ../copy; {script}")
    fs.remove_tree(f"{run.copy}/.git")
    for name in {path.name for path in Path("../copy").iterdir()} - set(fs.listdir(run.copy)):
        fs.put_tree(f"../copy/{name}", f"{run.copy}/{name}")
    return shown


@pytest.mark.parametrize(
    "script",
    [
        "echo 2 > a; mkdir -p n/m; echo 2 | tee n/m/new staged; git add staged; rm d/b",
        pytest.param("git mv d e; rm a; mkdir a; touch a/x; ln -s e d", marks=pytest.mark.more),
        pytest.param("git update-index --split-index; chmod +x a; rm l", marks=pytest.mark.more),
        pytest.param("git switch -q --detach; git init -q inner", marks=pytest.mark.more),
        pytest.param(
            "git worktree add -q ../w; (cd ../w; commit a 2); commit a 3; git merge w || true",
            marks=pytest.mark.more,
        ),
    ],
)
def test_a_copy_equals_a_new_worktree_with_the_ignored_files(fs, script):
    sh(f"""mkdir d; echo 1 > d/b; ln -s a l; echo .env > .gitignore; git add .
        git commit -qm more; echo mine > .env; {script}""")
    owners = "git status --porcelain; cat .git/index | cksum; git for-each-ref; ls .git"
    before = sh(owners)
    run = fs.runs.start_checkout(".", branch="feature/x")
    assert (run.name, fs.runs.branch(run.name), sh(owners)) == ("feature-x", "feature/x", before)
    made = inside(fs, run, f"git fsck >&2; {PICTURE}; git worktree list | wc -l")
    assert made == sh(
        f"git worktree add -qb feature/x ../new; cp .env ../new; cd ../new; {PICTURE}; echo 1"
    )
    assert not fs.runs.fetch(run.name).commits


@pytest.mark.more
def test_submodules_begin_at_their_commits_and_new_rules_still_ignore(fs):
    sh("""git init -q ../sub; (cd ../sub; commit s 0); git submodule -q add ../sub
        git commit -qm sub; (cd sub; commit s 1; touch new)
        echo '.env*' > .gitignore; echo mine > '.env [1]'""")
    run = fs.runs.start_checkout(".", branch="fix")
    assert inside(fs, run, "git status --porcelain; cat sub/s .env*").split() == ["0", "mine"]


def test_a_repository_without_commits(fs):
    sh("rm -rf .git; git init -q")
    run = fs.runs.start_checkout(".", branch="fix")
    assert inside(fs, run, "ls; git symbolic-ref HEAD") == "refs/heads/fix"


def test_a_branch_must_be_new_and_valid(fs):
    sh("git branch a/b")
    for branch in "main", "a", "a/b/c":
        with pytest.raises(errors.AlreadyExists):
            fs.runs.start_checkout(".", branch=branch)
    for branch in "a..b", "-x", "HEAD", "@{-1}", "x y", "\udcff", "x\0":
        with pytest.raises(errors.InvalidArgument):
            fs.runs.start_checkout(".", branch=branch)
    with pytest.raises(errors.NotSupported):
        fs.runs.follow(fs.runs.start_checkout(".").name)


def test_only_refs_that_the_copy_has_left_alone_follow(fs):
    sh("for name in moved gone used; do git branch $name; done")
    run = fs.runs.start_checkout(".", branch="fix")
    inside(fs, run, "git branch -f moved @~; git branch -qD gone; git switch -q used; git gc -q")
    sh("""commit b 0; for name in moved gone used new; do git branch -f $name; done
        git update-ref refs/remotes/origin/main @; git tag -am one v1""")
    done = fs.runs.follow("fix")
    assert done == (("main", "new", "origin/main", "v1"), ("gone", "moved", "used"), ())
    assert fs.runs.follow("fix").moved == ()
    assert inside(fs, run, "git fsck >&2; git show v1:b; git switch -q fix") == "0"
    sh("commit b 1")
    assert fs.runs.follow("fix").moved == ("main", "used")
    assert inside(fs, run, "git fsck >&2; git show main:b") == "1"
    assert [one for one in fs.runs.fetch("fix").kept if "moved" not in one] == []


@pytest.mark.parametrize(
    "path",
    ["refs/heads/main", "objects/pack", "nokv-given-refs"]
    + [pytest.param(one, marks=pytest.mark.more) for one in ("", "refs/heads", "objects", "refs")],
)
def test_no_link_in_the_copy_is_followed(fs, path):
    run, outside = fs.runs.start_checkout(".", branch="fix"), f"/.nokv/run-{os.geteuid()}/outside"
    fs.copy_tree(f"{run.copy}/.git", outside)
    fs.snapshots.create(outside, "before")
    link = f"{run.copy}/.git/{path}".rstrip("/")
    (fs.remove_tree if fs.is_dir(link) else fs.unlink)(link)
    fs.symlink(f"{outside}/{path}", link)
    sh("commit b 0")
    try:
        fs.runs.follow("fix")
    except errors.NotSupported, errors.NotADirectory:
        assert path not in {"refs/heads/main", "nokv-given-refs"}
    assert not list(fs.diff("before"))


@pytest.mark.parametrize("place", ["fix", pytest.param("origin/fix", marks=pytest.mark.more)])
def test_the_commits_of_a_reviewer_are_named_and_continued(fs, place):
    sh("git init -q --bare ../remote; git remote add origin ../remote")
    run = fs.runs.start_checkout(".", branch="fix")
    fs.write_bytes(f"{run.copy}/a", b"agent")
    sh(dict(fs.runs.fetch("fix").next_steps)["push it"])
    assert fs.runs.follow("fix").reviewed == ()
    sh("git switch -q fix; commit review 0; git switch -q main")
    if place != "fix":
        sh("git push -q origin fix; git branch -qD fix")
    [ref] = fs.runs.follow("fix").reviewed
    assert inside(fs, run, f"git show {ref}:review") == "0"
    fs.write_bytes(f"{run.copy}/a", b"more")
    steps = dict(fs.runs.fetch("fix").next_steps)
    sh(f"{steps['join them']}; {steps['push it']}")
    assert sh("git -C ../remote show fix:review fix:a").split() == ["0", "more"]


def test_a_rebased_review_is_not_missing_and_can_be_pushed(fs):
    sh("git init -q --bare ../remote; git remote add origin ../remote")
    run = fs.runs.start_checkout(".", branch="fix")
    inside(fs, run, "commit work 0")
    sh(dict(fs.runs.fetch("fix").next_steps)["push it"])
    sh("git switch -q fix; echo 0 > review; git add .; git commit -qm review; git push -q")
    sh("git switch -q main; echo 0 > news; git add .; git commit -qm news")
    fs.runs.follow("fix")
    inside(fs, run, "git reset -q --hard origin/fix; git rebase -q main")
    assert fs.runs.follow("fix").reviewed == ()
    fetched = fs.runs.fetch("fix")
    assert fetched.warnings == ()
    sh(dict(fetched.next_steps)["push it"])
    assert sh("git -C ../remote show fix:review fix:news fix:work").split() == ["0"] * 3


def test_a_fetch_warns_if_the_copy_has_left_a_merged_commit(fs):
    run = fs.runs.start_checkout(".", branch="fix")
    inside(fs, run, "commit bad 0")
    assert fs.runs.fetch("fix").warnings == ()
    sh("git merge -q nokv/fix/work")
    inside(fs, run, "git reset -q --hard HEAD~; echo 0 > good; git add .; git commit -qm better")
    assert len(fs.runs.fetch("fix").warnings) == 1


def test_a_fetch_names_the_owners_uncommitted_files(fs):
    sh("for name in b gone same; do commit $name 0; done; echo mine | tee b note other; rm gone")
    run = fs.runs.start_checkout(".", "fix")
    inside(fs, run, "echo 1 | tee same new; git add same new b note gone; git commit -qm work")
    [warning] = fs.runs.fetch("fix").warnings
    assert warning.endswith(": b, gone, note")
