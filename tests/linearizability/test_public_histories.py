"""`nokv-check` on public histories of real systems, whose verdicts are others'.

The files are not part of the project. `NOKV_HISTORIES` names a folder that holds them:
`etcd/*.log` and `etcd/VERDICTS`, `kv/*.txt` (both github.com/anishathalye/porcupine, test_data),
`knossos/good` and `knossos/bad` (github.com/jepsen-io/knossos, data/cas-register).
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from nokv_campaign import histories
from nokv_campaign.judging import judge
from nokv_model.linearizability.checkers import Verdict

FOLDER = Path(os.environ.get("NOKV_HISTORIES", "/nonexistent"))
pytestmark = pytest.mark.skipif(
    not FOLDER.is_dir(), reason="NOKV_HISTORIES names no folder with the public histories"
)


def verdict(path: Path, kind: str) -> Verdict:
    found = judge(histories.read(path, kind))
    assert bool(found.needed) == (found.verdict == Verdict.NOT_LINEARIZABLE)
    return found.verdict


def test_etcd() -> None:
    lines = (FOLDER / "etcd" / "VERDICTS").read_text().splitlines()
    words = {"linearizable": Verdict.LINEARIZABLE, "not-linearizable": Verdict.NOT_LINEARIZABLE}
    wanted = {name: words[word] for name, word in (line.split() for line in lines)}
    assert len(wanted) > 50
    assert {name: verdict(FOLDER / "etcd" / name, "register") for name in wanted} == wanted


@pytest.mark.parametrize("folder", ["good", "bad"])
def test_knossos(folder: str) -> None:
    wanted = Verdict.LINEARIZABLE if folder == "good" else Verdict.NOT_LINEARIZABLE
    files = sorted((FOLDER / "knossos" / folder).glob("*.edn"))
    assert files
    assert {path.name: verdict(path, "register") for path in files} == {
        path.name: wanted for path in files
    }


@pytest.mark.parametrize("name", ["c01-ok", "c01-bad", "c10-ok", "c10-bad", "c50-ok", "c50-bad"])
def test_kv(name: str) -> None:
    path = FOLDER / "kv" / f"{name}.txt"
    if not path.exists():
        pytest.skip(f"the folder has no {path.name}")
    wanted = Verdict.LINEARIZABLE if name.endswith("ok") else Verdict.NOT_LINEARIZABLE
    assert verdict(path, "kv") == wanted
