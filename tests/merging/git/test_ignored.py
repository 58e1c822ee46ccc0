"""Files that git ignores, and the commands that commit a merge (docs/reference/git.md)."""

import pytest

from nokv.client.versions.merging.ignored_files import STORED_BYTES_MAX, by_folder, stored_patterns
from nokv.client.versions.merging.patterns import Patterns
from nokv.errors import MergeConflict, NotSupported

pytestmark = pytest.mark.fuse

RULES = "printf '.env\\n*.log\\nbuild/\\n' > .gitignore; git add .gitignore; git commit -qm rules"
BASE = f"""{RULES}; mkdir build old; echo mine | tee .env build/kept build/out old/x old/x.log
    git add -f build/kept old/x; git commit -qm more"""


def test_ignored_files_remain_on_both_sides_and_tracked_ones_arrive(project):
    theirs = """rm -r old; echo new >> .gitignore
        echo 1 | tee .env chat.log forced.log build/kept build/out new; git add -f forced.log"""
    project.begin(theirs, "echo 2 > chat.log", BASE)
    project.refused(MergeConflict)
    done = project.merge(skip_ignored=True)
    assert (done.skipped, done.warnings) == ((".env", "build/out", "chat.log", "old/x.log"), ())
    found = project.ours("cat .env build/out old/* chat.log forced.log build/kept new")
    assert found.split() == ["mine"] * 3 + ["2"] + ["1"] * 3
    project.fs.merge(project.repo, project.copy)
    assert project.theirs("cat .env chat.log build/out").split() == ["1"] * 3


@pytest.mark.long
def test_a_plain_merge_brings_them_and_names_losses_and_hooks(project):
    base = f"{BASE}; git config core.hooksPath ci; mkdir ci; ln -s ../check.sh ci/pre-push"
    hooks = {".husky/_/pre-commit", "ci/pre-commit", "check.sh"}
    theirs = f"rm -r old; mkdir -p .husky/_; echo 1 | tee .env a new.log {' '.join(hooks)}"
    project.begin(theirs, base=base)
    named = [set(one.partition(": ")[2].split(", ")) for one in project.merge().warnings]
    assert named == [{".env", "old/x.log"}, hooks]
    assert project.ours("cat .env new.log").split() == ["1", "1"]


@pytest.mark.long
def test_global_rules_count_and_a_moved_or_nested_tracked_file_arrives(project, tmp_path):
    (tmp_path / "rules").write_text("*.swp\nlogs\n")
    base = f"{BASE}; git add -f old/x.log; git config core.excludesFile {tmp_path}/rules"
    theirs = "mv old lib; echo 1 | tee a.swp lib/x.log; git init -q sub; cd sub; commit y.log 1"
    project.begin(theirs, base=base)
    assert project.merge(skip_ignored=True).skipped == ("a.swp",)
    assert project.ours("cat lib/x.log sub/y.log").split() == ["1", "1"]


@pytest.mark.long
def test_a_damaged_index_does_not_let_ignored_files_through(project):
    project.begin("echo 1 | tee .env .git/index", base=BASE)
    project.refused(NotSupported, skip_ignored=True)


@pytest.mark.parametrize("form", ["p{}/__pycache__", "src/{0}/{0}.o", "out/{}", "[{}*.o"])
def test_many_skipped_paths_fit_into_a_record_and_a_line(form):
    paths = [".env", *map(form.format, range(1000))]
    stored = stored_patterns(paths)
    assert sum(map(len, stored)) < STORED_BYTES_MAX
    covers = Patterns((), map(bytes.decode, stored)).covers
    for path in (*paths, "src/1/a.c", "src/.env"):
        assert covers(tuple(path.encode().split(b"/")), is_directory=False) == (path in paths)
    assert ".env" in by_folder(paths).split(", ")


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("way", ["keep them", "squash them"])
@pytest.mark.parametrize(
    "script",
    [
        "mkdir d empty; echo 1 | tee d/f d/f.log 'n*' ./-x \"it's\" .env build/kept; rm b early",
        "git mv old lib; git add early; echo 1 > f.log; git add -f f.log",
        "rm -r old b build early; touch old; mkdir b; echo 1 > b/f",
        "echo out >> .gitignore; mkdir out; touch out/f; mv early old/",
    ],
)
def test_the_printed_commands_commit_only_the_merged_paths(project, script, way):
    ours = "echo mine | tee note c" + "; git add c" * (way == "squash them" and "b/f" not in script)
    project.begin(f"{script}; commit a agent", ours, f"{BASE}; echo 1 > early")
    (found,) = project.merge(git="branch").repositories
    project.ours(f"export GIT_EDITOR='echo x >'; {dict(found.next_steps)[way]}")
    assert project.ours("git rev-parse HEAD:") == project.theirs("git add -A; git write-tree")
    assert project.ours("git status -s").split() == ["M", "c", "??", "note"]


@pytest.mark.long
def test_the_printed_push_never_moves_a_branch_of_the_owner(project, tmp_path):
    project.ours(f"git clone -q --bare . {tmp_path}/r; git remote add origin {tmp_path}/r")
    project.fs.write_text(f"{project.fs.runs.start(project.repo, 'main').copy}/a", "1")
    project.ours(dict(project.fs.runs.fetch("main").next_steps)["push it"])
    assert project.ours(f"git -C {tmp_path}/r show main:a nokv/main:a").split() == ["0", "1"]
