"""Due times around unusual clock changes, against a reference that looks at every minute."""

import random
import zoneinfo
from datetime import UTC, datetime
from functools import cache
from zoneinfo import ZoneInfo

import pytest

from tq.errors import BadRequest
from tq.schedules.timing import Cron

DAY_S = 86_400
CHANGES = [
    ("Pacific/Chatham", "2027-04-03"),  # at 03:45
    ("Pacific/Chatham", "2027-09-25"),
    ("Australia/Lord_Howe", "2027-04-03"),  # by half an hour
    ("Australia/Lord_Howe", "2027-10-02"),
    ("Antarctica/Troll", "2025-03-30"),  # by two hours
    ("Antarctica/Troll", "2025-10-26"),
    ("America/Havana", "2025-03-09"),  # skips midnight
    ("America/Santiago", "2025-04-06"),  # back into the previous day
    ("America/St_Johns", "2010-11-07"),  # at 00:01
    ("America/Caracas", "2016-05-01"),
    ("Asia/Kathmandu", "1985-12-31"),  # by 15 minutes
    ("Pacific/Apia", "2011-12-30"),  # skips a day
    ("Europe/Dublin", "2025-10-26"),  # its winter time is the exception
]
MINUTES = {"*": range(60), "*/30": (0, 30), "*/7": range(0, 60, 7), "0": (0,), "15,50": (15, 50)}
HOURS = {"*": range(24), "*/6": (0, 6, 12, 18), "0": (0,), "2": (2,), "1-3": (1, 2, 3), "23": (23,)}


@cache
def wall_clock(zone, day):
    """(instant, minutes shown since 1970) for every minute of the week around a day."""
    middle = int(datetime.fromisoformat(day).replace(tzinfo=UTC).timestamp())
    return [
        (at, (at + int(datetime.fromtimestamp(at, ZoneInfo(zone)).utcoffset().total_seconds())) // 60)
        for at in range(middle - 3 * DAY_S, middle + 4 * DAY_S, 60)
    ]


def reference(clock, minute, hour):
    matching = {60 * h + m for h in HOURS[hour] for m in MINUTES[minute]}
    if "*" in minute + hour:
        return [at * 1000 for at, shown in clock if shown % 1440 in matching]
    found, highest = [], clock[0][1]
    for at, shown in clock:
        if shown > highest:
            if not matching.isdisjoint(each % 1440 for each in range(highest + 1, shown + 1)):
                found.append(at * 1000)
            highest = shown
    return found


@pytest.mark.parametrize(("zone", "day"), CHANGES)
def test_due_times_around_a_clock_change_match_the_reference(zone, day):
    rng, clock = random.Random(f"{zone} {day}"), wall_clock(zone, day)
    change_s = next(at for at, shown in clock if shown - at // 60 != clock[0][1] - clock[0][0] // 60)
    for minute, hour in rng.sample([(m, h) for m in MINUTES for h in HOURS], 12):
        cron, expected = Cron(f"{minute} {hour} * * *", zone), reference(clock, minute, hour)
        for offset_s in (0, -1, *(rng.randint(-span, span) for span in (3_600, 9_000, 40_000) * 3)):
            ms = (change_s + offset_s) * 1000 + rng.choice((0, 999))
            assert cron.after(ms) == next(due for due in expected if due > ms), (str(cron), ms)
            assert cron.latest(ms) == next(due for due in reversed(expected) if due <= ms), (str(cron), ms)


def ms_of(text):
    return int(datetime.fromisoformat(text).timestamp()) * 1000


def test_search_ends_inside_the_repeated_hour_in_chatham():
    cron = Cron("*/30 2 * * *", "Pacific/Chatham")
    assert cron.latest(ms_of("2027-04-04 02:46+12:45")) == ms_of("2027-04-04 02:30+13:45")


def test_no_run_is_missed_after_a_half_hour_change():
    cron = Cron("0 */6 * * *", "Australia/Lord_Howe")
    assert cron.after(ms_of("2027-04-04 00:00+11:00")) == ms_of("2027-04-04 06:00+10:30")
    assert cron.after(ms_of("2027-10-03 00:00+10:30")) == ms_of("2027-10-03 06:00+11:00")


def test_expression_that_matches_only_skipped_times_is_rejected():
    with pytest.raises(BadRequest, match="no such day"):
        Cron("*/30 2 * 3 0#2", "America/New_York")


def test_zones_are_known_without_the_system_s_data():
    system = zoneinfo.TZPATH
    zoneinfo.reset_tzpath(())
    try:
        assert str(ZoneInfo.no_cache("US/Eastern")) == "US/Eastern"
    finally:
        zoneinfo.reset_tzpath(system)
