"""Choose the states that a private copy gives up. Numbers ascend with time."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final

STATES_MAX: Final = 32

NEWEST: Final = 8
"""So many of the newest states remain, however short their pauses were."""


def over_count(
    numbers: Sequence[int], pauses_s: Mapping[int, int], needed: Collection[int]
) -> list[int]:
    """Return the states before the shortest pauses, so that at most STATES_MAX remain."""
    older = [number for number in numbers[:-NEWEST] if number not in needed]
    older.sort(key=lambda number: (pauses_s.get(number, 0), number))
    return older[: max(0, len(numbers) - STATES_MAX)]


def over_budget(costs: Mapping[int, int], needed: Collection[int], budget_bytes: int) -> list[int]:
    """Return the oldest states, so that the others that could end retain at most the budget."""
    optional = [number for number in sorted(costs) if number not in needed]
    total, ended = sum(costs[number] for number in optional), []
    for number in optional:
        if total <= budget_bytes:
            break
        total -= costs[number]
        ended.append(number)
    return ended
