"""Late GETs are repeated, but few. Time is simulated."""

from __future__ import annotations

import asyncio

import pytest
from tests.unit.objects.clock import run

from nokv.errors import ObjectMissing
from nokv.objects.transfer.hedging import Hedging


def measure(count, delay_s, fails=(), size=lambda _: 1000):
    """Return the time and the requests of serial GETs. The arguments take a request's number."""
    sent = 0

    async def get():
        nonlocal sent
        number = sent = sent + 1
        await asyncio.sleep(delay_s(number))
        if number in fails:
            raise ObjectMissing
        return b"data"

    async def main():
        hedging = Hedging()
        for _ in range(count):
            assert await hedging.run(get, size(sent + 1)) == b"data"
            assert len(asyncio.all_tasks()) == 1
        return asyncio.get_running_loop().time(), sent

    return run(main())


def test_a_slow_tail_costs_little():
    seconds, sent = measure(500, lambda n: 0.03 if n % 100 else 1.0)
    assert sent == 505
    assert seconds < 1.03 * 500 * 0.03


def test_an_erratic_store_gets_few_more_requests():
    assert 500 < measure(500, lambda n: 0.03 if n % 3 else 1.0)[1] <= 520


def test_a_large_get_is_not_late_beside_small_ones():
    assert measure(100, lambda n: 0.03 if n % 5 else 1, size=lambda n: n % 5 or 1 << 22)[1] == 100


def test_only_the_error_of_the_first_attempt_counts():
    assert measure(10, lambda n: 1.0 if n == 10 else 0.03, fails={11})[1] == 11
    with pytest.raises(ObjectMissing):
        measure(10, lambda n: 1.0 if n >= 10 else 0.03, fails={10})
