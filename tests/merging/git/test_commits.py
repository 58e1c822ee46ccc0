"""Merges keep the commits of both sides (docs/reference/git.md)."""

from __future__ import annotations

import pytest
from tests.merging.git.project import FINGERPRINT, Project

import nokv
from nokv.client.versions.git import objects
from nokv.client.versions.merging import merger
from nokv.errors import (
    InvalidArgument,
    MergeConflict,
    NotSupported,
    PredicateFailed,
    QuotaExceeded,
)
from nokv.types.values import Caller

pytestmark = pytest.mark.fuse

STATE = "cat .git/HEAD; git status -s; git stash list; git show-ref | grep -v /nokv/"
PRUNE = "git reflog expire --expire=now --all; git gc -q --prune=now"
SHA256 = "rm -rf .git; git init -qb main --object-format=sha256; git add .; git commit -qm first"
SHALLOW = "commit c first; git rev-parse HEAD > .git/shallow; " + PRUNE
DELTAS = "for n in 1 2 3; do seq ${n}000 > n; git add n; git commit -qm first; done"
CLASH = "git checkout -qb x; commit a x; git checkout -q main; commit a y; git merge x || true"


@pytest.mark.more
@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("base", "theirs", "ours"),
    [
        ("", "", ""),
        ("git gc -q", f"{DELTAS}; git gc -q", ""),
        ("", f"{DELTAS}; git -c repack.useDeltaBaseOffset=false gc -q", ""),
        (SHA256, f"{DELTAS}; git gc -q", ""),
        (SHALLOW, "", ""),
        ("commit c first", "", f"git reset -q --soft HEAD~2; git commit -qm owner; {PRUNE}"),
        ("git update-index --index-version 4", "", ""),
        ("git update-index --split-index", "", ""),
    ],
)
def test_both_sides_commit(project: Project, base: str, theirs: str, ours: str) -> None:
    project.begin(f"commit a agent; {theirs}", f"commit b owner; {ours}", base)
    head = project.ours("git rev-parse HEAD; git ls-files -s")
    (found,) = project.merge().repositories
    is_rewritten = "reset" in ours  # so the commits can only be squashed
    assert (found.outcome, len(found.warnings), len(found.refs)) == ("branch", is_rewritten, 1)
    assert "agent" in [one.subject for one in found.commits]
    assert project.ours("git rev-parse HEAD; git ls-files -s") == head
    project.ours("export GIT_EDITOR='echo agent >'; " * is_rewritten + found.next_steps[1][1])
    assert project.subjects("--no-merges main") == {"agent", "owner"}
    assert project.ours("git status -s; git show HEAD:a HEAD:b").split() == ["agent", "owner"]
    assert not project.merge().id


@pytest.mark.more
@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("base", "theirs"),
    [
        ("", "git checkout -qb work; commit a agent; git tag -am v1 v1"),
        ("", "commit a agent; git gc -q"),
        ("", "echo 1 > a; git stash -q; echo 2 > a; git stash -q; echo 3 > a; git add a"),
        ("", "git checkout -q --detach; commit a agent"),
        ("", "git branch -m main other/name; touch d; git add -N d"),
        ("", "git worktree add -q ../tree; git sparse-checkout set --sparse-index x"),
        ("", CLASH),
        ("touch .git/gc.log.lock", "commit a agent"),
        (CLASH, "commit a solved"),
        (SHA256, "git rm -q b; commit a agent"),
        ("git update-index --index-version 4", "mkdir d; commit d/a 1; commit d/b 2"),
    ],
)
def test_the_target_follows(project: Project, base: str, theirs: str) -> None:
    project.begin(theirs, "git status -s; git update-index --force-write-index", base)
    before, done = project.ours(STATE), project.merge()
    assert all((one.outcome, one.refs) == ("followed", ()) for one in done.repositories)
    assert project.ours(STATE) == project.theirs(STATE)
    project.fs.undo_merge(project.repo, done.id)
    assert project.ours(f"git fsck --no-dangling; {STATE}") == before


@pytest.mark.long
@pytest.mark.parametrize(
    ("base", "theirs", "ours"),
    [
        ("", "commit a agent", "echo 1 > b; git add b"),
        ("", "commit a agent", "git checkout -qb mine"),
        ("", "commit a agent", "touch .git/index.lock"),
        ("", "commit a agent; touch .git/refs/heads/main.lock", ""),
        ("git branch side", "git checkout -q side", "git branch -qD side"),
        ("git branch side", "git pack-refs --all", "git branch -qD side"),
        ("", "git tag x; git pack-refs", "git tag x/y"),
        ("git branch s; commit a 1", "git branch -f s", "git worktree add -q ../tree s"),
    ],
)
def test_the_target_cannot_follow(project: Project, base: str, theirs: str, ours: str) -> None:
    project.begin(theirs, ours, base)
    state = "cat .git/HEAD; git ls-files -s; git show-ref | grep -v /nokv/"
    before = project.ours(state)
    project.merge()
    assert project.ours(state) == before


