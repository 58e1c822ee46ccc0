"""Durations and sizes as people write them: `30s`, `1.5 GiB`."""

from __future__ import annotations

import re
from typing import Final

_DAY_NS: Final = 86_400 * 10**9
_UNITS_NS: Final = {
    name: length_ns
    for names, length_ns in (
        ("ms msec msecs millisecond milliseconds", 10**6),
        ("s sec secs second seconds", 10**9),
        ("m min mins minute minutes", 60 * 10**9),
        ("h hr hrs hour hours", 3600 * 10**9),
        ("d day days", _DAY_NS),
        ("w week weeks", 7 * _DAY_NS),
        ("y year years", 365 * _DAY_NS),
    )
    for name in names.split()
}
_PART: Final = r"(\d{1,9}(?:\.\d{1,9})?) ?([a-zA-Z]+)"


def duration_ns(text: str) -> int | None:
    """Return the ns of a duration such as `30d`, `1.5h`, `90min` or `1h30m`; None for other text.

    `M` is no unit, because some programs mean months with it.
    """
    if not re.fullmatch(f"{_PART}(?:,? ?{_PART})*", text):
        return None
    total_ns = 0
    for number, unit in re.findall(_PART, text):
        if unit == "M" or unit.lower() not in _UNITS_NS:
            return None
        total_ns += _times(number, _UNITS_NS[unit.lower()])
    return total_ns


def size_bytes(text: str) -> int | None:
    """Return the bytes of a size: `10GiB`, `10g` (the same), `10GB` or `4096`; None for others."""
    match = re.fullmatch(r"(\d{1,15}(?:\.\d{1,9})?)(?: ?([KMGTP])(IB|I|B)?| ?B)?", text.upper())
    if match is None or ("." in text and not match[2]):
        return None
    power = 1 + "KMGTP".index(match[2]) if match[2] else 0
    unit = 1000 if match[3] == "B" else 1024
    return _times(match[1], unit**power)


def _times(number: str, unit: int) -> int:
    """Return a decimal number times a unit, rounded down and without the errors of floats."""
    whole, _, decimals = number.partition(".")
    return int(whole + decimals) * unit // int(10 ** len(decimals))
