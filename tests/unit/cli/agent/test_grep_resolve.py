"""`nokv grep` and `nokv resolve`."""

from __future__ import annotations

import json
import os


def test_grep_prints_citations_that_resolve_shows(nokv, tmp_path):
    (tmp_path / "train.log").write_bytes(b"start\nCUDA out of memory\n")
    assert nokv("publish", tmp_path, "/runs").code == 0
    done = nokv("grep", "CUDA .* memory", "/runs")
    uri, _, text = done.out.strip().partition(": ")
    assert text == "CUDA out of memory"
    assert nokv("resolve", uri)[:2] == (0, "CUDA out of memory\n")
    answer = json.loads(nokv("resolve", uri, "--json").out)
    assert answer == {"uri": uri, "lines": [[2, text]], "current": True}


def test_grep_says_what_it_did_not_show(nokv, tmp_path):
    (tmp_path / "a").write_bytes(b"hit\nhit\n")
    (tmp_path / "b").write_bytes(b"hit\0")
    assert nokv("publish", tmp_path, "/more").code == 0
    assert "--after 'nokv-native:///more/a#L1'" in nokv("grep", "hit", "/more", "--limit", "1").err
    assert "1 binary files" in nokv("grep", "hit", "/more").err
    assert nokv("grep", "(", "/more").code == 1


def test_evidence_that_is_gone_fails(nokv, tmp_path):
    (tmp_path / "log").write_bytes(b"one\n")
    assert nokv("put", tmp_path / "log", "/gone").code == 0
    uri = nokv("grep", "one", "/gone").out.partition(": ")[0]
    (tmp_path / "log").write_bytes(b"two\n")
    assert nokv("put", tmp_path / "log", "/gone").code == 0
    done = nokv("resolve", uri)
    assert (done.code, done.out) == (1, "")
    assert "hint:" in done.err


def test_cat_prints_all_that_a_citation_names(nokv, tmp_path):
    lines = [f"{number:099}\n" for number in range(1, 4001)]
    (tmp_path / "log").write_text("".join(lines))
    assert nokv("publish", tmp_path, "/long").code == 0
    uri = nokv("grep", "^0+1$", "/long").out.partition("#")[0]
    assert nokv("snapshot", "create", "/long").code == 0
    assert nokv("rm", "/long/log").code == 0
    assert nokv("cat", uri) == (0, "".join(lines), "")
    for first, last in ((3, 3), (2, 3000), (2622, 2622), (2623, 9999)):
        assert nokv("cat", f"{uri}#L{first}-{last}").out == "".join(lines[first - 1 : last])
    assert nokv("cat", f"{uri}#L2-4000", "--offset", "300000", "--length", "100").out == lines[3001]
    assert nokv("cat", f"{uri}#L4001")[:2] == (1, "")
    assert uri in nokv("resolve", uri).err


def test_grep_fails_if_it_cannot_read_something(nokv, tmp_path, monkeypatch):
    (tmp_path / "closed").mkdir(0o700)
    (tmp_path / "binary").write_bytes(b"hit\0")
    (tmp_path / "secret").write_bytes(b"hit\n")
    assert nokv("publish", tmp_path, "/unread").code == 0
    assert nokv("chmod", "755", "/unread").code == nokv("chmod", "600", "/unread/secret").code == 0
    monkeypatch.setattr(os, "geteuid", lambda: 4321)
    for path, unread in (("", "/closed"), ("/secret", "/secret")):
        done = nokv("grep", "hit", f"/unread{path}", "--json")
        assert (done.code, json.loads(done.out)["unread"]) == (1, f"/unread{unread}")
    assert nokv("grep", "hit", "/unread/binary").code == 0


def test_grep_searches_the_files_of_every_glob(nokv, tmp_path):
    for name in ("a.txt", "b.csv", "c.tsv", "d.log"):
        (tmp_path / name).write_text(f"in {name}\n")
    assert nokv("publish", tmp_path, "/globs").code == 0
    done = nokv("grep", "in", "/globs", "--files", "*.txt", "--files", "*.{csv,tsv}")
    assert [line.split()[-1] for line in done.out.splitlines()] == ["a.txt", "b.csv", "c.tsv"]


def test_notes_cannot_control_the_terminal(nokv, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "in").mkdir()
    (tmp_path / "in" / "\x1b[2J.json").write_bytes(b"\xff")
    assert nokv("publish", tmp_path / "in", "/control").code == 0
    for done in (nokv("grep", "x", "/control"), nokv("catalog", "/control")):
        assert ("[2J.json" in done.err, "\x1b" in done.err) == (True, False)
