"""`nokv-campaign`: what it chooses, what it leaves, and one real run."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import time
import xml.etree.ElementTree as ET
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
import yaml

from nokv.errors import ConfigError
from nokv_campaign import main, runs
from nokv_campaign.campaign import judge
from nokv_campaign.nemeses import NEMESES, plan, plan_all
from nokv_campaign.record import PROCESSES, Recorder
from nokv_campaign.runs import Fault, Options, Outcome, Run
from nokv_campaign.workloads import WORKLOADS, watches
from nokv_campaign.workloads.opens import COUNTERS
from nokv_campaign.workloads.workload import Finding

EVIL = "</script><script>alert('&')</script>"


def test_equal_seeds_choose_equal_faults() -> None:
    names = list(NEMESES)
    first, again, other = (plan(names, 3, 300.0, random.Random(seed)) for seed in (1, 1, 2))
    assert first == again != other
    assert {one.name for one in first} == set(names)
    for group in {nemesis.group for nemesis in NEMESES.values()}:
        own = [one for one in first if NEMESES[one.name].group == group]
        ends = [one.at_s + one.lasts_s for one in own]
        assert all(end < later.at_s for end, later in zip(ends, own[1:], strict=False))
        assert ends[-1] < 300.0


def test_the_nightly_workflow_leaves_nothing_out(tmp_path: Path) -> None:
    workflow = Path(__file__).parents[2] / ".github" / "workflows" / "campaigns.yml"
    jobs = yaml.safe_load(workflow.read_text())["jobs"]
    step, output = jobs["plan"]["steps"][-1], tmp_path / "output"
    environ = {"PATH": str(Path(sys.executable).parent), "GITHUB_OUTPUT": str(output)}
    subprocess.run(["/bin/sh", "-ec", step["run"]], env=environ, check=True)
    name, _, value = output.read_text().partition("=")
    assert f"steps.{step['id']}.outputs.{name}" in jobs["plan"]["outputs"]["runs"]
    assert "needs.plan.outputs.runs" in jobs["nightly"]["strategy"]["matrix"]["include"]
    matrix = json.loads(value)
    assert len(matrix) <= 256, "GitHub runs no larger matrix"
    assert {(one["workload"], name) for one in matrix for name in one["nemesis"].split(",")} == {
        (workload, name)
        for workload, kind in WORKLOADS.items()
        for name in (*NEMESES, "all")
        if kind.mounts or not name.startswith("mount-")
    }


@pytest.mark.parametrize(
    ("reported", "holds"),
    [("ab", True), ("a", False), ("aab", False), ("ba", False), ("abc", False)],
)
def test_a_watch_must_report_exactly_the_changes(
    tmp_path: Path, reported: str, holds: bool
) -> None:
    recorder = Recorder(tmp_path / "history")

    def add(function: str, value: object, key: str, end: str = "ok") -> None:
        for kind in ("invoke", end):
            recorder.add(1, kind, function, json.dumps(value), key=key)

    for path in "ab":
        add("write", "created", path)
        add("write", [ord(path), path], watches.ACKNOWLEDGED)
    add("write", "created", "c", "fail")
    add("read", [0, 200, [[ord(path), path] for path in reported]], watches.BATCHES)
    recorder.close()
    assert (watches.Watches.check(recorder.path) == []) == holds


def recorded(folder: Path, values: list[tuple[str, str]]) -> Run:
    """A run whose clients did these operations on one register, one after the other."""
    run = runs.create(folder, Options("registers", ("kill",), 60.0, 7))
    lines = [
        {
            "process": PROCESSES + 1,
            "type": kind,
            "time": 10**9 * number,
            "f": f,
            "value": value,
            "key": EVIL,
        }
        for number, (f, value) in enumerate(values)
        for kind in ("invoke", "ok")
    ]
    run.history.write_text("".join(json.dumps(line) + "\n" for line in lines))
    run.save("faults.json", [Fault(EVIL, "node 1", 0.5, 1.5)])
    run.save("recovery.json", ())
    return run


def test_a_violation_is_shown_and_text_stays_text(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = recorded(tmp_path, [("write", EVIL), ("write", "b"), ("read", EVIL)])
    assert judge(run).outcome == Outcome.VIOLATION
    page = (run.path / "index.html").read_text()
    assert page.count("&lt;script&gt;") >= 3
    assert "<script" not in page
    assert "http" not in page
    case = ET.parse(run.path / "junit.xml").find(".//failure")
    assert case is not None
    assert EVIL in str(case.text)
    assert main.main(["--dir", str(tmp_path), "show"]) == 1
    assert "read" in capsys.readouterr().out
    assert main.main(["--dir", str(tmp_path), "judge", run.name]) == 1
    assert main.main(["--dir", str(tmp_path), "show", f"{run.path}/"]) == 1
    assert main.main(["--dir", str(tmp_path), "judge", "another"]) == 2


def test_no_answers_are_no_progress(tmp_path: Path) -> None:
    run = recorded(tmp_path, [])
    assert judge(run).outcome == Outcome.NO_PROGRESS
    assert main.main(["--dir", str(tmp_path), "show"]) == 3


@pytest.mark.parametrize(("hits", "outcome"), [(5, Outcome.NO_PROGRESS), (50, Outcome.HELD)])
def test_opens_must_come_from_memory(tmp_path: Path, hits: int, outcome: Outcome) -> None:
    run = runs.create(tmp_path, Options("opens", (), 60.0, 7))
    recorder = Recorder(run.history)
    for kind in ("invoke", "ok"):
        recorder.add(PROCESSES + 1, kind, "write", (hits, 100), key=f"{COUNTERS}1")
    recorder.close()
    run.save("recovery.json", ())
    assert judge(run).outcome == outcome


def test_a_run_holds_only_if_the_cluster_recovered(tmp_path: Path) -> None:
    run = recorded(tmp_path, [("write", "a"), ("read", "a")])
    with run.history.open("a") as history:
        history.write('{"process"')  # The disk was full.
    assert judge(run).outcome == Outcome.HELD
    run.save("recovery.json", [Finding("the nodes differ")])  # and the machine stopped then
    (run.path / "verdict.json").unlink()
    assert main.main(["--dir", str(tmp_path), "judge"]) == 1
    (run.path / "recovery.json").unlink()
    assert main.main(["--dir", str(tmp_path), "judge"]) == 4


@pytest.mark.parametrize(
    ("read", "deadlines", "expected"),
    [("a", [True], True), ("a", [], False), ("a", [True, False], False), ("b", [True], False)],
)
def test_a_verdict_separates_missed_deadlines_from_wrong_results(
    tmp_path: Path, read: str, deadlines: list[bool], expected: bool
) -> None:
    run = recorded(tmp_path, [("write", "a"), ("read", read)])
    run.save("recovery.json", [Finding("", is_deadline=one) for one in deadlines])
    judge(run)
    assert json.loads((run.path / "verdict.json").read_text())["only_deadlines"] is expected


def test_a_verdict_of_an_older_release_loads(tmp_path: Path) -> None:
    run = recorded(tmp_path, [])
    run.save("verdict.json", {"outcome": "violation", "recovery": [{"text": ""}], "findings": []})
    assert run.verdict is not None
    assert not run.verdict.only_deadlines


def test_damaged_runs_are_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    runs = [recorded(tmp_path / name, [("write", "a")]) for name in "ab"]
    for run in runs:
        judge(run)
        run.path.rename(tmp_path / run.path.parent.name / "run")
    runs = [Run(tmp_path / name / "run") for name in "ab"]
    runs[0].history.write_text("{}\n" * 3)
    assert main.main(["--dir", str(tmp_path / "a"), "judge"]) == 2
    assert "damaged" in capsys.readouterr().err
    (runs[1].path / "verdict.json").write_text("{")
    runs[0].path.rename(tmp_path / "b" / "other")
    assert main.main(["--dir", str(tmp_path / "b"), "list"]) == 0
    assert "other  interrupted" in capsys.readouterr().out


@pytest.mark.parametrize("seeds", [5, pytest.param(100, marks=pytest.mark.long)])
def test_every_kind_of_fault_happens(seeds: int) -> None:
    for seed in range(seeds):
        names = ["kill", "restart", "store-minute"]
        planned = plan_all(names, 3, 70.0, random.Random(seed))
        assert {one.name for one in planned} == set(names)
        with pytest.raises(ConfigError, match="store-minute"):
            plan_all(names, 3, 60.0, random.Random(seed))


def test_wrong_options_are_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options = ["--dir", str(tmp_path), "run"]
    without_containers = ["--hosts", "processes", "--image", "nokv"]
    on_bucket = ["--hosts", "processes", "--store", "s3://b/p", "--endpoint", "http://127.0.0.1:1"]
    on_cluster = ["--cluster", "127.0.0.1:1"]
    for wrong in (
        ["--workload", "w"],
        ["--nemesis", "kill,n"],
        ["--time", "0"],
        ["--time", "nan"],
        without_containers,
        ["--store", "s3://bucket/prefix"],
        ["--hosts", "processes", "--endpoint", "http://127.0.0.1:1"],
        ["--hosts", "processes", "--store", "local:/"],
        [*on_bucket, "--nemesis", "kill,store-outage"],
        [*on_cluster, "--nemesis", "client-kill"],
        [*on_cluster, "--nemesis", "all"],
        [*on_cluster, "--shards", "2"],
        [*on_cluster, "--hosts", "containers"],
        [*on_cluster, *on_bucket],
        *([*on_cluster, "--workload", name] for name in ("model", "checkpoints", "tokens")),
    ):
        assert main.main([*options, *wrong]) == 2
        assert "nokv-campaign: " in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_the_next_run_cleans_up_after_a_killed_one(tmp_path: Path) -> None:
    killed, alive = (recorded(tmp_path / name, []) for name in ("runs", "others"))
    alive.path.rename(killed.path.with_name("alive"))
    alive = Run(killed.path.with_name("alive"))
    for run in (killed, alive):
        (run.cluster / "node-1").mkdir(parents=True)
        (run.cluster / "node-1" / "log").write_text("the end")
    with alive.running():
        runs.create(tmp_path / "runs", Options("registers", (), 60.0, 8))
        assert alive.cluster.exists()
    assert not killed.cluster.exists()
    assert (killed.path / "logs" / "node-1.log").read_text() == "the end"
    assert not alive.cluster.exists()


@pytest.mark.cluster
def test_a_real_run(tmp_path: Path) -> None:
    """Kill a node while uploads fail; all promises hold, and nothing is left running."""
    command = [sys.executable, "-m", "nokv_campaign.main", "--dir", str(tmp_path), "run"]
    command += ["--hosts", "processes", "--workload", "publish"]
    command += ["--nemesis", "kill,store-errors", "--time", "6"]
    path = os.pathsep.join(sys.path)
    done = subprocess.run(
        [*command, "--seed", "8"],
        env=os.environ | {"PYTHONPATH": path},
        capture_output=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    (run,) = runs.all_runs(tmp_path)
    assert {fault.name for fault in run.faults} == {"kill", "store-errors"}
    assert not run.cluster.exists()
    logs = {path.name for path in (run.path / "logs").iterdir()}
    assert logs >= {"node-1.log", "node-2.log", "node-3.log", "client-1.log"}


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_an_interrupted_run_leaves_no_process(tmp_path: Path, number: signal.Signals) -> None:
    command = [sys.executable, "-m", "nokv_campaign.main", "--dir", str(tmp_path), "run"]
    with subprocess.Popen(
        [*command, "--hosts", "processes"],
        env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
    ) as process:
        try:
            wait(lambda: any(path.stat().st_size for path in tmp_path.glob("*/history.jsonl")))
            assert len(processes(tmp_path)) > 3
        finally:
            process.send_signal(number)
    assert process.returncode == (-number if number == signal.SIGKILL else 130)
    wait(lambda: not processes(tmp_path))


def wait(condition: Callable[[], bool]) -> None:
    end_s = time.monotonic() + 60.0
    while not condition():
        assert time.monotonic() < end_s
        time.sleep(0.05)


def processes(folder: Path) -> list[Path]:
    """The processes that were started with a path in a folder."""
    found = []
    for one in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):  # It has ended.
            if os.fsencode(folder) in one.read_bytes():
                found.append(one)
    return found
