"""`nokv merge`, `nokv run --merge`, `log` and `lineage`."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator

import fsspec
import pytest

from nokv import Client, connect_sync
from nokv.client.versions.merging import merger

LINES = "one\ntwo\nthree\nfour\nfive\n"


@pytest.fixture
def fs(loopback: str, nokv) -> Iterator[Client]:
    """A client of a cluster with /repo and its clone /copy."""
    with connect_sync(loopback) as found:
        found.mkdir("/.nokv", 0o1777, exist_ok=True)
        found.publish("/repo", {"a": LINES.encode(), "b": b"b"})
        assert nokv("clone", "--keep-base", "/repo", "/copy").code == 0
        yield found
        for run in found.runs.list():
            found.runs.discard(run.name)
        for path in ("/copy", "/repo"):
            found.remove_tree(path)


def printed(text: str, label: str) -> list[str]:
    """Return the arguments of the command that is printed after a label."""
    return shlex.split(text.partition(f"{label}: nokv ")[2].splitlines()[0])


def test_a_merge_prints_its_changes_and_its_undo(nokv, fs: Client) -> None:
    fs.rename("/copy/a", "/copy/moved")
    fs.write_bytes("/copy/cache", b"")
    fs.write_bytes("/repo/a", b"edited")
    [dry] = nokv("merge", "/copy", "/repo", "--dry-run", "--json").json()
    assert (dry["id"], [one["path"] for one in dry["changes"]]) == (None, ["cache", "moved"])
    done = nokv("merge", "/copy", "/repo", "--ignore", "cache", "--ignore", "*.pyc")
    assert (done.code, "R  a -> moved" in done.out) == (0, True)
    assert (fs.listdir("/repo"), fs.read("/repo/moved")) == (["b", "moved"], b"edited")
    assert nokv("merge", "/copy", "/repo", "--json").json()[0]["changes"] == []
    assert nokv(*printed(done.out, "undo")).code == 0
    assert fs.listdir("/repo") == ["a", "b"]


def test_conflicts_are_listed_together(nokv, fs: Client) -> None:
    ours = fs.write_text("/repo/a", LINES.replace("one", "1")).generation
    theirs = fs.write_text("/copy/a", LINES.replace("five", "5")).generation
    kept = fs.write_text("/repo/b", "kept").generation
    fs.unlink("/copy/b")
    done = nokv("merge", "/copy", "/repo", "--json")
    found = [(x["kind"], x["path"], x["ours"], x["theirs"]) for x in done.json()[0]["conflicts"]]
    assert found == [("changed twice", "a", ours, theirs), ("removed and changed", "b", kept, None)]
    done = nokv("merge", "/copy", "/repo")
    assert (done.code, len(done.out.splitlines()), "--theirs" in done.err) == (1, 2, True)
    assert all(f"generation {number}" in done.out for number in (ours, theirs, kept))
    [row] = nokv("merge", "/copy", "/repo", "--text", "--ours", "b", "--json").json()
    assert [one["resolution"] for one in row["resolved"]] == ["text", "ours"]
    assert (fs.read_text("/repo/a"), fs.read("/repo/b")) == ("1\ntwo\nthree\nfour\n5\n", b"kept")


def test_a_large_merge_needs_replace(nokv, fs: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merger, "MERGE_STEPS_MAX", 1)
    for name in "cde":
        fs.write_text(f"/copy/{name}", name)
    fs.write_text("/repo/own", "own")
    assert nokv("merge", "/copy", "/repo").code == 1
    done = nokv("merge", "/copy", "/repo", "--replace")
    makers = [fs.lineage(f"/repo/{name}").maker for name in ("a", "c", "own")]
    assert [one and one.kind for one in makers] == ["publish", "merge", None]
    assert nokv(*printed(done.out, "undo")).code == 0
    assert fs.listdir("/repo") == ["a", "b", "own"]


@pytest.mark.parametrize(
    "words",
    [
        "merge /copy",
        "merge --undo 7 /copy /repo",
        "merge --undo 7 /repo --force",
        "run --ours a --accept 1",
        "run --dry-run --accept-if-ok true",
        "run --merge-if-ok --accept-if-ok true",
        "run --merge 1 true",
    ],
)
def test_wrong_usage(nokv, words: str) -> None:
    assert nokv(*words.split()).code == 2


def test_a_refused_accept_leads_to_a_merge(nokv, fs: Client) -> None:
    run = fs.runs.start("/repo")
    fs.write_bytes(f"{run.copy}/theirs", b"")
    fs.write_bytes("/repo/ours", b"")
    refused = nokv("run", "--accept", run.name)
    assert refused.code == 1
    assert nokv("run", "--merge", run.name, "--dry-run").code == 0
    assert not fs.exists("/repo/theirs")
    done = nokv(*printed(refused.err, "\nmerge"))
    assert (done.code, fs.listdir("/repo")) == (0, ["a", "b", "ours", "theirs"])
    assert nokv(*printed(done.err, "discard")).code == 0


def test_texts_of_users_remain_text(nokv, fs: Client) -> None:
    evil = "x\x1b[2J\nmerge 1"
    run = fs.runs.start("/repo", command=["echo", evil])
    fs.write_text(f"{run.copy}/{evil}", "new")
    shown = [
        nokv("run", "--merge", run.name, "-m", evil),
        nokv("snapshot", "create", "/repo", "--name", "told", "-m", evil),
        nokv("snapshot", "list", "/repo"),
        nokv("log", "/repo"),
        nokv("lineage", f"/repo/{evil}"),
        nokv("lineage", "/repo"),
    ]
    for done in shown:
        assert (done.code, "\x1b" in done.out, "\nmerge 1\n" in done.out) == (0, False, False)
    snapshot, merge, *_, end = nokv("log", "/repo", "--json").json()
    assert (snapshot["message"], snapshot["parents"], end["dropped"]) == (evil, [merge["id"]], 0)
    assert shlex.split(merge["command"]) == ["echo", evil]
    assert nokv("lineage", f"/repo/{evil}", "--json").json()[0]["maker"]["id"] == merge["id"]
    rows = {row["name"]: row for row in nokv("snapshot", "list", "--json").json()}
    assert (rows["told"]["message"], rows["told"]["maker"]) == (evil, os.geteuid())


def test_automatic_snapshots_work_as_others(nokv, fs: Client, loopback: str) -> None:
    fs.write_text("/copy/b", "new")
    name = f"merge+{fs.merge('/copy', '/repo').id}"
    assert nokv("diff", f"{name}.before", name).out == "M  b\n"
    assert nokv("cat", "--at", f"{name}.before", "/repo/b").out == "b"
    past = fsspec.filesystem("nokv", cluster=loopback, at=name, skip_instance_cache=True)
    assert past.cat("/repo/b") == b"new"
    past.close()
    rows = nokv("snapshot", "list", "/copy", "--json").json()
    [base] = [row["name"] for row in rows if row["left_s"] is None]
    assert nokv("diff", base) == (0, "", "")
    assert nokv("snapshot", "renew", name).code == 0
    assert nokv("rollback", "/repo", f"{name}.before").code == 0
    assert nokv("snapshot", "delete", name, f"{name}.before").code == 0
