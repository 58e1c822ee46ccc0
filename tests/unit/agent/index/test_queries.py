"""Conditions, sorting, groups and the catalog, and what happens to wrong ones."""

from __future__ import annotations

import json
import random
import re
import sqlite3
from contextlib import suppress

import pytest

from nokv.agent import Verbs
from nokv.agent.answers import to_json
from nokv.agent.index.columns import Rows
from nokv.agent.index.conditions import DEPTH_MAX, Parser
from nokv.agent.index.fields.formats import DOCUMENT_BYTES_MAX
from nokv.agent.index.fields.values import FIELDS_MAX
from nokv.agent.index.queries import IGNORED_NAMED_MAX
from nokv.client.sync import Client
from nokv.errors import InvalidArgument, NokvError, NotADirectory, UnknownField

pytestmark = pytest.mark.more

RUNS = {
    "1": {"status": "done", "lr": 0.1, "n": 1, "ok": True, "val loss": 3, "who": "a"},
    "2": {"status": "done", "lr": 0.01, "n": 2, "ok": False},
    "3": {"status": "failed", "lr": 0.1, "n": "3", "ok": True, "who": None},
    "4": {"status": "running", "lr": float("nan"), "n": 4},
}


@pytest.fixture
def verbs(fs: Client) -> Verbs[Client]:
    """Four runs with a configuration and a log each; the losses fall."""
    files: dict[str, bytes] = {}
    for name, fields in RUNS.items():
        files[f"{name}/config.json"] = json.dumps(fields).encode()
        files[f"{name}/eval/config.json"] = json.dumps({"split": f"s{name}"}).encode()
        files[f"{name}/metrics.jsonl"] = b'{"loss": %d}\n{"loss": 1}\n' % (10 - int(name))
        files[f"{name}/logs/out.txt"] = b"x" * int(name)
    fs.publish("/runs", files)
    return Verbs(fs)


def test_grep_searches_only_below_directories_that_match(verbs):
    def found(where: str, after: str = "", path: str = "/runs") -> tuple[str, str]:
        answer = verbs.grep(".", path, files="*.txt", where=where, after=after, limit=1)
        return "".join(uri.split("/")[4] for uri, _ in answer.rows), answer.after

    name, after = found("status = 'done'")
    assert name == "1"
    name, after = found("status = 'done'", after, "/runs/.//")
    assert name == "2"
    assert found("status = 'done'", after) == ("", "")
    assert found("status = 'running'")[0] == "4"
    with pytest.raises(UnknownField):
        found("nothing = 1")
    with pytest.raises(NotADirectory):
        found("status = 'done'", path="/runs/1/config.json")


def runs(verbs: Verbs[Client], where: str = "", sort: str = "name") -> str:
    """Return the names of the runs that are found."""
    rows = verbs.find("/runs", where, rows="directories", sort=sort, show="name").rows
    return "".join(row[0].rpartition("/")[2] for row in rows)


@pytest.mark.parametrize(
    ("where", "found"),
    [
        ("status = 'done'", "12"),
        ("status != 'done'", "34"),
        ("status in ('failed', 'running')", "34"),
        ("not status in ('failed')", "124"),
        ("status not in ('failed')", "124"),
        ("status like '%n%'", "124"),
        ("lr < 0.05 or ok = true", "123"),
        ("lr >= 0.05 and (ok = false or status = 'failed')", "3"),
        ("lr is null", "4"),
        ("who is not null", "1"),
        ("n between 2 and 4", "24"),
        ("n > 0", "124"),
        ("n = '3'", "3"),
        ("not n > 1", "1"),
        ('"val loss" = 3', "1"),
        ("loss.max > 7 and loss.last = 1", "12"),
        ("logs/out.txt:size >= 3", "34"),
        ("eval/config.json:split = 's2'", "2"),
        ("split = 's2' OR Status = 'x'", UnknownField),
        ("name = '2'", "2"),
        ("lr = 'small'", InvalidArgument),
        ("eval/config.json:lr > 0", UnknownField),
        ("config.json:size > 1", "1234"),
    ],
)
def test_conditions(verbs: Verbs[Client], where: str, found: str | type[NokvError]) -> None:
    if isinstance(found, str):
        assert runs(verbs, where) == found
    else:
        with pytest.raises(found):
            runs(verbs, where)