@pytest.mark.long
def test_a_tag_and_config_arrive_beside_a_commit(project: Project) -> None:
    project.begin("git status -s; git tag v1; git config a.b c", "commit b owner")
    project.merge()
    assert project.ours("git status -s; git tag; git config a.b") == "v1\nc"


@pytest.mark.long
def test_modes_of_objects_are_merged(project: Project) -> None:
    project.begin("chmod -R g+w .git")
    project.merge()
    assert project.ours("find .git ! -perm -g+w") == ""


@pytest.mark.long
def test_every_tip_is_kept_without_a_changed_file(project: Project) -> None:
    project.begin("""
        git checkout -qb 'é;$(x)/a.lockx'; commit a branch; git checkout -q --detach main
        commit a tag; git tag -am v1 v1; git checkout -q main
        for n in 1 2; do echo $n > a; git stash -qm $n; done
        git checkout -q --detach; git commit -q --allow-empty -m detached""")
    done = project.merge(git="branch")
    assert (bool(done.id), done.changes, len(done.repositories[0].refs)) == (True, (), 5)
    project.theirs("git commit -q --allow-empty --amend -m amended")
    project.merge(git="branch")
    project.ours(PRUNE)
    assert {"branch", "tag", "On main: 1", "On main: 2", "detached", "amended"} < project.subjects()


@pytest.mark.long
def test_following_keeps_what_it_drops(project: Project) -> None:
    project.begin("git reset -q --hard HEAD~; commit a agent", base="commit b owner")
    project.merge()
    project.ours(PRUNE)
    assert (project.subjects("main"), project.subjects()) == ({"agent"}, {"agent", "owner"})


@pytest.mark.more
@pytest.mark.long(keep=1)
@pytest.mark.parametrize("later", ["git branch keep", "commit b owner", "git gc -q"])
def test_an_undo_removes_hooks_and_no_commit(project: Project, later: str) -> None:
    project.begin("commit a agent; touch .git/hooks/pre-push; git config a.b c")
    done = project.merge()
    assert project.ours(f"ls .git/hooks; git config a.b; {later}") == "pre-push\nc"
    project.fs.undo_merge(project.repo, done.id)
    assert project.ours(f"git fsck; ls .git/hooks; ! git config a.b; cat a; {PRUNE}") == "0"
    assert "agent" in project.subjects()


@pytest.mark.long
def test_an_update_does_not_rewind_the_clone(project: Project) -> None:
    project.begin("commit a agent")
    project.merge(git="branch")
    project.ours("commit b owner")
    assert not project.fs.merge(project.repo, project.copy).ignored
    assert project.theirs("git fsck; git log -1 --format=%s; cat b").split() == ["agent", "owner"]
    assert "owner" in project.theirs("git log --all --format=%s")


@pytest.mark.long
def test_a_user_updates_a_clone_of_roots_repository(project: Project) -> None:
    project.begin("chown 1000 .", "commit b owner")
    with nokv.connect_sync(project.address, caller=Caller(1000, 1000)) as fs:
        fs.merge(project.repo, project.copy)
    assert project.theirs("chown 0 .; git fsck; git status -s; git log -1 --format=%s") == "owner"


@pytest.mark.long
def test_root_leaves_the_repository_to_its_owner(project: Project) -> None:
    project.begin("commit a agent", "chown -R 1000:1001 .git")
    project.fs.merge(project.copy, project.repo, git="branch")
    assert project.ours("ls .git/refs/remotes/nokv; find .git -uid 0 -o -gid 0") == "copy"


@pytest.mark.long
def test_a_refused_merge_adds_nothing(project: Project) -> None:
    project.begin("commit a agent; mkdir d; seq 99999 > d/large", "echo 1 > a")
    project.refused(MergeConflict)
    project.refused(InvalidArgument, git="other")
    before = project.ours(FINGERPRINT)
    seen = project.fs.merge(project.copy, project.repo, ours="a", dry_run=True).expect
    assert project.ours(FINGERPRINT) == before
    for mode in ("branch", "files"):
        project.refused(PredicateFailed, ours="a", expect=seen, git=mode)
    project.theirs("git commit -q --amend -m other")
    project.refused(PredicateFailed, ours="a", expect=seen)
    with pytest.raises(PredicateFailed):
        project.fs.workspaces.delete(project.copy, expect=seen)
    project.namespace.nokv("quota", "set", project.repo, "--bytes", "100KiB")
    project.refused(QuotaExceeded, ours="a")
    project.merge(ours="a", ignore=["d", ".git"])
    assert project.ours(FINGERPRINT) == before


