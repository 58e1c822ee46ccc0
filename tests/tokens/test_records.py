"""Tokens are created, revoked and forgotten in random order, and their rows remain consistent."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from random import Random

import pytest
from tests.tokens.twins import Refused, Store
from tests.tokens.world import DAY_NS, UID, built

from nokv.state.check.invariants import checks
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.types.tokens import NEVER, CreateToken, ExtendToken, RevokeToken


def _check(store: Store) -> None:
    dict(checks(store))["tokens and scopes"]()


@pytest.mark.seeds(1)
def test_the_rows_of_tokens_remain_consistent(seed: int) -> None:
    world, random, done = built(0), Random(seed), Counter[type]()
    world.twins.restore()
    for _ in range(100):
        name, ttl_ns = random.choice("abc"), random.choice((NEVER, DAY_NS))
        create = CreateToken(name, random.randbytes(32), UID, UID, (), tuple(world.paths), ttl_ns)
        op = random.choice((create, create, RevokeToken(name), ExtendToken(name, 2 * ttl_ns)))
        world.twins.now_ns += random.choice((0, 0, DAY_NS, 4 * DAY_NS))
        with suppress(Refused):
            world.do(op)
            done[type(op)] += 1
        _check(world.twins.full.store)
    assert done[RevokeToken]
    assert done[ExtendToken]
    assert world.twins.full.machine.counters.tokens < done[CreateToken], "some are forgotten"


@pytest.mark.parametrize(
    "prefix",
    [
        keys.TOKEN_PREFIX,
        keys.TOKEN_NAME_PREFIX,
        keys.TOKEN_SESSION_PREFIX,
        keys.SCOPE_PREFIX,
        keys.TOKEN_COUNT_PREFIX,
        keys.READING_PREFIX,
    ],
)
def test_a_missing_row_is_noticed(prefix: bytes) -> None:
    twins = built(0).twins
    twins.restore()
    store = twins.full.store
    store.write(Family.META, [(store.rows(Family.META, prefix)[0][0], None)])
    with pytest.raises(AssertionError):
        _check(store)
