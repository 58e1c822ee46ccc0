"""The checker of the workload `write-back` accepts marked losses at the end, and nothing else."""

from __future__ import annotations

from pathlib import Path

import pytest

from nokv_campaign.record import Recorder
from nokv_campaign.workloads.losses import DAMAGED, END, MARK, REFUSED, SDK, SYNC
from nokv_campaign.workloads.workload import Unknown
from nokv_campaign.workloads.write_back import WriteBack

Line = tuple[str, str, object, str]
"""An operation: its function, key, value and outcome."""


def wrote(path: str, writer: str = "a", outcome: str = "ok") -> Line:
    return "write", path, f"{writer} {path}", outcome


def found(path: str, writer: str = "a") -> Line:
    return "read", path, f"{writer} {path}", "ok"


ONE, TWO, CLAIM = "files/1", "files/2", "claims/1"
SYNCED = wrote(SYNC)
MARKED: Line = ("read", MARK, 1, "ok")
CLEAN: Line = ("read", MARK, 0, "ok")

HELD: dict[str, list[Line]] = {
    "nothing is lost": [wrote(ONE), SYNCED, wrote(TWO), CLEAN, found(ONE), found(TWO)],
    "the end is lost": [wrote(ONE), SYNCED, wrote(TWO), MARKED, CLEAN, found(ONE)],
    "the next life works": [wrote(ONE), MARKED, wrote(TWO, "b"), wrote(SYNC, "b"), found(TWO, "b")],
    "a failed change is missing": [wrote(ONE, outcome="info"), wrote(TWO), CLEAN, found(TWO)],
    "the sync failed": [wrote(ONE), wrote(SYNC, outcome="info"), MARKED],
    "the first winner is lost": [wrote(CLAIM), wrote(CLAIM, SDK), MARKED, found(CLAIM, SDK)],
    "one winner": [wrote(CLAIM), wrote(CLAIM, "b", "missed"), CLEAN, found(CLAIM)],
    "a claim is cut": [wrote(CLAIM), MARKED, ("read", CLAIM, DAMAGED, "ok")],
}
VIOLATED: dict[str, list[Line]] = {
    "a gap": [wrote(ONE), wrote(TWO), MARKED, found(TWO)],
    "a gap before a failed change": [wrote(ONE), wrote(TWO, outcome="info"), MARKED, found(TWO)],
    "a synced change is lost": [wrote(ONE), SYNCED, MARKED],
    "a silent loss": [wrote(ONE), CLEAN],
    "the mark of an earlier loss": [MARKED, wrote(ONE), CLEAN],
    "the mark of a later loss": [wrote(ONE), CLEAN, wrote(TWO, "b"), MARKED],
    "the second client's change is lost": [wrote(ONE, SDK), MARKED],
    "the second client is refused": [("write", REFUSED, "Delegated", "ok"), CLEAN],
    "two winners": [wrote(CLAIM), wrote(CLAIM, "b"), CLEAN, found(CLAIM, "b")],
    "the loser's bytes": [wrote(CLAIM, "b", "missed"), CLEAN, found(CLAIM, "b")],
    "a renamed file is cut": [wrote(ONE), MARKED, ("read", ONE, DAMAGED, "ok")],
}


def recorded(path: Path, lines: list[Line]) -> Path:
    recorder = Recorder(path)
    for process, (function, key, value, outcome) in enumerate(lines):
        recorder.add(process, "invoke", function, value, key=key)
        kind, answer = ("ok", False) if outcome == "missed" else (outcome, value)
        recorder.add(process, kind, function, answer, key=key)
    recorder.close()
    return path


@pytest.mark.parametrize("name", HELD | VIOLATED)
def test_each_planted_fault_is_found(name: str, tmp_path: Path) -> None:
    lines = [*(HELD | VIOLATED)[name], ("write", END, "", "ok")]
    findings = WriteBack.check(recorded(tmp_path / "history", lines))
    assert len(findings) == (name in VIOLATED)
    assert all(one.operations for one in findings)


def test_a_history_without_its_last_reads_is_not_judged(tmp_path: Path) -> None:
    with pytest.raises(Unknown):
        WriteBack.check(recorded(tmp_path / "history", [wrote(ONE)]))
