"""Durations and sizes as people write them: `30s`, `1.5 GiB`."""

from __future__ import annotations

import re
from typing import Final

_NS: Final = {"ms": 10**6, "s": 10**9, "m": 60 * 10**9, "h": 3600 * 10**9}
_DAY_NS: Final = 24 * _NS["h"]
_UNITS_NS: Final = _NS | {"d": _DAY_NS, "w": 7 * _DAY_NS, "y": 365 * _DAY_NS}


def duration_ns(text: str) -> int | None:
    """Return the ns of a duration such as `30d`, `1.5h`, `10s` or `500ms`; None for other text."""
    match = re.fullmatch(r"(\d{1,9}(?:\.\d{1,9})?) ?(ms|[smhdwy])", text)
    return _times(match[1], _UNITS_NS[match[2]]) if match else None


def size_bytes(text: str) -> int | None:
    """Return the bytes of a size: `10GiB`, `10G` (the same), `10GB` or `4096`; None for others."""
    match = re.fullmatch(r"(\d{1,15}(?:\.\d{1,9})?)(?: ?([KMGTP])(iB|i|B)?| ?B)?", text)
    if match is None or ("." in text and not match[2]):
        return None
    power = 1 + "KMGTP".index(match[2]) if match[2] else 0
    unit = 1000 if match[3] == "B" else 1024
    return _times(match[1], unit**power)


def _times(number: str, unit: int) -> int:
    """Return a decimal number times a unit, rounded down and without the errors of floats."""
    whole, _, decimals = number.partition(".")
    return int(whole + decimals) * unit // int(10 ** len(decimals))
