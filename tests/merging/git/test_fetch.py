"""A fetch gives the work of a private copy as a branch (docs/reference/git.md)."""

import random

import pytest
from tests.merging.git.test_commits import PRUNE, SHA256, SHALLOW

from nokv.errors import InvalidArgument, NotSupported

pytestmark = pytest.mark.fuse

UNTOUCHED = "find . -type f | grep -v 'objects/\\|remotes/nokv/' | sort | xargs -d '\\n' cksum"
CRLF = r"""printf '1\r\n' | tee a c 'd e'; printf '\1\r\n' > b; printf '1\r\n\32' > dos"""
ADDED = "git add -A 2>/dev/null; git write-tree"


def begin(project, theirs, base=""):
    project.ours(base)
    run = project.fs.runs.start(project.repo, sandboxed=True)
    project.private = run.copy
    work(project, theirs)
    return run.name


def work(project, script):
    """Run a script in the private copy, whose own path the mount hides."""
    project.fs.rename(project.private, project.copy)
    found = project.theirs(script)
    project.fs.rename(project.copy, project.private)
    return found


def fetch(project, name):
    before = project.ours(UNTOUCHED)
    found = project.fs.runs.fetch(name)
    assert project.ours(f"git fsck --strict --no-dangling && {UNTOUCHED}") == before
    return found


def files(project, found):
    return set(project.ours(f"git ls-tree -r --name-only {found.ref}").split())


@pytest.mark.more
def test_git_merges_commits_and_uncommitted_work(project):
    base = "commit .gitignore .env; echo mine | tee .env note c"
    name = begin(project, "commit a agent; echo 1 | tee .env new; rm b", base)
    with project.fs.runs.working(name):
        found = fetch(project, name)
    assert (found.has_uncommitted, len(found.commits), found.warnings) == (True, 2, ())
    project.ours(f"commit d owner; {dict(found.next_steps)['merge it']}")
    assert project.ours("git status -s; cat a new .env; ls").split() == [
        *("M", "c", "??", "note", "agent", "1", "mine", "a", "c", "d", "new", "note")
    ]


@pytest.mark.more
def test_later_fetches_lose_no_tip(project):
    name = begin(project, "git switch -qc side; commit a side; git switch -q main; echo 1 > b")
    first = fetch(project, name)
    assert fetch(project, name) == first
    work(project, "echo 2 > b")
    second = fetch(project, name)
    project.ours(PRUNE)
    work(project, "commit b 3")
    last = fetch(project, name)
    project.ours(f"{PRUNE}; git show {first.commit} {second.commit}")
    assert not last.has_uncommitted
    assert {"side", "3"} < project.subjects()
    push = dict(last.next_steps)["push it"]
    assert project.ours(f"git init -q --bare origin; {push}; git -C origin show {name}:b") == "3"


@pytest.mark.more
@pytest.mark.parametrize(
    ("base", "theirs"),
    [
        (SHA256, "mkdir d; mv a d; chmod +x b; ln -s /etc/passwd link; mkfifo pipe"),
        (SHALLOW, "commit a 1; commit d 1; echo 0 > a; rm d"),
        ("rm -rf .git a b c; git init -q", "echo 1 > \"$(printf 'a \\377')\""),
        ("mkdir d; commit d/x 1; commit .gitignore d/", "echo 2 | tee d/x d/y"),
        ("commit .gitattributes '* text=auto'", "printf '1\\r\\n' > a; printf '\\0\\r\\n' > b"),
        ("commit .gitattributes '* text=auto'", CRLF),
        ("commit .gitattributes '[attr]t text\n[attr]u t\n[ab] u\nb binary\nc text binary'", CRLF),
        (r"""commit .gitattributes '"d e" text\n"[a]" text\n"b text'""", CRLF),
        ("commit .gitattributes 'a crlf\nb crlf=input\nc -crlf eol=lf\nd* text=no'", CRLF),
        (
            "touch $(seq 200); git add .; git commit -qm many; git update-index --split-index",
            """git config splitIndex.maxPercentChange 100; echo '[ab]' > .gitignore
            echo 1 | tee a b; git add b; git rm -q --cached a; git rm -q 1??""",
        ),
        ("git config core.filemode false", "chmod +x a"),
        ("mkdir d e; commit d/x 1; commit e/x 1", "git sparse-checkout set d; echo 2 > d/x"),
        ("", "mkdir cache; echo '*' > cache/.gitignore; echo 1 | tee cache/x a"),
    ],
)
def test_the_tree_is_that_of_git_add(project, base, theirs):
    found = fetch(project, begin(project, theirs, base))
    assert project.ours(f"git rev-parse {found.ref}^{{tree}}") == work(project, ADDED)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("seed", range(30))
def test_random_changes(project, seed):
    rng = random.Random(seed)

    def script(*more):
        steps = ["echo {2} > {0}", "mkdir -p {0}; echo {2} > {0}/d", "rm -r {0}", "mv -T {0} {1}"]
        steps += ["rm -r {0}; echo {2} > {0}", "rm {0}; mkdir {0}; echo > {0}/a", "ln -sT x {0}"]
        paths = ["a", "d", "e", "a/d", "d/a", "d/d", "d/e", "d.e"]
        chosen = (rng.choice([*steps, *more]).format(*rng.sample(paths, 2), n) for n in range(12))
        return f"set +e; {'; '.join(chosen)}; true"

    commit = "git add -A; git commit -qm x"
    base = f"{script()}; echo e/ > .gitignore; {commit}"
    found = fetch(project, begin(project, script(commit), base))
    assert project.ours(f"git rev-parse {found.ref}^{{tree}}") == work(project, ADDED)


