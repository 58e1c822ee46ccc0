"""Each promise and tier of the manual keeps a case in `make test`."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
ELSEWHERE = {"mutations", "containers", "jobs"}
"""The tiers that `make test` leaves to other targets."""


def section(page, heading):
    return (ROOT / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]


def rows(heading):
    """Return the first two cells of each row in the tables of a section."""
    page = "docs/testing.md" if heading == "Tiers" else "docs/internals/promises.md"
    text = section(page, heading)
    return re.findall(r"^\| (.+?) \| (.+?) \|.*\n(?!\|-)", text, re.MULTILINE)


def named_in(cell):
    """Return how the ids of the tests begin that a cell names, such as `test_a.py` in `tests/b`."""
    paths, files = re.findall(r"`(tests/.+?)\*?`", cell), re.findall(r"`(test_\w+\.py)`", cell)
    return [f"{paths[0]}/{file}" for file in files] or paths


@pytest.fixture
def has_case(request):
    if request.config.getoption("file_or_dir") or request.config.getoption("--target") != ["test"]:
        pytest.skip("only `make test` selects these cases")
    return lambda path: any(item.nodeid.startswith(path) for item in request.session.items)


@pytest.mark.parametrize("heading", ["Real cases", "Promises and their checks", "Tiers"])
def test_all_that_the_tables_name_keeps_a_case(heading, has_case):
    named = {name: named_in(cell) for name, cell in rows(heading) if name not in ELSEWHERE}
    assert named
    assert not [name for name, paths in named.items() if not (paths and all(map(has_case, paths)))]


def test_each_promise_of_the_readme_has_real_cases():
    assert len(rows("Real cases")) == section("README.md", "What it promises").count("\n- ")
