"""The times that every command of `tq-admin` accepts."""

import time
from datetime import UTC, datetime

import pytest
import typer

from tq.admin.values import find_time


@pytest.mark.parametrize(
    "text", ["2027-01-31 9:30Z", "2027-01-31T9:30:00.0 UTC", "2027-01-31 10:30+01:00", "20270131T093000.0Z"]
)
def test_a_time_is_read_as_written(text):
    assert find_time(text) == datetime(2027, 1, 31, 9, 30, tzinfo=UTC)


@pytest.mark.parametrize(
    "text", ["2027-01-31 09.30", "2027-01-31T9,30Z", "2027-01-31 09:30.15", "2027-01-31 09.05"]
)
def test_a_fraction_of_an_hour_or_minute_is_refused(text):
    with pytest.raises(typer.BadParameter, match="a fraction but no seconds"):
        find_time(text)


@pytest.mark.parametrize("text", ["", "1.5h", "10m 1.5s", "PT1.5H", "P10DT1.5H", "9:30", "2027-01-31 25:00"])
def test_other_text_is_no_time(text):
    assert find_time(text) is None


def test_dots_in_place_of_colons_are_no_time():
    assert find_time("2027-01-31 09.00.30") is None


@pytest.mark.parametrize(
    ("zone", "text"), [("JST-9", "9999-12-31T23:59:59Z"), ("EST5", "0001-01-01T00:00:00Z")]
)
def test_the_first_and_last_times_are_read_in_any_local_zone(zone, text):
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", zone)
            time.tzset()
            assert find_time(text) == datetime.fromisoformat(text)
    finally:
        time.tzset()


def test_a_time_with_a_zone_becomes_local_as_the_commands_print_it():
    text = "2027-03-01T10:00:00-05:07"

    assert find_time(text).isoformat() == datetime.fromisoformat(text).astimezone().isoformat()
