"""When a mount asks for a directory."""

from nokv.types.values import At
from nokv_fuse.metadata.delegations import Delegations


def test_a_directory_that_stays_refused_is_asked_for_less_often():
    delegations, asked_s = Delegations(1, 10, lambda _: None), []
    for second in range(200):
        if not delegations.is_quiet(At(), second * 10**9):
            asked_s.append(second)
            delegations.back_off(At(), second * 10**9, doubles=True)
    assert asked_s == [0, 5, 15, 35, 75, 135, 195]
    delegations.back_off(At(), 200 * 10**9)
    assert not delegations.is_quiet(At(), 205 * 10**9)
