"""Times as people type them."""

import time

import pytest

from nokv.times import moment_ns, moment_text

NOW_NS = 1_799_078_400 * 10**9
"""2027-01-04 16:00 UTC."""


@pytest.fixture(autouse=True)
def _in_berlin():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("expected", "texts"),
    [
        ("2027-01-04 13:05:00", "2027-01-04 14:05| 2027/1/4  14:05 |14:05|2:05 PM|today 14:05 CET"),
        ("2027-01-04 13:05:00", "13:05Z|13:05 utc|2027-01-04T15:05+02:00|8:05 -0500|15:05 UTC+2"),
        ("2027-01-04 14:30:00", "90m|1.5h|1h30m|90 minutes ago|1 hour 30 min"),
        ("2027-01-04 16:00:00", "now|@1799078400|Mon Jan  4 17:00:00 CET 2027"),
        ("2027-01-02 23:00:00", "2027-01-03|yesterday|yesterday 12:00 am"),
        ("2026-07-01 10:00:00.250000", "2026-07-01 12:00:00.25|2026-07-01 12:00:00,25 CEST"),
        ("2027-01-04 13:00:00", "2pm|2 PM|today at 2pm|2pm today|3 Hours ago|1pm UTC|8am EST"),
        ("2027-01-04 15:00:00", "an hour ago|1H|30min 30min"),
        (
            "2027-01-03 11:00:00",
            "yesterday noon|yesterday 12pm|Sun 2027-01-03 12:00 CET; 1 day ago",
        ),
        ("2027-01-03 11:00:00", "Sun Jan 3 06:00:00 2027 -0500|Sun, 3 Jan 2027 12:00:00 +0100"),
        ("2027-01-03 11:00:00", "Sun 03 Jan 2027 12:00:00 PM CET|January 3, 2027 12:00"),
        ("2026-10-25 00:30:00", "2026-10-25 02:30"),  # the earlier of two
    ],
)
def test_times(expected, texts):
    for text in (*texts.split("|"), f"{expected} UTC"):
        assert moment_text(moment_ns(text, NOW_NS)) == f"{expected} UTC", text


@pytest.mark.parametrize(
    "text",
    [
        *("", "10", "01/04/2027", "2027-02-30", "25:00", "14:05 XYZ", "14:05 ../x", "1.2.3h", "3M"),
        *("@20", "@1405", "@20270104", "@0701041405", "14:05 localtime", "Mon 14:05", "today 14"),
    ],
)
def test_other_text_is_refused(text):
    assert moment_ns(text, NOW_NS) is None


@pytest.mark.parametrize("here", ["UTC0", "CET-1CEST,M3.5.0,M10.5.0/3", "CST6CDT", "CST-8"])
def test_a_zone_means_the_same_on_each_machine_or_is_refused(monkeypatch, here):
    monkeypatch.setenv("TZ", here)
    time.tzset()
    for zone, offset in {"CET": "+1", "cest": "+2", "EET": "+2", "CST": "-6"}.items():
        expected = moment_ns(f"2026-07-04 14:05 {offset}", NOW_NS)
        if (here, zone) == ("CST-8", "CST"):
            expected = None
        assert moment_ns(f"2026-07-04 14:05 {zone}", NOW_NS) == expected
