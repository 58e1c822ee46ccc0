"""What `nokv diff`, `history` and `revert` write."""

from __future__ import annotations

import argparse
import asyncio
import json
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from tests.unit.cli.conftest import Done
from tests.unit.client.loopback import client

from nokv.cli.main import Parser
from nokv.cli.namespace import diff, history_revert
from nokv.client import AsyncClient


def run(test: Callable[[AsyncClient], Awaitable[None]]) -> None:
    async def main() -> None:
        async with client() as (_, fs):
            await fs.mkdir("/d/in", parents=True)
            await fs.write_bytes("/d/f", b"1234")
            await fs.write_bytes("/d/in/g", b"")
            await fs.snapshots.create("/d", "one")
            await fs.write_bytes("/d/f", b"123456")
            await fs.rename("/d/in", "/d/moved")
            await fs.mkdir("/d/new")
            await fs.write_bytes("/d/new/h", b"12")
            await fs.unlink("/d/moved/g")
            await test(fs)

    asyncio.run(main())


def parsed(add: Callable[[argparse.ArgumentParser], None], *words: str) -> argparse.Namespace:
    parser = Parser()
    add(parser)
    return parser.parse_args(words)


def test_lines(capsys: pytest.CaptureFixture[str]) -> None:
    async def test(fs: AsyncClient) -> None:
        assert await diff._diff(fs, parsed(diff.add_diff, "one", "/d")) == 0
        wanted = ["M  f", "D  in/g", "R  in -> moved", "A  new", "A  new/h"]
        assert capsys.readouterr().out.splitlines() == wanted
        await diff._diff(fs, parsed(diff.add_diff, "one", "--shallow"))
        assert capsys.readouterr().out.splitlines() == wanted[:-1]
        await diff._diff(fs, parsed(diff.add_diff, "one", "--shallow", "--stat"))
        assert " B" not in capsys.readouterr().out.splitlines()[-1]  # it has not seen all files
        await diff._diff(fs, parsed(diff.add_diff, "one", "--stat"))
        assert capsys.readouterr().out.splitlines() == [
            "M  f  4 B -> 6 B",
            "D  in/g  0 B",
            "R  in -> moved  1 entry, 0 B -> directory",
            "A  new  1 entry, 2 B",
            "A  new/h  2 B",
            "2 added, 1 deleted, 1 modified, 1 renamed; files: +4 B",
        ]
        await diff._diff(fs, parsed(diff.add_diff, "/d", "/d", "--stat"))
        assert capsys.readouterr().out == "no change; files: +0 B\n"

    run(test)


def test_json(capsys: pytest.CaptureFixture[str]) -> None:
    async def test(fs: AsyncClient) -> None:
        await diff._diff(fs, parsed(diff.add_diff, "one", "--json", "--shallow"))
        rows = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
        assert [(row["change"], row["path"]) for row in rows] == [
            ("M", "f"),
            ("D", "in/g"),
            ("R", "moved"),
            ("A", "new"),
        ]
        assert rows[0]["what"] == ["data"]
        assert (rows[0]["before"]["size"], rows[0]["after"]["size"]) == (4, 6)
        assert rows[0]["before"]["generation"] < rows[0]["after"]["generation"]
        assert rows[2]["old_path"] == "in"
        assert "after" not in rows[1]
        assert rows[3]["after"]["entries"] == 1

    run(test)


def test_history_and_revert(capsys: pytest.CaptureFixture[str]) -> None:
    async def test(fs: AsyncClient) -> None:
        assert await history_revert._history(fs, parsed(history_revert.add_history, "/d/f")) == 0
        now, old = capsys.readouterr().out.splitlines()
        assert now.endswith("now")
        assert old.endswith("snapshot one")
        await history_revert._history(fs, parsed(history_revert.add_history, "/d/f", "--json"))
        rows = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
        assert [row["live"] for row in rows] == [True, False]
        assert rows[1]["held_by"] == ["snapshot one"]
        assert (rows[1]["size"], rows[1]["uid"]) == (4, 0)
        assert rows[1]["session"] == f"{await fs.session_id():x}"
        assert rows[1]["published_ns"] > 0
        number = str(rows[1]["generation"])
        assert (
            await history_revert._revert(
                fs, parsed(history_revert.add_revert, "/d/f", "--generation", number)
            )
            == 0
        )
        assert "4 B" in capsys.readouterr().out
        assert await fs.read_bytes("/d/f") == b"1234"

    run(test)


