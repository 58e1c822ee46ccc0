"""Six questions about runs, and their right answers, computed from the runs themselves."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final

from bench.agent.runs import ERR, OUT, Run

QUESTIONS: Final = {
    "best": "Which 5 completed runs of train.py have the lowest minimum of val_loss (NaN does not"
    " count)? For each: run, minimum, learning_rate, batch_size, size of stdout.txt, and whether"
    " git was dirty.",
    "ranking": "Which 5 completed runs of eval.py have the highest last fidelity? For each: run,"
    " last fidelity, last detection_auc, last privacy, and size of stderr.txt.",
    "origin": "For each run of sample.py with the dataset housing_small: which Checkpoint: and"
    " which number of Model parameters: does its stdout.txt name?",
    "method": "Which completed run of eval.py has the highest last detection_auc? How high is it,"
    " and which Detection method: does stdout.txt state?",
    "stopped": "Which runs are not completed? For each: run, status, size of stderr.txt, and the"
    " number of the last line there with KeyboardInterrupt.",
    "groups": "By model name and optimizer: how many completed runs of train.py have a val_loss,"
    " and what is the average of their minima?",
}
COLUMNS: Final = {
    "best": "run, minimum, learning_rate, batch_size, size, dirty",
    "ranking": "run, fidelity, detection_auc, privacy, size",
    "origin": "run, checkpoint, parameters",
    "method": "run, detection_auc, method",
    "stopped": "run, status, size, line",
    "groups": "model name, optimizer, count, average",
}
RANKINGS: Final = ("best", "ranking")
"""The questions whose rows have an order."""

Rows = list[list[Any]]


def right_answers(runs: Sequence[Run]) -> dict[str, Rows]:
    """Return the right answer to each question."""
    done = [run for run in runs if run.metadata["status"] == "completed"]
    trained = {
        run: min(losses)
        for run in done
        if run.metadata["script"] == "train.py" and (losses := _series(run, "val_loss"))
    }
    rated = [run for run in done if run.metadata["script"] == "eval.py"]
    detected = [run for run in rated if _series(run, "detection_auc")]
    first = max(detected, key=lambda run: _last(run, "detection_auc"))
    groups: dict[tuple[str, str], list[float]] = defaultdict(list)
    for run, loss in trained.items():
        groups[run.config["model"]["name"], run.config["training"]["optimizer"]].append(loss)
    return {
        "best": [
            [
                run.name,
                trained[run],
                run.config["training"]["learning_rate"],
                run.config["training"]["batch_size"],
                _size(run, OUT),
                run.metadata["git"]["dirty"],
            ]
            for run in sorted(trained, key=lambda run: trained[run])[:5]
        ],
        "ranking": [
            [run.name]
            + [_last(run, name) for name in ("fidelity", "detection_auc", "privacy")]
            + [_size(run, ERR)]
            for run in sorted(rated, key=lambda run: -_last(run, "fidelity"))[:5]
        ],
        "origin": [
            [run.name, _after(run, "Checkpoint: "), _after(run, "Model parameters: ")]
            for run in runs
            if run.metadata["script"] == "sample.py"
            and run.config["data"]["dataset"] == "housing_small"
        ],
        "method": [
            [first.name, _last(first, "detection_auc"), _after(first, "Detection method: ")]
        ],
        "stopped": [
            [
                run.name,
                run.metadata["status"],
                _size(run, ERR),
                _last_line(run, "KeyboardInterrupt"),
            ]
            for run in runs
            if run.metadata["status"] != "completed"
        ],
        "groups": [
            [*names, len(losses), sum(losses) / len(losses)]
            for names, losses in sorted(groups.items())
        ],
    }


def is_right(answer: Rows, right: Rows) -> bool:
    """Compare answers; averages may be rounded to six digits."""
    return len(answer) == len(right) and all(
        math.isclose(a, b, rel_tol=1e-5) if isinstance(b, float) and a is not None else a == b
        for one, other in zip(answer, right, strict=True)
        for a, b in zip(one, other, strict=True)
    )


def _series(run: Run, name: str) -> list[float]:
    return [row[name] for row in run.metrics if name in row and math.isfinite(row[name])]


def _last(run: Run, name: str) -> Any:  # noqa: ANN401  a number or None
    series = _series(run, name)
    return series[-1] if series else None


def _size(run: Run, log: str) -> int | None:
    return len(run.logs[log].encode()) if log in run.logs else None


def _after(run: Run, words: str) -> str:
    return run.logs[OUT].partition(words)[2].partition("\n")[0]


def _last_line(run: Run, text: str) -> int | None:
    lines = run.logs[ERR].split("\n")
    return max((number for number, line in enumerate(lines, 1) if text in line), default=None)
