"""A pattern means what it means to git, or is refused. Stored patterns keep their meaning."""

from __future__ import annotations

import itertools
import os
import random
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from tests.unit.client.versions.merging.scene import COPY, REPO, Scene, in_scene
from tests.unit.client.versions.merging.test_options import needs_git

from nokv.client.versions.merging import stored_patterns
from nokv.client.versions.merging.patterns import MountedPath, Patterns
from nokv.errors import InvalidArgument

DIRECTORIES = ("a", "b c", "à")
FILES = ("b", "ab", "a.o", ".a", "#a", "!a", "a ", "*", "é.o", "x\ny")
PATHS = [
    (*above, name)
    for depth in range(3)
    for above in itertools.product(DIRECTORIES, repeat=depth)
    for name in FILES
]
USUAL = (
    *("a", "/a", "a/", "b/", "/a/b", "a/*", "a/*/", "*.o", "**/a/b", "a/**/b", "a/**", "*", "*/"),
    *("[ab]", "*.[!c]", "[^a]b", "a?", "à", "b c/", "b\\ c", "\\#a", "\\!a", "\\*", "a\\ "),
    *("*.o  ", "*.o\r", "\ufeff*.o", "# a comment", "/*", "**", "a/***/b", "x*", "/*/*/b"),
)
PIECES = (*"ab.o*?/[]!\\ #é-", "**", "/", "*", "[a-c]")


def ignored(patterns: Patterns) -> set[str]:
    found = (p for p in PATHS if patterns.covers(tuple(map(os.fsencode, p)), is_directory=False))
    return set(map("/".join, found))


def ignored_by_git(folder: Path, lines: list[str]) -> list[set[str]]:
    subprocess.run(["git", "init", "-q", folder], check=True)
    for number, line in enumerate(lines):
        (folder / str(number)).mkdir()
        (folder / str(number) / ".gitignore").write_bytes(f"{line}\n".encode())
    asked = "".join(f"{n}/{'/'.join(path)}\0" for n in range(len(lines)) for path in PATHS)
    command = ["git", "-c", "core.excludesFile=", "check-ignore", "-z", "--stdin", "--no-index"]
    done = subprocess.run(
        command, cwd=folder, input=asked.encode(), capture_output=True, check=True
    )
    found = [set() for _ in lines]
    for row in done.stdout.decode().split("\0")[:-1]:
        number, path = row.split("/", 1)
        found[int(number)].add(path)
    return found


@needs_git
def test_usual_lines_mean_what_they_mean_to_git(tmp_path: Path, monkeypatch) -> None:
    for line, expected in zip(USUAL, ignored_by_git(tmp_path, USUAL), strict=True):
        patterns = Patterns([line])
        stored = [*map(os.fsdecode, patterns.stored)]
        assert ignored(patterns) == ignored(Patterns([], stored)) == expected, line
        with monkeypatch.context() as older:  # as 0.2.0 reads them
            older.setattr(stored_patterns, "SPARES_GIT", "\0")
            assert ignored(Patterns([], stored)) == expected, line


@pytest.mark.more
@needs_git
@pytest.mark.long(keep=1)
@pytest.mark.seeds(10)
def test_random_lines_mean_the_same_or_are_refused(tmp_path: Path, seed: int) -> None:
    rng, compared = random.Random(seed), 0
    lines = ["".join(rng.choices(PIECES, k=rng.randint(1, 5))) for _ in range(300)]
    # git matches nothing with these forms of paths.
    lines = [one for one in lines if "//" not in one and "." not in one.rstrip().split("/")]
    lines = [one for one in lines if one.rstrip() != "/"]
    for line, expected in zip(lines, ignored_by_git(tmp_path, lines), strict=True):
        with suppress(InvalidArgument):
            assert ignored(Patterns([line])) == expected, line
            compared += 1
    assert compared > len(lines) * 0.7


@pytest.mark.parametrize("text", ["#a", "a ", "?.o", "b/**"])
def test_a_pattern_with_two_meanings_is_refused_unless_it_is_stored(text: str) -> None:
    with pytest.raises(InvalidArgument):
        ignored(Patterns([text]))
    assert ignored(Patterns([], [text])) & {"#a", "a ", "é.o", "b"}


def mounted(written: str, path: str) -> MountedPath:
    found = MountedPath(path)
    found.written = written
    return found


@pytest.mark.parametrize(
    "pattern",
    [
        "./r[1]",
        "r[1]",
        f"{REPO}/r[1]",
        f"{COPY}/r*",
        mounted("/m/r*", f"{REPO}/r*"),
        mounted("/r*", "/"),
    ],
)
@in_scene
async def test_paths_are_patterns_too(scene: Scene, pattern: str) -> None:
    await scene.begin("", "put a 1; put r[1] 1")
    await scene.merge(ignore=[pattern])
    assert await scene.files() == "a=1"


@pytest.mark.parametrize(
    "pattern", ["/", REPO, f"{REPO}/", f"{REPO}/**", f"{COPY}/a", mounted("/w/a", f"{REPO}/a")]
)
@in_scene
async def test_an_ambiguous_absolute_path_is_refused(scene: Scene, pattern: str) -> None:
    await scene.begin("", "put a 1; mkdir w/copy; put w/copy/a 1")
    await scene.refused(InvalidArgument, ignore=[pattern])
    await scene.merge(ignore=f".{COPY}/a")
    assert await scene.files() == "a=1 w/ w/copy/"


@pytest.mark.parametrize("option", ["ours", "theirs", "ignore"])
@in_scene
async def test_only_a_pattern_that_names_git_decides_in_it(scene: Scene, option: str) -> None:
    await scene.begin("mkdir d/.git", "put d/.git/index 1", "put d/.git/index 2")
    for pattern in ["index"] if option == "ignore" else ["index", "*", "d", ".*"]:
        assert [one.path for one in await scene.conflicts(**{option: pattern})] == ["d/.git/index"]
    await scene.merge(**{option: ".git"})
    assert await scene.fs.read_text(f"{REPO}/d/.git/index") == "21"[option == "theirs"]


@in_scene
async def test_an_ignored_name_arrives_inside_git_in_both_directions(scene: Scene) -> None:
    await scene.begin("mkdir .git", "put .git/a.idx 1; put a.idx 1", "put .git/b.idx 2")
    await scene.merge(ignore="*.idx")
    assert (await scene.fs.merge(REPO, COPY)).ignored == ("*.idx",)
    assert await scene.files() == ".git/ .git/a.idx=1 .git/b.idx=2"
    assert await scene.files(COPY) == ".git/ .git/a.idx=1 .git/b.idx=2 a.idx=1"


@in_scene
async def test_the_lines_of_a_file_may_be_blank(scene: Scene) -> None:
    await scene.begin("", "put a 1; put b 1")
    await scene.merge(ignore=["\ufeff\r\n", "# build\r\n", "b\r\n", " ", ""])
    assert await scene.files() == "a=1"
