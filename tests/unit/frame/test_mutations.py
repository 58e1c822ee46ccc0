"""`make mutate` edits the product's text, so a change of that text can break it."""

from tests.mutations.guards import GUARDS, missing


def test_each_guard_can_be_switched_off():
    assert missing(sorted(GUARDS)) == []
