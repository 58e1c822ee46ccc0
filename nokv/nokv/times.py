"""Times as people write them: `2027-01-04 14:05`, `14:05 UTC`, `10m`."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import Final
from zoneinfo import ZoneInfo

from nokv.types.units import duration_ns

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_AGE: Final = (
    r"([\d.]+) ?(ms|s(?:ec(?:ond)?s?)?|m(?:in(?:ute)?s?)?|h(?:ours?|rs?)?|d(?:ays?)?|w(?:eeks?)?) ?"
)
_CLOCK: Final = re.compile(
    r"(?:(?P<day>\d{4}[-/]\d\d?[-/]\d\d?|today|yesterday)(?:,? |T|$))?"
    r"(?:(?P<hour>\d\d?)(?P<rest>:\d\d(?::\d\d(?:[.,]\d+)?)?) ?(?P<half>[ap]m\b)?)? ?(?P<zone>\S*)",
    re.IGNORECASE,
)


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
    if text == "now":
        return now_ns
    if re.fullmatch(r"@\d{1,10}", text):
        return int(text[1:]) * 10**9
    if words := re.fullmatch(r"\w{3} (\w{3} \d+) (.+) (\d{4})", text):  # the output of `date`
        with suppress(ValueError):
            day = datetime.strptime(f"{words[1]} {words[3]} Z", "%b %d %Y %z").date()
            text = f"{day} {words[2]}"
    if re.fullmatch(f"(?:{_AGE})+(?:ago)?", text):
        parts = [duration_ns(n + (u if u == "ms" else u[0])) for n, u in re.findall(_AGE, text)]
        return None if None in parts else now_ns - sum(filter(None, parts))
    if not (match := _CLOCK.fullmatch(text)) or not (match["day"] or match["hour"]):
        return None
    try:
        return (_datetime(match, now_ns) - _EPOCH) // timedelta(microseconds=1) * 1000
    except (ValueError, KeyError, OverflowError, OSError):
        return None


def _datetime(match: re.Match[str], now_ns: int) -> datetime:
    zone, day = _zone(match["zone"], now_ns), (match["day"] or "today").lower()
    if day.isalpha():
        today = datetime.fromtimestamp(now_ns // 10**9, zone).date()
        found = today - timedelta(days=day == "yesterday")
    else:
        found = date(*map(int, re.split("[-/]", day)))
    hour = int(match["hour"] or 0)
    if match["half"] and hour <= 12:
        hour = hour % 12 + 12 * (match["half"].lower() == "pm")
    clock = time.fromisoformat(f"{hour:02}{match['rest'] or ''}")
    return datetime.combine(found, clock, zone).astimezone()


def _zone(name: str, now_ns: int) -> tzinfo | None:
    """Return the zone with a name or offset; None for no name. Raises KeyError, ValueError."""
    if not name:
        return None
    if match := re.fullmatch(r"Z|(?:UTC|GMT)?(?:([+-])(\d\d?):?(\d\d)?)?", name.upper()):
        offset = timedelta(hours=int(match[2] or 0), minutes=int(match[3] or 0))
        return timezone(-offset if match[1] == "-" else offset)
    for days in (0, 120, 240):  # abbreviations are ambiguous, except this machine's
        local = datetime.fromtimestamp(now_ns // 10**9 - days * 86_400, UTC).astimezone()
        if local.tzname() == name.upper():
            return local.tzinfo
    return ZoneInfo(name)
