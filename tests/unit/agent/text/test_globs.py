"""Globs of names, as agents write them for other tools."""

from __future__ import annotations

import pytest

from nokv.agent.text.globs import matching
from nokv.errors import InvalidArgument

NAMES = ["a.py", "a.yml", "b.yaml", "{x}"]


@pytest.mark.parametrize(
    ("glob", "found"),
    [
        ("*.py", ["a.py"]),
        ("**/*.py", ["a.py"]),
        ("*.{yml,yaml}", ["a.yml", "b.yaml"]),
        ("{a,b}.{py,yaml}", ["a.py", "b.yaml"]),
        ("[{]*", ["{x}"]),
        ("*", NAMES),
    ],
)
def test_a_glob_matches_names(glob: str, found: list[str]) -> None:
    assert list(filter(matching(glob), NAMES)) == found


@pytest.mark.parametrize("glob", ["src/*.py", "**/src/*", "{a,b}" * 50])
def test_what_no_name_can_match_is_refused(glob: str) -> None:
    with pytest.raises(InvalidArgument) as error:
        matching(glob)
    assert error.value.hint