@pytest.mark.long
@pytest.mark.parametrize("race", ["git checkout -qb mine; commit b owner", "git repack -qad"])
def test_the_owner_runs_git_during_the_merge(project: Project, race: str, monkeypatch) -> None:
    project.begin("commit a agent")
    send, races = merger._Attempt._send, [race]

    def send_late(self, op):
        if not op.dry_run and races:
            project.ours(races.pop())
        return send(self, op)

    monkeypatch.setattr(merger._Attempt, "_send", send_late)
    project.fs.merge(project.copy, project.repo)
    assert (races, project.ours("git fsck; git diff --cached")) == ([], "")
    assert "agent" in project.subjects()


@pytest.mark.long
@pytest.mark.parametrize(
    ("base", "theirs"),
    [
        ("echo $M/first/.git/objects > .git/objects/info/alternates", "git gc -q"),
        ("", SHALLOW),
        ("", "seq 9999 > n; git add n; git commit -qm large"),
    ],
)
def test_what_is_not_parsed_is_merged_by_files(project, base, theirs, monkeypatch) -> None:
    monkeypatch.setattr(objects, "OBJECT_BYTES_MAX", 9999)
    project.begin(f"commit a agent; {theirs}", base=base)
    project.refused(NotSupported, git="branch")
    done = project.merge()
    assert (done.repositories[0].outcome, project.ours(STATE)) == ("files", project.theirs(STATE))
    project.ours("git branch keep")
    project.fs.undo_merge(project.repo, done.id)
    assert project.ours("git fsck --no-dangling; git status -s; cat a") == "0"


@pytest.mark.long
@pytest.mark.parametrize("mode", ["auto", "branch"])
def test_submodules(project: Project, mode: str) -> None:
    add = "git submodule -q add file://$M/first"
    work = "(cd lib/old; commit a inner; git config core.pager x); git add lib; commit a outer"
    project.begin(f"{add} lib/new; {work}", base=f"{add} lib/old; git commit -qm first")
    paths = [one.path for one in project.merge(git=mode).repositories]
    assert paths == [".git/modules/lib/new", ".git/modules/lib/old", ".git"]
    inner = project.ours("cd lib/old; git fsck; git log --all --format=%s; git config -l")
    assert ("inner" in inner, "pager" in inner) == (True, mode == "auto")
    assert project.ours("cd lib/new; git fsck; git status -s; git ls-files").split() == [*"abc"]


@pytest.mark.long
def test_a_repository_moves_and_disappears_whole(project: Project) -> None:
    project.begin("mv x y; cd y; commit a agent", "cd x; commit b owner", "cp -r $M/first x")
    project.merge()
    assert len(project.ours("cd y; git fsck; git rev-list --all").split()) == 3
    project.theirs("rm -rf y")
    project.refused(MergeConflict)


@pytest.mark.long
@pytest.mark.parametrize("mode", ["auto", "branch"])
def test_files_of_git_lfs_are_only_added(project: Project, mode: str) -> None:
    store = r"""
        p=.git/lfs/objects/$(echo {0} | sha256sum | sed -E 's,(..)(..)\w*,\1/\2/&,; s, .*,,')
        mkdir -p $(dirname $p); echo {0} > $p"""
    project.begin(f"rm -r .git/lfs; commit a agent; {store.format(2)}", base=store.format(1))
    project.merge(git=mode)
    assert project.ours("cat .git/lfs/objects/*/*/* | sort") == "1\n2"
    project.theirs(f"{store.format(3)}; echo other > $p")
    project.refused(InvalidArgument, git="branch")


@pytest.mark.long
def test_contents_that_no_file_shows_are_named(project: Project) -> None:
    project.begin("""commit a agent; commit hidden 1; rm hidden; commit secret 1
        echo 1 > staged; git add staged; echo 2 > staged""")

    def named(**options) -> set[str]:
        (found,) = project.fs.merge(
            project.copy, project.repo, dry_run=True, **options
        ).repositories
        assert found.is_partial == (found.outcome == "branch")
        return {
            path for one in found.warnings for path in one.partition(": ")[2].split(", ") if path
        }

    assert named() == {"hidden", "staged"}
    assert named(git="branch", ignore="secret") == {"secret", "staged"}
    project.merge(git="branch", ignore="secret")
    project.theirs("commit a again; echo 3 > staged; git add staged; echo 4 > staged")
    assert named(git="branch") == {"secret", "staged"}


@pytest.mark.long
def test_a_repair_arrives(project: Project) -> None:
    project.begin("rm .git/packed-refs", base="echo text > .git/packed-refs")
    project.merge()
    assert project.ours(STATE) == project.theirs(STATE)


@pytest.mark.more
def test_no_next_step_drops_the_branch_on_which_the_copy_began(project: Project) -> None:
    project.begin("commit a agent", "git switch -q main", "git switch -qc feature; commit d mine")
    (found,) = project.merge(git="branch").repositories
    project.ours(f"export GIT_EDITOR='echo x >'; {found.next_steps[1][1]}; git merge feature")
    assert project.ours("cat a d").split() == ["agent", "mine"]