def test_a_link_that_switches_between_directories_of_one_version(fs: Client) -> None:
    fs.publish("/p", {"v1/a": b"", "v1/x": b"", "v2/b": b""})
    fs.rename("/p/v1/x", "/p/v2/x")
    assert fs.stat("/p/v1").version == fs.stat("/p/v2").version
    for target, names in (("v1", "a"), ("v2", "bx"), ("v1", "a")):
        fs.symlink(target, "/p/new")
        fs.rename("/p/new", "/p/latest")
        assert "".join(row[0][-1] for row in Verbs(fs).find("/p/latest", sort="name").rows) == names


def test_every_file_has_a_name_a_size_and_a_time(fs: Client) -> None:
    """Also if files have fields with these names."""
    fs.publish("/d", {"1/a.json": b'{"name": "x", "size": 99, "n": 1}', "2/b.txt": b"text"})
    verbs = Verbs(fs)

    def found(where: str, rows: Rows = "files") -> str:
        return "".join(row[0].rpartition("/")[2][0] for row in verbs.find("/d", where, rows).rows)

    assert found("name like '%.txt' and size = 4") == "b"
    assert found(".name = 'x' and .size = 99") == "a"
    assert found("name = '1' and a.json:size < 99 and a.json:.size = 99", "directories") == "1"
    assert found(".size = 99", "directories") == "1"
    with pytest.raises(UnknownField):
        found("size = 99", "directories")
    assert found("modified > '2020-01-31' and mtime > 1580000000") == "ab"
    assert found("modified < '2020-01-31'") == ""
    modified = verbs.find("/d", "name = 'b.txt'", show="modified").rows[0][1]
    assert modified == verbs.stat("/d/2/b.txt").modified
    with pytest.raises(UnknownField) as unknown:
        found("modified > '2020-01-31'", "directories")
    assert ":modified" in unknown.value.hint
    latest = max(fs.stat(path).mtime_ns for path in ("/d/1/a.json", "/d/2/b.txt"))
    assert verbs.aggregate("/d", "max(mtime)").rows == [[latest / 1e9]]
    assert "files have a field .name" in verbs.find("/d", "name = 'x'").note
    wrong = ("mtime > '2020-01-31'", "modified > 4", "size = '4'", "name = 4")
    for where in (*wrong, "modified > '2020-01-31 23:00'"):
        with pytest.raises(InvalidArgument) as error:
            found(where)
        assert error.value.hint
    for rows in ("files", "directories"):
        for name in {row[0] for row in verbs.catalog("/d", rows=rows).rows}:
            assert found(f"{name} is not null", rows) in {"a", "1", "2"}


def test_an_empty_answer_hints_at_fields_in_different_files(verbs: Verbs[Client]) -> None:
    found = verbs.find("/runs", "status = 'done' and loss.max > 7")
    assert found.rows == []
    assert "rows=directories" in found.note
    with pytest.raises(InvalidArgument) as error:
        verbs.find("/runs", "config.json:lr > 0")
    assert "rows=directories" in error.value.hint


def test_aggregate_takes_directories_if_the_fields_are_in_different_files(
    verbs: Verbs[Client],
) -> None:
    found = verbs.aggregate("/runs", "count, max(loss.max)", by="status")
    assert found.rows == [["done", 2, 9], ["failed", 1, 7], ["running", 1, 6]]
    assert found.note
    both = verbs.aggregate("/runs", "count, max(loss.max), max(lr)", by="status")
    assert [row[:3] for row in both.rows] == found.rows
    assert verbs.aggregate("/runs", "min(loss.max)", where="status = 'done'").rows == [[8]]
    assert verbs.aggregate("/runs", where="status = 'done' and loss.max > 8").rows == [[1]]
    assert verbs.aggregate("/runs", "count, max(loss.max), max(lr)").rows == [[16, 9, 0.1]]
    assert verbs.aggregate("/runs", "max(loss.max)", "", "lr > 0", "files").rows == [[None]]
    assert "rows=directories" in verbs.find("/runs", "lr > 0", sort="loss.max").note


