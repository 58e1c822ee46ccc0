"""Each recipe for training is an excerpt of a job that `make test-jobs` runs."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
JOBS = ROOT / "tests/jobs/training"


def code(text):
    lines = (line.partition("  #")[0].strip() for line in text.splitlines())
    return [line for line in lines if line not in ("", "...")]


@pytest.mark.parametrize(
    ("guide", "jobs"),
    [
        ("training", "test_loops orbax_job"),
        ("lightning", "test_lightning"),
        ("transformers", "test_trainer"),
    ],
)
def test_each_recipe_is_an_excerpt(guide, jobs):
    text = re.sub(r"(?s)```.*?```", "", (ROOT / f"docs/guides/{guide}.md").read_text())
    program = code("".join((JOBS / f"{one}.py").read_text() for one in jobs.split()))
    recipes = re.findall(r"\n\n((?: {4}.*\n+)+)", text)
    assert recipes
    for recipe in recipes:
        rest = iter(program)
        assert [line for line in code(recipe) if line not in rest] == []
