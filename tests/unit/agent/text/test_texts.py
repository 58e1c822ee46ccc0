"""Carriage returns, other encodings than UTF-8, and symbolic links, in all verbs."""

from __future__ import annotations

import asyncio

import pytest

import nokv
from nokv.agent import Verbs
from nokv.agent.context import Context
from nokv.agent.reading import cited_bytes
from nokv.errors import InvalidArgument


def found(fs, data: bytes, pattern: str, **how) -> list[tuple[int, str]]:
    fs.write_bytes("/searched", data)
    return [line for _, lines in Verbs(fs).grep(pattern, "/searched", **how).rows for line in lines]


@pytest.mark.more
@pytest.mark.parametrize("steps", [500, 300_000])
def test_a_progress_bar_shows_its_newest_state(fs, steps):
    bar = "".join(f"\r\u2588 step {n} loss={n}." for n in range(steps + 1))
    data, newest = f"start\n{bar}\rsaved\r\nend\n".encode(), f" loss={steps}."
    for pattern in (r"loss=\d+", "loss=.*", "^. step"):
        ((number, text),) = found(fs, data, pattern, last=True)
        assert (number, newest in text, "loss=0." in text) == (2, True, False)
        ((number, text),) = found(fs, data, pattern)
        assert (number, newest in text, "loss=0." in text) == (2, True, True)
    verbs = Verbs(fs)
    uri = verbs.stat("/searched").uri
    assert not verbs.grep("loss", "/searched").note.count("UTF-8")
    for answer in (verbs.read(uri, "-2"), verbs.read(uri, "2"), verbs.resolve(f"{uri}#L2")):
        number, text = answer.lines[0]
        assert (number, newest in text, "\\x" in text, bool(answer.note)) == (2, True, False, True)


def test_last_shows_the_last_match_of_a_long_line(fs):
    ((_, text),) = found(fs, b"".join(b"n=%d; " % n for n in range(999)), r"n=\d", last=True)
    assert "n=998;" in text


@pytest.mark.parametrize(
    ("pattern", "numbers"),
    [("done$", [1, 3, 4]), ("^done", [1, 3]), ("^$", [2]), (r"\r$", [1, 2]), (r"\s$", [])],
)
def test_a_carriage_return_ends_a_line_for_a_pattern(fs, pattern, numbers):
    data = b"\xef\xbb\xbfdone\r\n\r\n\r1%\rdone\r\r2%\nundone"
    assert [number for number, _ in found(fs, data, pattern)] == numbers


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32-le"])
def test_a_file_with_a_byte_order_mark_is_text(fs, cluster, encoding):
    text = "\ufeffGröße \u4e0a\r\nx = 1\r\n"  # UTF-16 has the byte of a newline in U+4E0A
    assert found(fs, text.encode(encoding), "^Größe") == [(1, "Größe \u4e0a\r")]
    verbs = Verbs(fs)
    read = verbs.read("/searched", "2")
    assert (read.lines, bool(read.note)) == ([(2, "x = 1\r")], True)
    uri = verbs.cite(read.uri).uri
    edited = verbs.edit(uri, "x = 1", "ß = 2")
    assert fs.read_bytes("/searched") == text.replace("x = 1", "ß = 2").encode(encoding)
    assert "+ß = 2" in verbs.diff(edited.undo).diff
    assert [verbs.resolve(f"{uri}#L{n}").current for n in (1, 2)] == [True, False]

    async def cited(uri: str) -> bytes:
        async with nokv.connect(cluster) as client:
            context = await Context.of(client, None)
            return b"".join([piece async for piece in cited_bytes(context, uri)])

    assert asyncio.run(cited(uri)) == text.encode(encoding)
    assert asyncio.run(cited(f"{uri}#L2")) == b"x = 1\r\n"


def test_a_large_file_in_utf16_is_searched(fs):
    data = ("\U0001f600 a\n" * 500_000 + "needle\n").encode("utf-16")
    assert found(fs, data, "needle|\ufffd") == [(500_001, "needle")]


@pytest.mark.parametrize(("word", "encoding"), [("Größe", "latin-1"), ("学习率", "gbk")])
def test_other_encodings_are_reported_and_survive_changes(fs, word, encoding):
    data = f"a {word} b\nx = 1\n".encode(encoding)
    ((_, line),) = found(fs, data, "^a.*b$")
    verbs = Verbs(fs)
    assert not verbs.grep(r"\?", "/searched").rows
    assert "/searched" in verbs.grep(word, "/searched").note
    read = verbs.read("/searched")
    assert (read.lines[0][1], bool(read.note)) == (line, True)
    written = verbs.write(read.uri, f"{line}\nx = 2\n")
    edited = verbs.edit(written.uri, line, f"{line}!")
    assert fs.read_bytes("/searched") == f"a {word} b!\nx = 2\n".encode(encoding)
    with pytest.raises(InvalidArgument):
        verbs.edit(edited.uri, "x = 2", word)
    verbs.write(edited.uri, word)
    assert fs.read_text("/searched") == word


def test_an_escape_that_the_file_has_remains_a_text(fs):
    verbs = Verbs(fs)
    for data, wanted in ((b"x", rb"\xe9"), (b"x \xf6 \\xe9", b"\\xe9 \xf6 \\xe9")):
        fs.write_bytes("/escapes", b"y" + data[1:])
        verbs.edit(verbs.stat("/escapes").uri, "y", r"\xe9")
        assert fs.read_bytes("/escapes") == wanted
    fs.write_bytes("/escapes", b"\xe9 \\xe9")
    with pytest.raises(InvalidArgument):
        verbs.write(verbs.stat("/escapes").uri, r"\xe9 \xe9")


def test_grep_follows_links_to_files_inside_the_root_and_names_the_others(fs, cluster):
    fs.publish("/linked", {"secret": b"hit outside\n", "in/blob": b"hit\n", "in/dir/x": b""})
    fs.symlink("blob", "/linked/in/a.log")
    fs.symlink("/linked/in/blob", "/linked/in/dir/b.log")
    with nokv.connect_sync(cluster, root="/linked/in") as confined:
        verbs = Verbs(confined)
        for target in ("..", "../secret", "/linked/secret", "dir", "gone", "z.log"):
            fs.symlink(target, "/linked/in/z.log")
            fs.snapshots.create("/linked/in", "with-link")
            for one in (verbs, Verbs(confined, at="with-link")):
                answer = one.grep("hit", files="*.log")
                assert [lines for _, lines in answer.rows] == [[(1, "hit")]] * 2
                assert ("/linked/in/z.log" in answer.note, answer.unread) == (True, "")
            fs.snapshots.delete("with-link")
            fs.unlink("/linked/in/z.log")
        fs.symlink("dir", "/linked/in/latest")
        assert "/linked/in/latest" in verbs.grep("hit", files="*.log").note
        assert not verbs.grep("hit", "/linked/in/latest").note
