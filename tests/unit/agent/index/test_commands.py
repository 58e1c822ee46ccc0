"""The commands `find`, `aggregate`, `catalog` and `index`."""

from __future__ import annotations

import json

import pytest

from nokv.agent.index import index as following
from nokv.cli.agent import find_aggregate
from nokv.cli.main import main
from nokv.client.sync import Client

Captured = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def _runs(fs: Client, address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NOKV_CLUSTER", address)
    files = {f"{n}/config.json": b'{"lr": 0.%d, "opt": "adam"}' % n for n in (1, 2, 3)}
    fs.publish("/runs", {**files, "1/logs/out.txt": b"12345", "x.conf": b"deep = 7\n"})


def test_answers_are_tables_for_people_and_json_for_programs(capsys: Captured) -> None:
    words = ["find", "/runs", "lr > 0.1", "--rows", "directories", "--sort", "lr desc"]
    assert main([*words, "--show", "opt,logs/out.txt:size", "--limit", "1"]) == 0
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert lines == [["path", "lr", "opt", "logs/out.txt:size"], ["/runs/3", "0.3", "adam", "-"]]
    assert main([*words, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["rows"] == [["/runs/3", 0.3], ["/runs/2", 0.2]]
    assert main(["find", "lr > 0.2 and opt != 'http://x'", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["total"] == 1
    assert main(["aggregate", "/runs", "count, max(lr)", "--by", "opt", "--where", "lr > 0"]) == 0
    assert capsys.readouterr().out.splitlines()[1].split() == ["adam", "3", "0.3"]
    assert main(["catalog", "/runs"]) == 0
    assert "0.1, 0.2, 0.3" in capsys.readouterr().out
    assert main(["catalog", "/runs", "--json"]) == 0
    assert [0.1, 0.2, 0.3] in [row[-1] for row in json.loads(capsys.readouterr().out)["rows"]]


def test_a_wrong_field_names_the_nearest(capsys: Captured) -> None:
    assert main(["find", "/runs", "lrr > 0.1"]) != 0
    assert "did you mean lr" in capsys.readouterr().err


def test_the_index_is_shown_and_its_rules_change(capsys: Captured) -> None:
    assert main(["index", "/runs"]) == 0
    assert "not built yet" in capsys.readouterr().out
    assert main(["index", "/runs", "--wait", "--rule", "*.conf=toml"]) == 0
    shown = capsys.readouterr().out
    assert "*.conf = toml" in shown
    assert "0 directories, 0 files" in shown
    assert main(["index", "/runs", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["rules"], found["files_left"]) == ({"*.conf": "toml"}, 0)
    assert main(["find", "/runs", "deep = 7", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["total"] == 1
    assert main(["index", "/runs", "--rule", "*.conf="]) == 0
    assert "toml" not in capsys.readouterr().out
    assert main(["index", "--rule", "*.conf=xml"]) != 0


def test_another_process_goes_on_with_a_long_build(
    capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[list[str]] = []
    monkeypatch.setattr(
        find_aggregate.subprocess, "Popen", lambda words, **_: started.append(words)
    )
    monkeypatch.setattr(following, "PATIENCE_S", 0.0)
    assert main(["find", "/runs", "lr > 0.1"]) != 0
    assert "ask again" in capsys.readouterr().err
    assert started[0][3:5] == ["index", "--wait"]
    monkeypatch.setattr(following, "PATIENCE_S", 20.0)
    assert main(started[0][3:]) == 0
