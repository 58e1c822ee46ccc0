"""Where `put`, `get` and `cp` place their sources. What they replace: unit/client/trees."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from nokv import connect_sync
from nokv.errors import (
    InvalidArgument,
    IsADirectory,
    NotADirectory,
    NotFound,
    NotSupported,
    Remedy,
    UsageError,
)

CASES = [
    # The command; the new files, or the error and a word of its hint.
    ("put -r tree @/new", ["@/new/f"]),
    ("put -r tree @/new/", ["@/new/f"]),
    ("put -r tree @/d", ["@/d/tree/f"]),
    ("put -r tree/. @/d/sub", ["@/d/sub/f"]),
    ("put tree @/new", (IsADirectory, Remedy.RECURSE_OR_PUBLISH)),
    ("put -p tree/f @/a/b/f", (NotFound, Remedy.PUT_PARENTS)),
    ("put -p --parents tree/f @/a/b/f", ["@/a/b/f"]),
    ("put tree/f @/new/", (NotADirectory, Remedy.CREATE_DIRECTORY)),
    ("put fifo @/g", (NotSupported, "nokv put - ")),
    ("get @/d/f", ["f"]),
    ("get @/d -r", ["d/f"]),
    ("get @/d -r new", ["new/f"]),
    ("get -r @/d/ new/", ["new/f"]),
    ("get -r @/d tree", ["tree/d/f"]),
    ("get @/d new", (IsADirectory, Remedy.RECURSE)),
    ("get -r @/d/f none/", (NotADirectory, "")),
    ("get @/d/f none/", (UsageError, "mkdir")),
    ("cp @/d/f @/d/sub", ["@/d/sub/f"]),
    ("cp -r @/d @/new/", ["@/new/f"]),
    ("cp -r @/link @/new", ["@/new/f"]),
    ("cp @/d @/new", (IsADirectory, Remedy.RECURSE_OR_CLONE)),
    ("cp -r @/link @/d/sub/copy", (NotSupported, Remedy.CLONE)),
    ("cp tree/f @/g", (InvalidArgument, Remedy.ABSOLUTE_PATH)),
]


@pytest.mark.parametrize(("line", "expected"), CASES, ids=[line for line, _ in CASES])
def test_a_copy(nokv, reported, tmp_path: Path, monkeypatch, line: str, expected) -> None:
    monkeypatch.chdir(tmp_path)
    Path("tree").mkdir()
    Path("tree/f").write_text("f")
    os.mkfifo("fifo")
    top = f"/{tmp_path.name}"
    with connect_sync() as fs:
        fs.publish(top, {"d/f": b"f"})
        fs.mkdir(f"{top}/d/sub")
        fs.symlink("d", f"{top}/link")
        code = nokv(*line.replace("@", top).split()).code
        files = {
            one.path.replace(top, "@"): fs.read(one.path)
            for *_, others in fs.walk(top)
            for one in others
            if one.is_file()
        }
        assert not fs.exists(f"{top}/d/sub/copy")
    files |= {str(path): path.read_bytes() for path in Path().rglob("*") if path.is_file()}
    if isinstance(expected, tuple):
        (error,), (kind, hint), expected = reported, expected, []
        assert (code, type(error), hint in error.hint) == (
            2 if kind is UsageError else 1,
            kind,
            True,
        )
    else:
        assert code == 0
    assert files == dict.fromkeys(["tree/f", "@/d/f", *expected], b"f")


def test_a_pattern_does_not_give_several_sources_one_new_path(nokv) -> None:
    nokv("mkdir", "-p", "/several/a", "/several/b")
    assert nokv("mv", "-T", "/several/*", "/one").code == 2
    assert nokv("ls", "/several").out == "a\nb\n"
