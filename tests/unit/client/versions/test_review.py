"""Patches and the order of a review, judged by git."""

from __future__ import annotations

import asyncio
import os
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.unit.client.loopback import client

from nokv.client.inner import Tree, in_review_order, patch
from nokv.errors import NokvError

NAMES = ("a", "b", "c d ", '"\\\t\n', "\udcff\xe4", "-\xe4\ufe0f")
LINES = (b"x\n", b"x\r\n", b"\n", b"y", b"\r", b"\xff\x0c\n", b"-- a\n", b"\\ z \n", b"k\n" * 8)
START = {"a/a/a": b"1\n", "a/a/b": b"", "a/b": b"k\n" * 20, "b/a": b"x\r\ny", "c d ": b"3\n"}

paths = st.sampled_from([*START, "a", "b", "a/a", "link"]) | st.lists(
    st.sampled_from(NAMES), min_size=1, max_size=2
).map("/".join)
texts = st.lists(st.sampled_from(LINES), max_size=12).map(b"".join)
verbs = st.sampled_from(["write", "rename", "rename", "remove", "chmod", "symlink", "link", "dir"])
steps = st.lists(st.tuples(verbs, paths, paths, texts), min_size=3, max_size=14)


def git(folder, *words, data=None):
    environ = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
    done = subprocess.run(
        ["git", *words], cwd=folder, input=data, env=environ, capture_output=True, check=False
    )
    assert not done.returncode, (done.stderr, data)
    return done.stdout


async def change(fs, verb, path, other, data):
    path, other = f"/d/{path}", f"/d/{other}"
    if verb in {"remove", "symlink", "dir"}:
        with suppress(NokvError):
            await (fs.remove_tree if await fs.is_dir(path) else fs.unlink)(path)
    with suppress(NokvError):
        if verb == "write":
            await fs.write_bytes(path, data)
        elif verb == "dir":
            await fs.mkdir(path)
            await fs.write_bytes(f"{path}/a", data)
        elif verb == "symlink":
            await fs.symlink(f"nowhere{other}", path)
        elif verb == "chmod":
            await fs.chmod(path, 0o755)
        elif verb != "remove":
            await getattr(fs, verb)(path, other)


async def export(fs, folder):
    """Write what git would check out: no empty directories and no hard links."""
    folder.mkdir()
    async for _, _, files in fs.walk("/d"):
        for one in files:
            local = folder / one.path.removeprefix("/d/")
            local.parent.mkdir(parents=True, exist_ok=True)
            if one.is_file():
                local.write_bytes(await fs.read_bytes(one.path))
                local.chmod(one.attr.mode)
            else:
                local.symlink_to(await fs.readlink(one.path))


def contents(folder):
    return {
        one.relative_to(folder): (
            one.readlink() if one.is_symlink() else (one.read_bytes(), one.stat().st_mode & 0o100)
        )
        for one in folder.rglob("*")
        if not one.is_dir()
    }


@pytest.mark.more
@pytest.mark.parametrize("examples", [10, pytest.param(600, marks=pytest.mark.long)])
def test_git_apply_turns_the_old_files_into_the_new_ones(examples):
    async def main(folder, early, late):
        async with client(count=1) as (_, fs):
            await fs.publish("/d", START)
            await fs.symlink("nowhere/x", "/d/link")
            for name, some in (("old", early[:4]), ("new", late)):
                for step in some:
                    await change(fs, *step)
                await fs.snapshots.create("/d", name)
                await export(fs, folder / name)
            rows = (await in_review_order(fs, [one async for one in fs.diff("old")], "old", "/d"))[
                0
            ]
            parts = patch(rows, await Tree.of(fs, "old"), await Tree.of(fs, "/d"))
            return os.fsencode("".join([one async for one in parts if isinstance(one, str)]))

    @settings(max_examples=examples)
    @given(steps, steps)
    def check(early, late):
        with tempfile.TemporaryDirectory() as name:
            if data := asyncio.run(main(Path(name), early, late)):
                git(Path(name, "old"), "apply", data=data)
            assert contents(Path(name, "old")) == contents(Path(name, "new")), data

    check()


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("kind", ["plain", "sha256", "split", "above", "damaged"])
def test_only_the_rules_of_the_target_ignore_and_never_a_tracked_file(tmp_path, kind):
    git(tmp_path, "init", "--template=", *["--object-format=sha256"] * (kind == "sha256"))
    git(tmp_path, "init", "--template=", "p/inner")
    for name, text in {
        ".gitignore": "\ufeff*.log\r\nbuild/\n[\n",
        ".git/info/exclude": "/p/local\n",
        "p/.gitignore": "!keep.log\n",
        "p/ours.log": "",
    }.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    git(tmp_path, "add", "-f", "p/ours.log")
    if kind == "split":
        git(tmp_path, "update-index", "--split-index")
    ignored = {"a.log", "build/keep.log", "local"}
    others = {"keep.log", "inner/a.log", "ours.log", "z.py", ".cache/.gitignore", ".cache/x"}

    def files():
        found = filter(Path.is_file, tmp_path.rglob("*"))
        return {str(one.relative_to(tmp_path)): one.read_bytes() for one in found}

    async def main():
        async with client(count=1) as (_, fs):
            await fs.publish("/d", files())
            target, top = ("/d/p", "/c") if kind == "above" else ("/d", "/c/p")
            await fs.clone(target, "/c")
            if kind != "above":
                (tmp_path / "p/theirs.log").touch()
                (tmp_path / ".git/index").unlink()
                git(tmp_path, "add", "-f", "p/theirs.log")
                index = b"x" if kind == "damaged" else files()[".git/index"]
                await fs.write_bytes("/c/.git/index", index)
                others.add("theirs.log")
            for name in {*ignored, *others, ".gitignore"}:
                await fs.mkdir(f"{top}/{name}".rpartition("/")[0], parents=True, exist_ok=True)
                await fs.write_text(f"{top}/{name}", "*\n")
            await fs.rename(f"{top}/.gitignore", f"{top}/moved.log")
            rows = [one async for one in fs.diff(target, "/c")]
            return await in_review_order(fs, rows, target, "/c")

    found = asyncio.run(main())
    first, last = ([one.path.removeprefix("p/") for one in some] for some in found[:2])
    assert set(last) == (set() if kind == "damaged" else {*ignored, "build"})
    assert others <= set(first)
    assert (first[0], first[-1]) == ("ours.log", ".cache/x")
    assert list(found.git) == [".git"] * (kind != "above")


def test_a_link_that_has_become_a_directory_is_not_followed():
    async def main():
        async with client(count=1) as (_, fs):
            await fs.publish("/outer", {"kept": b""})
            await fs.workspaces.create("/d")
            await fs.mkdir("/d/.git")
            await fs.symlink("/outer", "/d/data")
            await fs.snapshots.create("/d", name="old")
            await fs.unlink("/d/data")
            await fs.publish("/d/data", {"f": b"1", "sub/g": b"2"})
            changes = [one async for one in fs.diff("old", "/d")]
            ordered = await in_review_order(fs, changes, "old", "/d")
            assert {one.path for one in ordered.sources} >= {"data/f", "data/sub/g"}

    asyncio.run(main())
