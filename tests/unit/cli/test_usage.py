"""Help, wrong usage, and the order of options."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.unit.cli.conftest import Done

from nokv.cli.main import COMMANDS, main


def test_help_of_a_command(capsys) -> None:
    for words in (["help", "snapshot", "create"], ["snapshot", "create", "-h"]):
        assert main(words) == 0
        assert capsys.readouterr().out.startswith("usage: nokv snapshot create")
    for name in ("ls", "du"):
        assert main([name, "-h"]) == 0
        assert capsys.readouterr().out.startswith(f"usage: nokv {name}")
    assert main(["help", "none"]) == 2


@pytest.mark.parametrize("line", ["stat -Lh /", "rm -rfh /", "ls --none /", "ls -lz /"])
def test_an_unknown_flag_is_an_error(line: str, capsys) -> None:
    assert main(line.split()) == 2
    told = capsys.readouterr()
    assert told.out == ""
    assert told.err.startswith(f"usage: nokv {line.split(maxsplit=1)[0]} ")


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("lss /", "did you mean ls?"),
        ("snapshot creat /", "did you mean create?"),
        ("ls -lhxr /", " -x"),
        ("ls --json=3 /", "--json"),
    ],
)
def test_a_mistyped_word(line: str, advice: str, capsys) -> None:
    assert main(line.split()) == 2
    assert advice in capsys.readouterr().err


def test_the_module_is_the_program() -> None:
    said = subprocess.check_output([sys.executable, "-m", "nokv", "version"], text=True)
    assert re.fullmatch(r"nokv \d\S*\n", said)


def test_every_command_has_a_module_and_a_parser() -> None:
    from nokv.cli.main import parser_of

    help_text = parser_of(*COMMANDS).format_help()
    assert all(f"    {name}" in help_text for name in COMMANDS)


def test_options_that_contradict_or_are_empty(nokv) -> None:
    nokv("mkdir", "-p", "/both/a", "/both/b")
    assert nokv("mv", "--exchange", "-n", "/both/a", "/both/b").code == 2
    assert nokv("snapshot", "create", "/both", "--name", "").code == 2
    assert nokv("ls", "--timeout", "20s", "/both").code == 0


def test_options_between_operands(nokv, tmp_path: Path) -> None:
    assert nokv("mkdir", "/mixed/a", "-p", "/mixed/b", "-m", "700", "/mixed/c").code == 0
    assert nokv("get", "/mixed/a", "/mixed/b", "-r", tmp_path).code == 0
    assert sorted(path.name for path in tmp_path.iterdir()) == ["a", "b"]
    assert nokv("rm", "/mixed/a", "--wrong", "/mixed/b", "-r").code == 2
    assert nokv("rm", "/mixed/a", "-r", "/mixed/b").code == 0
    assert nokv("ls", "/mixed").out == "c\n"


def test_empty_addresses_do_not_select_the_default_cluster(nokv) -> None:
    assert nokv("mkdir", "--cluster", "", "/unaddressed").code == 2
    assert nokv("stat", "/unaddressed").code == 1


def test_flags_of_grep_and_units_of_cat(nokv, tmp_path: Path) -> None:
    (tmp_path / "f").write_text("." * 1024 + "needle\n")
    nokv("publish", tmp_path, "/flagged")
    assert nokv("cat", "--offset", "1K", "/flagged/f").out == "needle\n"
    assert nokv("grep", "-rnE", "ne+dle", "/flagged").out.endswith("needle\n")


@pytest.mark.parametrize(
    "line", ["cat /f --at", "cp /f /g --at", "grep x / --at", "mount m --snapshot"]
)
def test_an_empty_name_of_a_snapshot_is_not_the_present(
    nokv: Callable[..., Done], line: str
) -> None:
    done = nokv(*line.split(), "")
    assert (done.code, line.rsplit(maxsplit=1)[-1] in done.err.splitlines()[-1]) == (2, True)
