"""Histories: the requests and answers of all clients, with one monotonic clock.

An operation is invoked and then ends in one of three ways:
`ok` (it happened, with this result), `fail` (it certainly did not happen) or `unknown`. An unknown
operation may take effect at any later time, so its process never uses the same number again.
"""

from __future__ import annotations

from typing import Any

import msgspec

FOREVER = 2**63 - 1
"""The end of an operation whose outcome is unknown."""


class Operation(msgspec.Struct, frozen=True):
    """One operation and its interval. Equal times at the ends count as concurrent."""

    process: int
    call_ns: int
    return_ns: int
    """FOREVER if the outcome is unknown."""
    argument: Any
    result: Any = None
    known: bool = True
    """False if it is unknown whether it happened, and with which result."""