def test_missing_values_and_nan_are_last_in_both_directions(verbs: Verbs[Client]) -> None:
    assert runs(verbs, sort="lr, name") == "2134"
    assert runs(verbs, sort="lr desc, name") == "1324"
    assert runs(verbs, sort="who, name desc") == "1432"
    files = verbs.find("/runs", sort="lr desc", limit=20).rows
    assert [row[1] for row in files] == [0.1, 0.1, 0.01, *[None] * 13]
    assert [row[1] for row in verbs.find("/runs", sort="lr", limit=2).rows] == [0.01, 0.1]


def test_an_unknown_field_names_the_nearest(verbs: Verbs[Client]) -> None:
    with pytest.raises(UnknownField) as error:
        verbs.find("/runs", "statsu = 'done'")
    assert "status" in error.value.hint
    with pytest.raises(UnknownField) as error:
        verbs.find("/runs", sort="min", rows="directories")
    assert "loss.min" in error.value.hint


def test_a_field_of_several_files_has_to_be_chosen(fs: Client) -> None:
    fs.publish("/runs", {"1/a.json": b'{"n": 1}', "1/b.json": b'{"n": 2}'})
    verbs = Verbs(fs)
    with pytest.raises(InvalidArgument, match="several files") as error:
        runs(verbs, "n = 1")
    assert "a.json:n" in error.value.hint
    assert runs(verbs, "b.json:n = 2") == "1"


@pytest.mark.parametrize("copy", ["backup/config.json", "config copy.json", "a/b/old.json"])
def test_a_copy_in_one_directory_does_not_count(fs: Client, copy: str) -> None:
    files = {f"{n}/config.json": b'{"lr": %d}' % n for n in (1, 2)}
    fs.publish("/runs", files | {f"2/{copy}": b'{"lr": 9}'})
    verbs = Verbs(fs)
    assert runs(verbs, "lr = 2") == runs(verbs, f'"{copy}:lr" = 9') == "2"
    assert runs(verbs, "lr = 9") == ""
    # The field is in another file here, or set by hand.
    fs.publish("/runs/3", {"args.yaml": b"lr: 3"})
    for own, value in (({}, 1), ({"lr": 0}, 0)):
        fs.set_fields("/runs/1", **own)
        found = verbs.find("/runs", rows="directories", sort="name", show="lr").rows
        assert [row[2] for row in found] == [value, 2, 3]
        assert runs(verbs, "lr > 2") == "3"
        short, hidden = verbs.catalog("/runs", rows="directories").rows
        assert (short[:2], 9 in short[2]) == (["lr", 3], False)
        assert runs(verbs, f"{hidden[0]} = 9") == "2"


def test_the_common_file_counts_and_then_the_nearest(fs: Client) -> None:
    files = {f"{n}/conf/c.json": b'{"lr": 1}' for n in (1, 2)}
    files |= {f"{n}/conf/step-1/c.json": b'{"lr": 2}' for n in (1, 2)}
    fs.publish("/runs", files | {"2/old.json": b'{"lr": 3}'})
    assert Verbs(fs).aggregate("/runs", by="lr", rows="directories").rows == [[1, 2]]


def test_a_field_is_in_another_file_of_each_directory(fs: Client) -> None:
    fs.publish("/runs", {"1/a.json": b'{"n": 1}', "2/step-9/b.yaml": b"n: 2", "3/c.txt": b""})
    verbs = Verbs(fs)
    assert runs(verbs, "n > 0", sort="n desc") == "21"
    assert runs(verbs, sort="n, name") == "123"
    assert verbs.catalog("/runs", rows="directories").rows[0] == ["n", 2, [1, 2]]
    assert verbs.aggregate("/runs", "count, max(n)", rows="directories").rows == [[3, 2]]


