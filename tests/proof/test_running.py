"""The rules by which `make proof` starts, repeats, ends and judges its steps."""

import os
import random
from dataclasses import replace
from pathlib import Path

import pytest
from tests.proof import steps, turns
from tests.proof.__main__ import choose, main, report
from tests.proof.deadlines import Deadlines
from tests.proof.running import Outcome, Runner, Step, is_proved

from nokv_campaign import runs
from nokv_campaign.nemeses import matrix, plan_all

ROOT = Path(__file__).parents[2]
PASSED, WRONG, LATE, NO_VERDICT, ENDED, HUNG = Outcome
HANG = "exec sleep 300"


def step(name, *scripts, limit_s=1000, is_required=True):
    """Each run takes the next script. Its exit code is the place of its outcome."""
    left = iter(scripts)
    command, judge = lambda _: ["sh", "-c", next(left)], lambda code, _: [*Outcome][code]
    return Step(name, command, limit_s, judge, is_required)


def spend(seconds):
    return f"truncate --size +{seconds} clock"


@pytest.fixture
def runner(tmp_path, monkeypatch):
    """Its time is the size of a file, so only `spend` advances it."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("tests.proof.running.CLEANUP_S", 0.1)
    Path("clock").touch()
    return Runner(tmp_path, 45, 70, lambda: Path("clock").stat().st_size)


def test_a_wrong_result_ends_everything_at_once(runner, capsys):
    planned = [step("a", HANG), step("b", "echo E why; seq 9; exit 1"), step("c"), step("d")]
    runner.run(planned[:3], 2)
    runner.run(planned[3:])
    assert [one.outcomes for one in planned] == [[ENDED], [WRONG], [], []]
    assert not is_proved(planned)
    assert planned[1].cause == ["E why", "7", "8", "9"]
    report(planned, {}, 7)
    assert "make proof SEED=7 ONLY=b" in capsys.readouterr().out


@pytest.mark.parametrize("first", [2, 3])
@pytest.mark.parametrize("second", range(4))
def test_an_undecided_step_runs_once_more_alone(runner, first, second):
    late = step("a", f"exit {first}", f"test -s clock && exit {second}", is_required=False)
    runner.run(planned := [late, step("b", "true"), step("c", spend(50))], 2)
    assert late.outcomes == [[*Outcome][first], [*Outcome][second]]
    assert is_proved(planned) == (second == 0) != runner.has_failed


def test_a_step_that_hangs_fails_at_once_and_is_killed(runner):
    script = f"trap '' INT; echo $$ > pid; {spend(10)}; {HANG}"
    runner.run([hanging := step("a", script, "true", limit_s=10, is_required=False)])
    assert hanging.outcomes == [HUNG]
    assert runner.has_failed
    assert not is_proved([hanging])
    with pytest.raises(ProcessLookupError):
        os.kill(int(Path("pid").read_text()), 0)


@pytest.mark.parametrize("is_required", [False, True])
@pytest.mark.parametrize(
    ("script", "outcome"), [(spend(45), PASSED), (f"{spend(70)}; {HANG}", ENDED)]
)
def test_nothing_starts_or_runs_after_its_time(runner, script, outcome, is_required):
    runner.run(planned := [step(name, script, is_required=is_required) for name in "ab"])
    assert [one.outcomes for one in planned] == [[outcome], []]
    assert is_proved(planned) != is_required


@pytest.mark.parametrize("end", ["exit 2", f"{spend(70)}; {HANG}"])
def test_no_delay_hides_a_wrong_result(runner, end):
    runner.run([wrong := step("a", f"touch a-1/wrong; {end}", is_required=False)])
    assert wrong.outcomes == [WRONG]


def test_a_late_step_fails_if_no_time_remains_to_repeat_it(runner):
    runner.run([late := step("a", "exit 2", f"{spend(70)}; {HANG}", is_required=False)])
    assert late.outcomes == [LATE, ENDED]
    assert not is_proved([late])


@pytest.mark.parametrize(
    ("verdict", "only_deadlines", "outcome"),
    [
        (runs.Outcome.HELD, False, PASSED),
        (runs.Outcome.VIOLATION, False, WRONG),
        (runs.Outcome.VIOLATION, True, LATE),
        (runs.Outcome.NO_PROGRESS, False, NO_VERDICT),
        (runs.Outcome.UNKNOWN, False, NO_VERDICT),
    ],
)
def test_a_campaign_is_judged_by_its_verdict(verdict, only_deadlines, outcome, tmp_path):
    run = runs.create(tmp_path, runs.Options("publish", (), 1.0, 0))
    assert steps.by_verdict(0, tmp_path) == NO_VERDICT
    run.history.touch()
    assert steps.by_verdict(2, tmp_path) == WRONG
    run.save("verdict.json", runs.Verdict(verdict, (), (), only_deadlines))
    assert steps.by_verdict(runs.EXIT[verdict], tmp_path) == outcome


@pytest.mark.parametrize(
    ("body", "outcome"),
    [
        ("assert time.monotonic() < 0", LATE),
        ("timeout_sigalrm(request.node, get_env_settings(request.config))", WRONG),
        ("raise ExceptionGroup('', [TimeoutError(), KeyError()])", WRONG),
        ("assert 1 == 2", WRONG),
        ("error = TimeoutError(); error.__context__ = AssertionError(); raise error", WRONG),
        ("pytest.fail('Timeout')", WRONG),
    ],
)
def test_a_file_is_late_only_if_all_its_failures_are(body, outcome, pytester, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makepyfile(f"""
        import pytest, time
        from pytest_timeout import get_env_settings, timeout_sigalrm
        def test_first():
            raise TimeoutError
        def test_second(request):
            {body}
    """)
    done = pytester.inline_run("-ppytest_timeout", "--tb=no", plugins=[Deadlines(pytester.path)])
    done.assertoutcome(failed=2)
    assert steps.by_pytest(done.ret, pytester.path) == LATE
    assert (pytester.path / "wrong").exists() == (outcome == WRONG)


def test_changed_subjects_come_first_and_the_others_in_turn():
    named, mounted = "tests/stores/test_keeper.py", "tests/posix/test_a.py"
    mirrored = "tests/unit/fuse/live/test_a.py"
    others = ["tests/cluster/test_a.py", "tests/unit/fuse/snapshot/test_a.py"]
    files = {named, mounted, mirrored, *others}
    changed = {"fuse/nokv_fuse/live/keeper.py", "tests/cluster/test_b.py"}
    assert {tuple(turns.in_order(files, changed, turn)) for turn in range(10)} == {
        (named, mounted, mirrored, *others),
        (named, mirrored, mounted, *others[::-1]),
    }


def test_each_pair_of_the_matrix_gets_its_turn_and_enough_time(tmp_path):
    pairs = [steps.pair_in_turn(turn) for turn in range(len(matrix()))]
    assert sorted(pairs, key=str) == sorted(matrix(), key=str)
    for pair in (one for one in pairs if one["nemesis"] != "all"):
        command = steps.matrix_campaign(pair, 0).command(tmp_path)
        time_s = command[command.index("--time") + 1]
        assert plan_all(pair["nemesis"].split(","), 3, time_s, random.Random(0))


@pytest.mark.parametrize(
    "file",
    ["nokv/nokv/fsspec/a.py", "nokv/nokv/client/datasets/a.py", "requirements/libraries.lock"],
)
def test_the_libraries_are_tested_after_a_change_of_what_they_use(file):
    assert turns.has_subject_changed(Path("tests/libraries"), {file})


@pytest.mark.parametrize(
    ("file", "is_due"),
    [
        ("nokv/nokv/server/nokv.service", True),
        ("fuse/nokv_fuse/nokv-mount@.service", True),
        ("fuse/nokv_fuse/process/serve.py", True),
        ("nokv/nokv/cli/fstab.py", True),
        ("nokv/nokv/client/fs.py", False),
    ],
)
def test_machines_reboot_if_their_start_or_end_has_changed(file, is_due, monkeypatch):
    monkeypatch.setattr(turns, "changed_lately", lambda: {file})
    monkeypatch.setattr(steps, "long_files", set)
    assert (steps.reboot().name in choose([], 0)[0]) == is_due


def test_a_step_can_be_exempt_from_the_last_start(runner):
    runner.run(planned := [step("a", spend(50)), step("b", "true")], late=True)
    assert is_proved(planned)


def test_the_report_has_the_command_that_repeats_a_seed(runner, capsys):
    runner.run(planned := [step("a", "echo again: search --start 534; seq 999; exit 1")])
    report(planned, {}, 7)
    assert "search --start 534" in capsys.readouterr().out


def test_the_seeds_of_the_searches_follow_from_the_commit_and_the_seed(monkeypatch):
    def first_seed(commit, seed):
        monkeypatch.setattr(turns, "_git", lambda *_: commit)
        return turns.first_seed(seed)

    assert first_seed("aa", 5) == first_seed("aa", 5)
    assert len({first_seed(commit, seed) for commit in ("aa", "bb", "") for seed in (5, 6)}) == 6


@pytest.mark.parametrize("name", ["simulator", "schedules"])
@pytest.mark.parametrize("code", [0, 1])
def test_a_search_also_runs_late_and_decides_the_proof(name, code, monkeypatch, tmp_path):
    search = replace(getattr(steps, name)(0), command=lambda _: ["sh", "-c", f"exit {code}"])
    monkeypatch.setattr(steps, name, lambda _: search)
    monkeypatch.setattr("tests.proof.__main__.LOGS", tmp_path)
    monkeypatch.setattr("sys.argv", ["proof", "--seed=0", "--minutes=45", "--spent=3000", name])
    assert main() == code
    assert search.outcomes == [[PASSED, WRONG][code]]


def test_the_lists_name_what_exists():
    paths = [one for folder, subjects in turns.SUBJECTS.items() for one in (folder, *subjects)]
    paths += turns.BOOT
    assert not [path for path in paths if not (ROOT / path).exists()]
