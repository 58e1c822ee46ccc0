"""Times as people write them: `2027-01-04 14:05`, `14:05 UTC`, `10m`."""

from __future__ import annotations

import re
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import Final
from zoneinfo import ZoneInfo

from nokv.types.units import duration_ns

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MONTHS: Final = "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"
_MONTH: Final = f"(?P<month>{'|'.join(_MONTHS)})[a-z]*"
_WEEKDAY: Final = re.compile(r"^(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? (?=.*\d{4})", re.IGNORECASE)
_NAMED_DAYS: Final = (
    rf"{_MONTH} (?P<day>\d\d?),? (?P<year>\d{{4}})(?P<clock>(?:,? .*)?)",
    rf"(?P<day>\d\d?) {_MONTH} (?P<year>\d{{4}})(?P<clock>(?:,? .*)?)",
    rf"{_MONTH} (?P<day>\d\d?)(?P<clock> .+) (?P<year>\d{{4}})(?P<zone>(?: \S+)?)",
)
"""Dates with the name of a month, as `date`, `git log` and mails have them."""

_CLOCK: Final = re.compile(
    r"(?:(?P<day>\d{4}[-/]\d\d?[-/]\d\d?|today|yesterday)(?:,? (?:at )?|T|$))?"
    r"(?:(?P<hour>\d\d?)(?P<rest>:\d\d(?::\d\d(?:[.,]\d+)?)?|(?= ?[ap]m\b))"
    r" ?(?P<half>[ap]m\b)?)? ?(?P<zone>\S*)",
    re.IGNORECASE,
)

_ZONES: Final = {
    name: timedelta(hours=hours)
    for hours, names in {
        -11: "SST", -10: "HST", -9: "AKST HDT", -8: "PST AKDT", -7: "MST PDT", -6: "CST MDT",
        -5: "EST CDT", -4: "AST EDT", -3.5: "NST", -3: "ADT", -2.5: "NDT", 0: "WET",
        1: "CET MET BST WEST WAT", 2: "EET CEST MEST CAT SAST", 3: "EEST MSK EAT IDT", 5: "PKT",
        5.5: "IST", 7: "WIB", 8: "HKT AWST WITA", 9: "JST KST WIT", 9.5: "ACST", 10: "AEST CHST",
        10.5: "ACDT", 11: "AEDT", 12: "NZST", 13: "NZDT",
    }.items()
    for name in names.split()
}  # fmt: skip
"""The abbreviations of the zone database. Each has one offset all year, as for date(1)."""


def moment_text(wall_ns: int) -> str:
    """Return a time in UTC, as `moment_ns` reads it; with microseconds if it has any."""
    return f"{(_EPOCH + timedelta(microseconds=wall_ns // 1000)).replace(tzinfo=None)} UTC"


def local_text(wall_ns: int, *, exact: bool = False) -> str:
    """Return a local time as one word, with its zone if the end of summer time repeats it."""
    local = datetime.fromtimestamp(wall_ns // 10**9).replace(microsecond=wall_ns // 1000 % 10**6)  # noqa: DTZ006
    shown = local.astimezone() if local.fold else local
    return shown.isoformat(timespec="microseconds" if exact else "seconds")


def moment_ns(text: str, now_ns: int) -> int | None:
    """Return the ns since 1970 of a time or an age; None for other text.

    A time is local unless it has a zone. Without a day, it is today's.
    """
    text = " ".join(text.split())
    if text.lower() == "now":
        return now_ns
    if re.fullmatch(r"@[1-9]\d{9}", text):  # a shorter number is rather a time of day, or a date
        return int(text[1:]) * 10**9
    if (length_ns := age_ns(text)) is not None:
        return now_ns - length_ns
    match = _CLOCK.fullmatch(_day_first(text))
    if not match or not (match["day"] or match["hour"]):
        return None
    try:
        return (_datetime(match, now_ns) - _EPOCH) // timedelta(microseconds=1) * 1000
    except ValueError, KeyError, OverflowError, OSError:
        return None


def age_ns(text: str) -> int | None:
    """Return the ns of an age such as `20m` or `an hour ago`; None for other text."""
    text = re.sub(r"(?i) ?ago$", "", text.strip())
    text = re.sub(r"(?i)^half an? ", "0.5 ", text)
    text = re.sub(r"(?i)^(?:an?|one) ", "1 ", text)
    return duration_ns(re.sub(r"^\.", "0.", text))


def _day_first(text: str) -> str:
    """Return a time in the order that `_CLOCK` reads: day, clock and zone."""
    text = re.sub(r"; .* ago$", "", _WEEKDAY.sub("", text))  # as `systemctl status` adds them
    text = re.sub(r"(?i)\b(?:12 )?noon\b", "12:00", text)
    text = re.sub(r"(?i)^(.+) (today|yesterday)$", r"\2 \1", text)
    for pattern in _NAMED_DAYS:
        if match := re.fullmatch(pattern, text, re.IGNORECASE):
            month = 1 + _MONTHS.index(match["month"].lower())
            zone = match.groupdict().get("zone", "")
            return f"{match['year']}-{month}-{match['day']}{match['clock']}{zone}"
    return text


def _datetime(match: re.Match[str], now_ns: int) -> datetime:
    zone, day = _zone(match["zone"], now_ns), (match["day"] or "today").lower()
    if day.isalpha():
        today = datetime.fromtimestamp(now_ns // 10**9, zone).date()
        found = today - timedelta(days=day == "yesterday")
    else:
        found = date(*map(int, re.split("[-/]", day)))
    hour = int(match["hour"] or 0)
    if match["half"] and hour <= 12:
        hour = hour % 12 + (12 if match["half"].lower() == "pm" else 0)
    clock = time.fromisoformat(f"{hour:02}{match['rest'] or ''}")
    return datetime.combine(found, clock, zone).astimezone()


def _zone(name: str, now_ns: int) -> tzinfo | None:
    """Return the zone with a name or offset; None for no name. Raises KeyError, ValueError."""
    if not name:
        return None
    if match := re.fullmatch(r"Z|(?:UTC|GMT)?(?:([+-])(\d\d?):?(\d\d)?)?", name.upper()):
        offset = timedelta(hours=int(match[2] or 0), minutes=int(match[3] or 0))
        return timezone(-offset if match[1] == "-" else offset)
    if name.upper() in _ZONES:
        return timezone(_abbreviated(name.upper(), now_ns))
    if name.rpartition("/")[2] in {"localtime", "posixrules"}:  # they differ between machines
        raise KeyError(name)
    return ZoneInfo(name)


def _abbreviated(name: str, now_ns: int) -> timedelta:
    """Return the offset of an abbreviation.

    Raises KeyError if this machine means another zone with it, as with CST in China.
    """
    for days in (0, 120, 240):
        local = datetime.fromtimestamp(now_ns // 10**9 - days * 86_400, UTC).astimezone()
        if str(local.tzname()).upper() == name and local.utcoffset() != _ZONES[name]:
            raise KeyError(name)
    return _ZONES[name]