def test_the_hint_for_a_part_of_a_snapshot_compares_that_part(nokv) -> None:
    nokv("mkdir", "-p", "/sweep/r3", "/sweep/r4")
    nokv("snapshot", "create", "/sweep", "--name", "sweep")
    nokv("mkdir", "/sweep/r3/new")
    hint = nokv("diff", "sweep", "/sweep/r3").err.rpartition(": nokv ")[2]
    assert nokv(*hint.split())[1:] == ("A  new\n", "")


def test_a_diff_of_one_file_names_it(nokv, tmp_path: Path) -> None:
    (tmp_path / "f").write_text("text")
    nokv("mkdir", "-p", "/single/d")
    nokv("snapshot", "create", "/single", "--name", "single")
    nokv("put", tmp_path / "f", "/single/d/f")
    assert nokv("diff", "single", "/single", "d/f").out == "A  d/f\n"


@pytest.mark.parametrize("top", ["/remade", "/remade/keys"])
def test_diff_shows_the_mode_of_a_directory_that_was_made_again(nokv, top: str) -> None:
    name = f"remade-{len(top)}"
    nokv("mkdir", "-p", "/remade/keys")
    nokv("chmod", "700", "/remade/keys")
    nokv("snapshot", "create", top, "--name", name)
    nokv("rmdir", "/remade/keys")
    nokv("mkdir", "-m", "777", "/remade/keys")
    assert [line[0] for line in nokv("diff", name).out.splitlines()] == ["M"]


def test_diff_shows_that_a_renamed_file_was_also_modified(nokv, tmp_path) -> None:
    (tmp_path / "old").write_text("1")
    (tmp_path / "plain").write_text("1")
    assert nokv("publish", tmp_path, "/rewritten").code == 0
    assert nokv("snapshot", "create", "/rewritten", "--name", "rewritten").code == 0
    (tmp_path / "old").write_text("2")
    assert nokv("put", tmp_path / "old", "/rewritten").code == 0
    assert nokv("diff", "rewritten", "/rewritten/old").err.count("rewritten /rewritten old") == 1
    assert nokv("mv", "/rewritten/old", "/rewritten/new").code == 0
    assert nokv("mv", "/rewritten/plain", "/rewritten/same").code == 0
    assert nokv("diff", "rewritten").out == "R  old -> new\nM  new\nR  plain -> same\n"
    assert "M  new  1 B -> 1 B\n" in nokv("diff", "rewritten", "--stat").out


def test_a_diff_below_a_path_that_one_side_lacks(nokv: Callable[..., Done]) -> None:
    assert nokv("mkdir", "-p", "/sided/old/in").code == 0
    assert nokv("snapshot", "create", "/sided", "--name", "sided").code == 0
    assert nokv("rm", "-r", "/sided/old").code == nokv("mkdir", "-p", "/sided/new/in").code == 0
    assert nokv("diff", "sided", "/sided", "./new/") == (0, "A  .\nA  in\n", "")
    assert nokv("diff", "sided", "/sided", "old") == (0, "D  .\nD  in\n", "")
    assert nokv("diff", "sided", "/sided", "never").code == 1
    assert nokv("diff", "sided", "/never", "old").code == 1


def test_a_patch_is_exact_in_a_pipe_and_escaped_on_a_terminal(capsysbinary, monkeypatch) -> None:
    async def test(fs: AsyncClient) -> None:
        await diff._diff(fs, parsed(diff.add_diff, "one", "/d", "new/h", "--patch"))
        assert capsysbinary.readouterr().out.startswith(b"diff --git a/new/h b/new/h\n")
        await fs.mkdir("/.nokv", mode=0o1777)
        made = await fs.runs.start("/d")
        files = {"text": b"\t\x1b\xff\r\n", "model.bin": b"\0", ".git/config": b"x"}
        await fs.publish(f"{made.copy}/e", files)
        for line in (b"\t\x1b\xff\r", b"\t\\x1b\\xff\\r"):
            await diff.print_patch_of_run(fs, made)
            out, err = capsysbinary.readouterr()
            assert out.endswith(b"\n+" + line + b"\n")
            assert all(name in err and name not in out for name in (b"e/model.bin", b"e/.git"))
            monkeypatch.setattr("sys.stdout.isatty", lambda: True)

    run(test)
