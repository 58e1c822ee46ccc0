"""Commands whose packages are not installed name the extra that has them."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest
from tests.unit.frame import source

from nokv._guard import EXTRAS

ADMINISTRATION = [
    "init --node 1 --store local:/x",
    "serve",
    "up",
    "fsck",
    "doctor --config n.toml",
    "volume adopt",
    "volume reclaim",
    *(f"raft-log {action}" for action in ("verify", "dump", "skip 1", "skips")),
    *(f"gc {action}" for action in ("status", "pending", "run", "orphans")),
    *(f"backup {action}" for action in ("create", "verify file:b", "delete b")),
    "backup restore file:b --config n.toml",
    "member add 2 --incarnation 1 --peer 127.0.0.1:1 --rpc 127.0.0.1:2",
    *(f"member {action}" for action in ("promote 2", "remove 2", "transfer", "join-file j")),
    "certs init --cluster 00",
    "certs node 1",
    "certs client me",
]


WITHOUT_EXTRAS = """
import sys
from nokv.cli.main import main
sys.modules.update(dict.fromkeys({modules!r}))
for line in {lines!r}:
    print("code", main(line.split()), flush=True)
"""


def test_every_command_names_the_missing_extra(tmp_path: Path) -> None:
    (tmp_path / "node.toml").touch()
    (tmp_path / "b").touch()
    program = WITHOUT_EXTRAS.format(modules=EXTRAS["server"], lines=ADMINISTRATION)
    environment = os.environ | {"NOKV_CLUSTER": "127.0.0.1:1", "XDG_DATA_HOME": str(tmp_path)}
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=tmp_path,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    answers = done.stdout.split("code ")
    assert len(answers) == len(ADMINISTRATION) + 1, done.stdout
    for line, said, code in zip(ADMINISTRATION, answers, answers[1:], strict=False):
        assert "pip install '.[server]'" in said, line
        expected = "1\n" if line.startswith("doctor") else "2\n"  # doctor goes on checking
        assert code.startswith(expected), line


@pytest.mark.long
def test_the_table_of_extras_is_that_of_the_package() -> None:
    project = tomllib.loads((source.ROOT / "pyproject.toml").read_text())["project"]
    distributions = packages_distributions()
    for extra, modules in EXTRAS.items():
        wanted = project["optional-dependencies"][extra]
        names = {re.split("[=>]", one)[0] for one in wanted}
        packages = {distributions[module][0].lower() for module in modules}
        assert packages == {name for name in names if not name.startswith("nokv[")}
