"""The figures of `nokv stats`. `tests/posix` has real ones."""

from __future__ import annotations

import pytest

from nokv.cli.mount.stats import quantile_s


@pytest.mark.parametrize(
    ("counts", "part", "expected_s"),
    [
        ([4, 0, 0], 0.5, 0.5),
        ([2, 2, 0], 0.5, 1.0),
        ([1, 2, 1], 0.5, 2.0),
        ([0, 0, 5], 0.99, 3.0),  # longer than the last bound
    ],
)
def test_quantiles(counts: list[int], part: float, expected_s: float) -> None:
    assert quantile_s([1.0, 3.0], counts, part) == expected_s
