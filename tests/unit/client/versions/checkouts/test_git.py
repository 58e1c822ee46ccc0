"""Copies of checkouts that real git has made, and fetches into them."""

import os
import subprocess

import pytest
from tests.merging.git.project import ENVIRONMENT, PRELUDE
from tests.merging.git.test_fetch import UNTOUCHED
from tests.unit.client.loopback import served

import nokv
from nokv import errors
from nokv.client.versions.fetching import local_writer
from nokv.client.versions.fetching.branch import Branch
from nokv.client.versions.fetching.local_writer import LocalWriter
from nokv.client.versions.git import asking
from nokv.types.values import Caller

CLONE = "mv .git ../first; rm a; git clone -q file://$PWD/../first ."


def sh(script):
    command = ["sh", "-ec", f"{PRELUDE}; {script}"]
    return subprocess.check_output(command, env=os.environ | ENVIRONMENT, text=True).strip()


@pytest.fixture
def address(tmp_path_factory):
    with served(tmp_path_factory.mktemp("bucket")) as found:
        with nokv.connect_sync(found, caller=Caller()) as root:
            root.mkdir("/.nokv")
            root.chmod("/.nokv", 0o1777)
        yield found


@pytest.fixture
def fs(address, tmp_path, monkeypatch):
    (tmp_path / "top").mkdir()
    monkeypatch.chdir(tmp_path / "top")
    sh("git init -qb main; commit a 0; commit a 1")
    with nokv.connect_sync(address) as found:
        yield found


def worked(fs, **options):
    run = fs.runs.start_checkout(".", "fix", **options)
    fs.write_bytes(f"{run.copy}/a", b"agent")
    return run


@pytest.mark.parametrize("script", ["touch .git/index.lock", f"{CLONE} --depth 1"])
def test_the_work_returns_only_by_a_fetch(fs, script):
    sh(f"{script}; echo .env > .gitignore; echo mine | tee .env large")
    before, run = sh(UNTOUCHED), worked(fs, exclude="large")
    assert fs.listdir(run.copy) == [".env", ".git", ".gitignore", "a"]
    assert not fs.exists(f"{run.copy}/.git/index.lock")
    fs.write_bytes(f"{run.copy}/.env", b"agent")
    for refused in fs.runs.merge, fs.runs.accept, lambda _: fs.merge(run.copy, run.path):
        with pytest.raises(errors.NotSupported):
            refused("fix")
    fs.remove_tree(run.path.partition("/files/")[0])
    fs.runs.fetch("fix")
    assert sh(f"git fsck --strict; {UNTOUCHED}") == before
    assert sh("git diff --name-only ..nokv/fix/work; git show nokv/fix/work:a") == "a\nagent"


@pytest.mark.more
@pytest.mark.parametrize(
    ("script", "options", "error"),
    [
        ("git worktree add -q w", {"local": "w"}, errors.NotSupported),
        ("git clone -qs . w", {"local": "w"}, errors.NotSupported),
        ("mv .git ..; ln -s ../.git", {}, errors.NotSupported),
        (
            f"git config uploadpack.allowFilter 1; {CLONE} --filter=blob:none",
            {},
            errors.NotSupported,
        ),
        ("mkdir home", {}, errors.NotPermitted),
        ("truncate -s 6G large", {}, errors.ResultTooLarge),
        *((":", {"exclude": one}, errors.InvalidArgument) for one in ("a", "typo", ".git", "..")),
    ],
)
def test_refusals_come_before_the_copy(fs, script, options, error, monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", f"{tmp_path}/top/home")
    sh(script)
    with pytest.raises(error):
        fs.runs.start_checkout(**{"local": ".", **options})
    assert not fs.runs.list()


@pytest.mark.more
def test_a_moved_checkout_must_be_named(fs):
    worked(fs)
    sh("mv ../top ../moved")
    with pytest.raises(errors.NotFound):
        fs.runs.fetch("fix")
    assert fs.runs.fetch("fix", ".").commit == sh("git rev-parse nokv/fix/work")


@pytest.mark.more
@pytest.mark.usefixtures("fs")
def test_another_user_cannot_choose_the_local_path(address):
    with nokv.connect_sync(address, caller=Caller(54321, 54321)) as other:
        worked(other)
        with pytest.raises(errors.NotPermitted):
            other.runs.fetch("fix")


def run_before(monkeypatch, kind, name, script):
    method = getattr(kind, name)

    def once(*arguments):
        monkeypatch.setattr(kind, name, method)
        sh(script)
        return method(*arguments)

    monkeypatch.setattr(kind, name, once)


@pytest.mark.more
@pytest.mark.parametrize("step", [(Branch, "_working_tree"), (LocalWriter, "set_ref")])
def test_a_repack_during_a_fetch(fs, monkeypatch, step):
    run = worked(fs)
    first = fs.runs.fetch("fix")
    fs.write_bytes(f"{run.copy}/a", b"later")
    run_before(monkeypatch, *step, "git gc -q --prune=now")
    fs.runs.fetch("fix")
    sh(f"git gc -q --prune=now; git fsck --strict; git show {first.commit}")
    assert sh("git show nokv/fix/work:a; find .git -name '*.keep'") == "later"


@pytest.mark.more
def test_the_locks_and_changes_of_git_are_respected(fs, monkeypatch):
    worked(fs)
    ref = "refs/remotes/nokv/fix/work"
    run_before(monkeypatch, LocalWriter, "set_ref", f"git update-ref {ref} @; git pack-refs --all")
    with pytest.raises(errors.PredicateFailed):
        fs.runs.fetch("fix")
    sh(f"set -C; : > .git/{ref}.lock")
    monkeypatch.setattr(local_writer, "LOCK_S", 0.1)
    with pytest.raises(errors.LockHeld):
        fs.runs.fetch("fix")
    assert sh(f"rm .git/{ref}.lock; git show {ref}:a") == "1"


@pytest.mark.parametrize(
    "script",
    [
        'git config --global "includeIf.gitdir:$PWD/.path" ~/work',
        "git config --global includeIf.onbranch:main.path work",
        "git config include.path ../../home/work",
    ],
)
def test_a_fetch_follows_the_included_settings(fs, script, monkeypatch, tmp_path):
    (tmp_path / "home").mkdir()
    (tmp_path / "home/work").write_text("[author]\nname = Work\n[core]\nexcludesFile = ../rules")
    (tmp_path / "rules").write_text(".env")
    monkeypatch.setenv("HOME", f"{tmp_path}/home")
    sh(f"unset GIT_CONFIG_GLOBAL; {script}")
    fs.write_bytes(f"{worked(fs).copy}/.env", b"secret")
    fs.runs.fetch("fix")
    assert sh("git show --format=%an --name-only nokv/fix/work").split() == ["Work", "a"]


def test_a_fetch_needs_no_git(fs, monkeypatch):
    sh("git config user.name Local")
    monkeypatch.setattr(asking, "SYSTEM_PATH", "/absent")
    worked(fs)
    assert sh(f"git show -s --format=%an {fs.runs.fetch('fix').commit}") == "Local"