def test_the_catalog_shows_what_is_known_of_a_column_together(fs: Client) -> None:
    notes = json.dumps({"notes": "Longer than a value to compare with. " * 5}).encode()
    fs.publish("/d", {"a.csv": b"n,val loss\n1,2\n2,3\n", "a.json": notes})
    assert Verbs(fs).catalog("/d").rows == [
        ['"val loss.min/max/last"', 1, "2..3"],
        ["n.min/max/last", 1, "1..2"],
        ["notes", 1, "<text>"],
        ["rows", 1, [2]],
    ]


def test_the_catalog_has_only_values_of_its_rows(fs: Client) -> None:
    files = {"a/1/config.json": 1, "a/2/other.json": 2, "a/beside.json": 3, "b/far.json": 4}
    fs.publish("/d", {name: b'{"lr": %d}' % lr for name, lr in files.items()})
    fs.set_fields("/d/a/1", tag=5)
    fs.set_fields("/d/a/beside.json", tag=6)
    fs.snapshots.create("/d", "catalog")
    for verbs in (Verbs(fs), Verbs(fs, at="catalog")):
        assert verbs.catalog("/d/a").rows == [["lr", 3, [1, 2, 3]], ["tag", 1, [6]]]
        rows = verbs.catalog("/d/a", rows="directories").rows
        assert rows == [["lr", 2, [1, 2]], ["tag", 1, [5]]]
    fs.snapshots.delete("catalog")


def test_mappings_with_many_entries_are_last_in_the_catalog(fs: Client) -> None:
    labels = {f"l{number}": number for number in range(30)}
    fs.publish("/d", {"a.json": json.dumps({"labels": labels, "z": {"lr": 0.1}}).encode()})
    assert Verbs(fs).catalog("/d", limit=2).rows == [["z.lr", 1, [0.1]], ["labels.l0", 1, [0]]]


def test_agents_get_the_catalog_as_one_row_for_each_count(fs: Client) -> None:
    one = {"a b": "x y", "n": 1, "ok": True, "tag": "adam"}
    two = {"n": "1", "ok": "true", "tag": "it's"}
    fs.publish("/d", {"1.json": json.dumps(one).encode(), "2.json": json.dumps(two).encode()})
    assert json.loads(to_json(Verbs(fs).catalog("/d").compact())) == {
        "columns": ["files", "fields"],
        "rows": [[2, "n=1|'1' ok='true'|true tag=adam|'it''s'"], [1, "\"a b\"='x y'"]],
    }


@pytest.mark.parametrize(
    "data",
    [
        b"// no JSON",
        b'{"lr": 1}' + b" " * DOCUMENT_BYTES_MAX,
        json.dumps({f"{n:x}": n for n in range(FIELDS_MAX)} | {"lr": 1}).encode(),
    ],
    ids=["invalid", "large", "many fields"],
)
def test_answers_name_a_file_that_was_not_read_if_it_matters(fs: Client, data: bytes) -> None:
    files = {f"{n}/state.json": b'{"n": %d}' % n for n in (1, 2)}
    fs.publish("/d", files | {"1/conf/a.json": b'{"lr": 1}', "2/conf/a.json": data})
    verbs, bad = Verbs(fs), "/d/2/conf/a.json"
    for rows in ("files", "directories"):
        assert bad in verbs.catalog("/d", rows=rows).note
        for where in ("lr > 0", "lr is not null", "not lr = 1", "n = 1 or lr = 1"):
            assert bad in verbs.find("/d", where, rows).note
        assert bad in verbs.find("/d", rows=rows, sort="lr").note
        assert bad in verbs.aggregate("/d", "max(lr)", rows=rows).note
        assert not verbs.aggregate("/d", rows=rows).note
        assert bad not in verbs.find("/d", "name = '1' and lr > 0", rows).note
        with pytest.raises(UnknownField) as error:
            verbs.find("/d", "other = 1", rows)
        assert bad in error.value.hint
    assert bad in verbs.grep("n", "/d", where="lr = 1").note
    assert not verbs.find("/d", "n > 0", "directories").note
    assert not verbs.find("/d", "n = 1", "directories", show="lr").note
    assert not verbs.find("/d/1", "lr > 0").note
    fs.set_fields(bad, seen=True)
    fs.write_bytes("/d/2/copy.json", b'{"lr": 2}')
    assert bad in verbs.find("/d", "lr > 0", "directories").note
    fs.write_bytes(bad, b"{}")
    assert not verbs.find("/d", "lr > 0").note


