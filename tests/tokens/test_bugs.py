"""Each check of tokens that is switched off is caught."""

from __future__ import annotations

import pytest
from tests.tokens.bugs import BUGS, bugs, finders, finds

HINT = "search again: python -m tests.tokens.bugs"


@pytest.mark.planted("tokens", "all checks are listed")
def test_each_check_has_a_bug() -> None:
    assert set(bugs()) == set(finders()), HINT


@pytest.mark.planted("tokens", "name", keep=4)
@pytest.mark.parametrize("name", BUGS)
def test_planted_bug(name: str) -> None:
    assert finds(BUGS[name], bugs()[name]), HINT