@pytest.mark.more
def test_only_the_owner_decides_what_is_ignored(project, tmp_path, monkeypatch):
    (tmp_path / "git").mkdir()
    (tmp_path / "git/ignore").write_text("*.key\n")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    theirs = "rm .gitignore; echo 1 | tee .env x.key; git add .env"
    name = begin(project, theirs, "commit .gitignore .env")
    assert files(project, fetch(project, name)) == {"a", "b", "c"}
    work(project, "git commit -qm 1; git rm -q .env; git commit -qm 2")
    assert [one.rpartition(": ")[2] for one in fetch(project, name).warnings] == [".env"]


@pytest.mark.more
def test_filtered_files_and_other_repositories_are_named(project):
    theirs = "echo '*.bin filter=lfs' > .gitattributes; git init -q sub; echo 1 | tee x.bin sub/x"
    found = fetch(project, begin(project, theirs))
    assert files(project, found) == {".gitattributes", "a", "b", "c"}
    assert {one.rpartition(": ")[2] for one in found.warnings} == {"x.bin", "sub/"}


@pytest.mark.more
@pytest.mark.parametrize(
    ("theirs", "error"),
    [
        ("commit a 1; rm .git/objects/$(git rev-parse @:a | sed 's|..|&/|')", InvalidArgument),
        ("mv .git other; ln -s other .git", NotSupported),
    ],
)
def test_a_damaged_copy_adds_nothing(project, theirs, error):
    name, before = begin(project, theirs), project.ours("find .git")
    with pytest.raises(error):
        project.fs.runs.fetch(name)
    assert project.ours("find .git") == before


@pytest.mark.more
def test_the_owners_private_work_stays_out_of_the_branch(project):
    base = "git update-index --assume-unchanged b; echo mine | tee a b note; ln -s a link"
    theirs = (
        "git stash -uq; git stash pop -q; echo mine2 > b; git rm -q --cached c; echo c > .gitignore"
    )
    found = fetch(project, begin(project, theirs, base))
    changes = project.ours(f"git diff --no-renames --name-status HEAD {found.ref}").split()
    assert (changes, len(found.warnings)) == (["A", ".gitignore", "D", "c"], 1)


@pytest.mark.more
@pytest.mark.parametrize("then", ["git commit -qam up", "true"])
def test_the_commits_of_a_submodule_arrive(project, then):
    base = "git -c protocol.file.allow=always submodule -q add $PWD in/lib; git commit -qm lib"
    found = fetch(project, begin(project, f"(cd in/lib; commit a agent); {then}", base))
    script = f"git merge -q {found.ref}; git submodule -q update --no-fetch; cat in/lib/a"
    assert (project.ours(script), len(found.warnings)) == ("agent", 1)


@pytest.mark.more
def test_rules_that_a_sparse_checkout_omits_count_too(project):
    base = "mkdir d; commit d/x 1; commit .gitignore .env; git sparse-checkout set --no-cone /d/"
    found = fetch(project, begin(project, "echo 2 | tee d/.env d/y a", base))
    assert project.ours(f"git diff --name-only HEAD {found.ref}") == "d/y"
    assert [one.rpartition(": ")[2] for one in found.warnings] == ["a"]


@pytest.mark.more
@pytest.mark.parametrize("then", ["true", "git add -A; git commit -qm all"])
def test_a_second_merge_brings_what_the_agent_has_taken_back(project, then):
    name = begin(project, "echo bad | tee -a a b debug", "echo mine > b")
    merge = dict(fetch(project, name).next_steps)["merge it"]
    project.ours(f"git checkout -q b; {merge}; commit d owner")
    work(project, "echo 0 > a; echo mine > b; rm debug")
    fetch(project, name)
    work(project, f"echo good > c; {then}")
    found = fetch(project, name)
    project.ours(f"{merge} --no-edit")
    assert project.ours("ls; cat a b c").split() == ["a", "b", "c", "d", "0", "mine", "good"]
    assert fetch(project, name).commit == found.commit


@pytest.mark.more
def test_a_second_push_continues_the_first_but_only_for_the_same_copy(project):
    name = begin(project, "echo 1 > a", "git init -q --bare .git/far; git remote add far .git/far")
    push = dict(fetch(project, name).next_steps)["push it"]
    project.ours(push)
    work(project, "echo 2 > a")
    fetch(project, name)
    assert project.ours(f"{push}; git show far/{name}:a") == "2"
    project.fs.runs.discard(name)
    project.fs.runs.start(project.repo, name=name, sandboxed=True)
    assert fetch(project, name).commit == project.ours("git rev-parse HEAD")


@pytest.mark.more
def test_a_copy_that_leaves_its_branch_does_not_revert_it(project):
    name = begin(project, "echo 1 > a", "commit b owner")
    merge = dict(fetch(project, name).next_steps)["merge it"]
    project.ours(merge)
    work(project, "git reset -q --hard HEAD~; echo 2 > c")
    assert len(fetch(project, name).warnings) == 1
    assert project.ours(f"{merge} -q --no-edit; cat b c").split() == ["owner", "2"]