def test_answers_name_fields_set_by_hand_that_are_not_json(fs: Client) -> None:
    fs.publish("/d", {"1/a.txt": b"", "2/a.txt": b""})
    fs.set_fields("/d/1", state="done")
    fs.setxattr("/d/2", "user.fields", b"state=done")
    assert "/d/2" in Verbs(fs).find("/d", "state = 'done'", "directories").note


def test_a_sum_keeps_its_cents(fs: Client) -> None:
    fs.publish("/bills", {"a.json": b'{"c": 1234567.89}', "b.json": b'{"c": 0.01}'})
    assert Verbs(fs).aggregate("/bills", "sum(c)").rows == [[1234567.9]]


def test_groups(verbs: Verbs[Client]) -> None:
    found = verbs.aggregate("/runs", "count(*), min(lr), avg(n), sum(n)", by="status")
    assert found.columns == ["status", "count(*)", "min(lr)", "avg(n)", "sum(n)"]
    assert found.rows == [
        ["done", 2, 0.01, 1.5, 3],
        ["failed", 1, 0.1, None, 0],
        ["running", 1, None, 4, 4],
        [None, 12, None, None, 0],
    ]
    assert verbs.aggregate("/runs", where="lr > 0").rows == [[3]]
    assert verbs.aggregate("/runs", 'max("val loss")', rows="directories").rows == [[3]]
    for wrong in (
        "",
        "count(",
        "drop(lr)",
        "min()",
        "min( )",
        "min(lr, n)",
        "min(lr); drop table names",
    ):
        with pytest.raises(InvalidArgument):
            verbs.aggregate("/runs", wrong)


def test_the_catalog_shows_types_and_common_values(verbs: Verbs[Client]) -> None:
    found = {row[0]: row[1:] for row in verbs.catalog("/runs", rows="directories").rows}
    assert found["status"] == [4, ["done", "failed", "running"]]
    assert found["ok"] == [3, [False, True]]
    assert found["n"] == [4, [1, 2, 4, "3"]]
    assert found['"val loss"'] == [1, [3]]
    assert found.pop("loss.min/max/last") == [4, "1..9"]
    assert found["split"][0] == 4
    assert found["logs/out.txt:size"] == [4, ""]
    assert not {"logs:size", "eval:size", "config.json:size"} & set(found)
    for name in found:
        verbs.find("/runs", f"{name} is not null", rows="directories")


def test_the_catalog_shows_the_values_of_each_file(fs: Client) -> None:
    files = {"a/x/c.json": 1, "a/y/c.json": 2, "b/c.json": 5, "a/x/y/c.json": 9}
    fs.publish("/k", {path: b'{"lr": %d}' % lr for path, lr in files.items()})
    found = {row[0]: row[2] for row in Verbs(fs).catalog("/k", rows="directories").rows}
    assert found == {"c.json:lr": [5], "x/c.json:lr": [1], "y/c.json:lr": [2], "x/y/c.json:lr": [9]}


def test_a_field_of_a_directory_hides_that_of_its_file_alone(fs: Client) -> None:
    fs.publish("/s", {f"{n}/status.json": b'{"status": "failed"}' for n in (1, 2, 3)})
    fs.set_fields("/s/1", status="done")
    fs.mkdir("/s/4")
    fs.set_fields("/s/4", status=7)
    verbs = Verbs(fs)
    found = verbs.aggregate("/s", by="status", rows="directories").rows
    assert found == [[7, 1], ["done", 1], ["failed", 2]]
    failed = verbs.find("/s", "status = 'failed'", rows="directories", show="status").rows
    assert failed == [["/s/2", "failed"], ["/s/3", "failed"]]
    assert verbs.find("/s", "status is null", rows="directories").total == 0
    shown = [row for row in verbs.catalog("/s", rows="directories").rows if row[0] == "status"]
    assert shown == [["status", 4, [7, "done", "failed"]]]


