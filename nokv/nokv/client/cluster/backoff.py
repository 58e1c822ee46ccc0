"""The pauses between the retries of a client."""

from __future__ import annotations

import random
from typing import Final

BACKOFF_MIN_S: Final = 0.02
BACKOFF_MAX_S: Final = 1.0


def backoff_s(attempt: int, rng: random.Random) -> float:
    """Return a random pause before retry number `attempt`, which counts from 1; 0 for attempt 0."""
    if attempt <= 0:
        return 0.0
    return rng.uniform(0.0, min(BACKOFF_MAX_S, BACKOFF_MIN_S * 2.0 ** min(attempt, 16)))
