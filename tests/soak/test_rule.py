"""The rule of the soak, on made-up curves of one hour."""

import random

import pytest
from tests.soak.rule import judge

MIB = 1 << 20


def growing(curves):
    samples = [
        {"seconds": s} | {name: value for name, at in curves.items() if (value := int(at(s)))}
        for s in range(7, 3600, 7)
    ]
    return [one.name for one in judge(samples) if one.grows]


LEVEL = {
    "memory: constant": lambda _: 50 * MIB,
    "memory: warm-up": lambda s: min(s, 900) * MIB,
    "memory: late spike": lambda s: (500 if s > 3500 else 50) * MIB,
    "rows: noise": lambda s: random.Random(s).gauss(1000, 100),
    **{f"bytes: sawtooth of {n} s": lambda s, n=n: s % n * MIB for n in range(60, 901, 30)},
}
LEAKS = {
    "memory: 1 KiB a second": lambda s: 500 * MIB + 1024 * s,
    "memory: 2.4 MiB an hour": lambda s: (50 + 2.4 * s / 3600) * MIB,
    "memory: below large buffers": lambda s: (50 + 10 * (s % 60 < 20) + 4 * s / 3600) * MIB,
    "memory: after an early spike": lambda s: 500 * MIB * (1000 < s < 1050) + 1024 * s,
    "memory: a table that doubles": lambda s: 1024 << s.bit_length(),
    "descriptors: one in five minutes": lambda s: 30 + s // 300,
    "rows: below a sawtooth": lambda s: s % 120 + s / 20,
    "rows: only under the last leader": lambda s: max(0, s - 2700) / 60,
}


def test_curves_that_level_off_pass():
    assert growing(LEVEL) == []


def test_the_slope_of_a_line():
    (curve,) = judge([{"seconds": s, "rows: line": s} for s in range(7, 1800, 7)])
    assert curve.per_hour == pytest.approx(3600, rel=0.01)


def test_slow_leaks_fail():
    assert growing(LEAKS) == sorted(LEAKS)


@pytest.mark.parametrize(("rate", "expected"), [(2000, []), (2500, ["bytes: database"])])
def test_records_with_a_fixed_lifetime_explain_only_their_own_bytes(rate, expected):
    curves = {"fixed: bytes": lambda s: 1000 * s, "bytes: database": lambda s: rate * s}
    assert growing(curves) == expected


def test_a_database_file_must_reuse_its_pages():
    used, file = {"bytes: database, used": lambda s: s % 60 * MIB}, "bytes: database, file"
    assert growing(used | {file: lambda _: 80 * MIB}) == []
    assert growing(used | {file: lambda s: (80 + s / 60) * MIB}) == [file]