def test_fields_of_directories_are_found_with_the_hint(fs: Client) -> None:
    fs.mkdir("/own/1", parents=True)
    fs.set_fields("/own/1", state="done")
    with pytest.raises(UnknownField) as error:
        Verbs(fs).find("/own", "state = 'done'")
    assert "rows=directories" in error.value.hint
    assert Verbs(fs).find("/own", "state = 'done'", rows="directories").total == 1


def test_the_catalog_leaves_out_values_of_replaced_files(fs: Client) -> None:
    verbs = Verbs(fs)
    fs.publish("/d", {f"{n}.json": b'{"n": %d, "m": %d}' % (n, n % 2) for n in range(60)})
    assert verbs.catalog("/d").rows[:2] == [["m", 60, [0, 1]], ["n", 60, "0..59"]]
    new = {f"{n}.json": b'{"n": %d, "m": 2}' % (n % 10 + 20) for n in range(60)}
    fs.publish("/d", new, "merge")
    assert verbs.catalog("/d").rows[:2] == [["m", 60, [2]], ["n", 60, "20..29"]]


WHERE = "status = 'done' and (loss.min < 0.3 or not tag in ('a', 'b')) and \"x y\" between 1 and 2"


def test_a_condition_cut_anywhere_is_refused_or_understood() -> None:
    for end in range(len(WHERE)):
        with suppress(InvalidArgument):
            Parser(WHERE[:end]).condition()


def test_no_text_is_too_wild(verbs: Verbs[Client]) -> None:
    rng = random.Random(7)
    words = [
        "status",
        "=",
        "'",
        "(",
        ")",
        "and",
        "or",
        "not",
        "in",
        "1",
        '"',
        ",",
        "null",
        "is",
        "\0",
        "é",
        ";",
        "--",
    ]
    for _ in range(300):
        where = " ".join(rng.choices(words, k=rng.randint(1, 12)))
        with suppress(InvalidArgument):
            Parser(where).condition()
    for where in (
        "status = 'done'; drop table names",
        "status = (select name from sqlite_master)",
        "load_extension('x') = 1",
        "(" * (DEPTH_MAX + 1) + "status = 'x'" + ")" * (DEPTH_MAX + 1),
        "status = 'x" + "x" * 5000 + "'",
        "sqlite_master = 1",
        "rowid = 1",
    ):
        with pytest.raises(InvalidArgument):
            verbs.find("/runs", where)


def test_extreme_values_and_questions(fs: Client) -> None:
    fs.publish("/d", {f"{n}.json": b'{"n": 1e308, "day": "2024-0%d"}' % n for n in (1, 2)})
    verbs = Verbs(fs)
    assert verbs.aggregate("/d", "SUM(n), min(day), max(day)").rows == [
        ["inf", "2024-01", "2024-02"]
    ]
    for huge in ("1e400", "1" + "0" * 400):
        assert verbs.find("/d", f"n < {huge}").total == 2
    with pytest.raises(InvalidArgument):
        verbs.find("/d", sort=",".join("n" * 1100))
    with pytest.raises(InvalidArgument):
        verbs.aggregate("/d", ",".join(["count"] * 3000))


def test_names_that_are_not_utf8(fs: Client) -> None:
    fs.publish("/d", {"\udcfe/\udcff.json": b'{"n": 1}'})
    verbs = Verbs(fs)
    ((path, name),) = verbs.find("/d", show="name").rows
    assert (path, name) == ("nokv-native:///d/%FE/%FF.json", "\udcff.json")
    assert verbs.aggregate("/d", by="name", rows="directories").rows == [["\udcfe", 1]]
    assert verbs.find("/d", '"\udcff.json:n" = 1', "directories").total == 1
    with pytest.raises(UnknownField):
        verbs.find("/d", '"\udcff" = 1')


def test_a_question_has_a_deadline(verbs: Verbs[Client], monkeypatch: pytest.MonkeyPatch) -> None:
    from nokv.agent.index import index

    assert runs(verbs) == "1234"
    monkeypatch.setattr(index, "DEADLINE_S", -1.0)
    monkeypatch.setattr(index, "_STEPS", 1)
    with pytest.raises(InvalidArgument, match="takes more than"):
        runs(verbs)


@pytest.mark.long
def test_the_best_few_are_read_from_the_order_of_values(
    fs: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without statistics, SQLite may begin with the wrong table and take 1,000 times as long."""
    from nokv.agent.index import index

    files = {f"{n}.json": b'{"n": %d, "m": %d}' % (n, n % 9) for n in range(3000)}
    fs.publish("/d", files)
    verbs = Verbs(fs)
    steps = 0

    def counted(question: object, tree: index.Tree) -> object:
        def step() -> None:
            nonlocal steps
            steps += 1

        tree.db.set_progress_handler(step, 100)
        return question(tree)  # type: ignore[operator]

    verbs.find("/d")
    monkeypatch.setattr(index, "_in_time", counted)
    best = verbs.find("/d", "m = 3", sort="n desc", limit=5).rows
    assert [row[1] for row in best] == [2991, 2982, 2973, 2964, 2955]
    assert steps < 3000
    assert sqlite3.sqlite_version_info >= (3, 33)


def test_numbers_come_first_in_both_directions(fs: Client) -> None:
    values = {"a": 0.9, "b": "N/A", "c": [0.1], "d": True, "e": 1, "f": None}
    files = {f"{run}/r.json": json.dumps({"acc": one}).encode() for run, one in values.items()}
    fs.publish("/runs", files)
    for rows in ("files", "directories"):
        for sort, order in (("acc", "aebcdf"), ("acc desc", "eacbdf")):
            for limit in range(1, 7):
                found = Verbs(fs).find("/runs", rows=rows, sort=sort, limit=limit).rows
                assert "".join(row[0].split("/")[2] for row in found) == order[:limit]
    assert Verbs(fs).aggregate("/runs", by="acc").rows[-1] == [None, 1]
    assert Verbs(fs).find("/runs", "acc = 'x'").note
    assert not Verbs(fs).find("/runs", "acc like '%0.1%' or acc = '[0.1]'").note


def test_fields_of_directories_are_not_left_out_silently(fs: Client, verbs: Verbs[Client]) -> None:
    def notes() -> list[str]:
        return [
            verbs.find("/runs", "status = 'done'").note,
            verbs.find("/runs", sort="status").note,
            verbs.aggregate("/runs", by="status").note,
            verbs.catalog("/runs").note,
        ]

    fs.set_fields("/runs/3/config.json", status="done")
    assert not any(notes())
    fs.set_fields("/runs/4", status="done")
    assert all(notes())
    assert not verbs.find("/runs", "lr = 0.1").note
    assert not verbs.find("/runs", "status = 'done'", rows="directories").note


@pytest.mark.parametrize("rows", ["files", "directories"])
def test_a_last_row_without_newline_counts_with_a_note(fs: Client, rows: Rows) -> None:
    files = {"a/m.csv": b"n,loss\n1,0.5\n2,0.", "b/m.csv": b"n,loss,tag\n1,0.2,x"}
    fs.publish("/runs", files | {"b/c.json": b'{"lr": 1}'})
    verbs = Verbs(fs)
    best = verbs.find("/runs", rows=rows, sort="loss.min", limit=1)
    assert (best.rows[0][1], "/runs/a/m.csv" in best.note) == (0, True)
    assert verbs.aggregate("/runs", "min(loss.min)", rows=rows).note
    assert not verbs.find("/runs", "lr = 1", rows=rows).note
    fs.append("/runs/a/m.csv", b"45\n")
    best = verbs.find("/runs", rows=rows, sort="loss.min", limit=1)
    assert (best.rows[0][1], best.note) == (0.2, "")


def test_an_empty_answer_explains_the_wildcards(verbs: Verbs[Client]) -> None:
    assert "%" in verbs.find("/", "name like '*.json'").note
    assert not verbs.find("/", "name like '%.none'").note


def test_an_ignored_file_is_named_if_its_value_differs(fs: Client) -> None:
    losses = {"a/v0": 5, "b/v0": 4, "b/v1": 4, "c/v0": 9, "c/v1": 1, "d/v0": 7}
    fs.publish("/d", {f"{run}/m.csv": b"n,loss\n1,%d\n" % one for run, one in losses.items()})
    verbs = Verbs(fs)
    for answer in (
        verbs.find("/d", rows="directories", sort="loss.min", limit=1),
        verbs.find("/d", "loss.min < 2", "directories"),
        verbs.aggregate("/d", "min(loss.min)", rows="directories"),
        verbs.grep("n", "/d", where="loss.min < 2"),
    ):
        assert re.findall(r"/d/\S+", answer.note) == ["/d/c/v1/m.csv"]
    assert not verbs.find("/d", "name != 'c'", "directories", sort="loss.min").note
    assert not verbs.find("/d", rows="directories", sort="n.max, v0/m.csv:loss.min").note
    fs.publish("/d/a/old", {f"{n}/m.csv": b"loss\n0\n" for n in range(IGNORED_NAMED_MAX + 6)})
    note = verbs.find("/d", rows="directories", sort="loss.min").note
    assert (note.count("/d/"), "7" in note.split()) == (IGNORED_NAMED_MAX, True)


def test_files_that_a_field_of_another_directory_hides_are_named(fs: Client) -> None:
    fs.publish("/d", {f"{run}/{name}.json": b'{"n": 1}' for run in "ab" for name in "xy"})
    fs.set_fields("/d/a", n=2)
    note = Verbs(fs).find("/d", "n = 1", "directories").note
    assert re.findall(r"/d/\S+", note) == ["/d/b/x.json", "/d/b/y.json"]


@pytest.mark.parametrize("rows", ["files", "directories"])
def test_a_doubt_about_one_column_is_only_in_answers_about_it(fs: Client, rows: Rows) -> None:
    fs.publish("/d", {"a/m.csv": b"n,acc,loss\n1,0.5,2\n2,90%,NA\n"})
    verbs = Verbs(fs)
    for own in ({}, {"seen": True}):
        fs.set_fields("/d/a/m.csv", **own)
        fields = ("n.max", "acc.max", "loss.min", "loss.last")
        noted = [one for one in fields if "/d/a/m.csv" in verbs.find("/d", "", rows, one).note]
        assert noted == ["acc.max", "loss.last"]


def test_numbers_in_quotes_beside_numbers_are_reported(fs: Client) -> None:
    one, other = {"lr": 0.1, "commit": 1234567}, {"lr": "0.5", "commit": "abc"}
    fs.publish("/d", {"a.json": json.dumps(one).encode(), "b.json": json.dumps(other).encode()})
    verbs = Verbs(fs)
    assert "0.5" in verbs.aggregate("/d", "max(lr)").note
    assert "1234567" in verbs.find("/d", "commit = '1234567'").note
    assert not verbs.find("/d", "commit = 'abc'").note


def test_answers_name_links_because_they_do_not_follow_them(fs: Client) -> None:
    fs.publish("/d", {"blobs/9f": b'{"size": 1, "depth": 2}', "a/c.json": b'{"n": 1}'})
    verbs, link = Verbs(fs), "/d/a/model.json"
    assert not verbs.catalog("/d").note
    fs.symlink("a", "/d/latest")
    fs.symlink("../blobs/9f", link)
    for rows in ("files", "directories"):
        assert link in verbs.find("/d", "n = 1", rows).note
        assert link in verbs.aggregate("/d", rows=rows).note
        assert link in verbs.catalog("/d", rows).note
    with pytest.raises(UnknownField) as error:
        verbs.find("/d", "depth = 2")
    assert link in error.value.hint
    fs.unlink(link)
    assert "/d/latest" in verbs.catalog("/d").note


def test_the_catalog_keeps_the_ends_of_a_narrow_range_apart(fs: Client) -> None:
    fs.publish("/d", {"a.csv": b"acc\n0.99991\n0.99994\n"})
    assert Verbs(fs).catalog("/d").rows[0] == ["acc.min/max/last", 1, "0.99991..0.99994"]
