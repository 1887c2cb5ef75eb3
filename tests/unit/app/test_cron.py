"""Cron due times, including daylight saving changes."""

from bisect import bisect_right
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from tq.app.app import App
from tq.app.tasks.cron import Cron
from tq.errors import BadRequest
from tq.model.parsing import to_epoch_ms

PARIS = "Europe/Paris"


def ms_of(text: str, tz: str = PARIS) -> int:
    return round(datetime.fromisoformat(text).replace(tzinfo=ZoneInfo(tz)).timestamp() * 1000)


@pytest.mark.parametrize(
    ("expression", "now", "latest", "following"),
    [
        ("30 2 * * *", "2026-06-01T02:30:00", "2026-06-01T02:30:00", "2026-06-02T02:30:00"),
        ("30 2 * * *", "2026-06-01T02:29:59.999", "2026-05-31T02:30:00", "2026-06-01T02:30:00"),
        ("*/20 8-9 * * 1-5", "2026-06-05T09:41:00", "2026-06-05T09:40:00", "2026-06-08T08:00:00"),
        ("0 0 29 2 *", "2026-06-01T00:00:00", "2024-02-29T00:00:00", "2028-02-29T00:00:00"),
        # The clock jumps from 2:00 to 3:00, so the 2:30 run is due at 3:00.
        ("30 2 * * *", "2026-03-29T01:59:00", "2026-03-28T02:30:00", "2026-03-29T03:00:00"),
    ],
)
def test_previous_and_next_due_times(expression: str, now: str, latest: str, following: str) -> None:
    cron = Cron(expression, PARIS)

    assert (cron.latest(ms_of(now)), cron.after(ms_of(now))) == (ms_of(latest), ms_of(following))


def test_time_in_a_repeated_hour_is_due_once() -> None:
    cron = Cron("30 2 * * *", PARIS)
    first = cron.after(ms_of("2026-10-25T00:00:00"))

    assert (first, cron.after(first)) == (ms_of("2026-10-25T02:30:00"), ms_of("2026-10-26T02:30:00"))


@pytest.mark.parametrize(
    ("expression", "tz", "text"),
    [
        ("0 3 * *", "UTC", "five fields"),
        ("61 * * * *", "UTC", "Bad minute"),
        ("0 0 30 2 *", "UTC", "Bad day-of-month"),
        ("0 0 */15 2 1#5", "UTC", "no such day"),
        ("* * * * * *", "UTC", "five fields"),
        ("0 3 * * *", "Europe/Atlantis", "Europe/Atlantis"),
        ("0 3 * * *", "../etc/passwd", "no time zone"),
    ],
)
def test_invalid_schedule_is_rejected_at_decoration(expression: str, tz: str, text: str) -> None:
    with pytest.raises(BadRequest, match=text):
        App().cron(expression, tz=tz)


def test_periodic_task_cannot_require_arguments() -> None:
    with pytest.raises(BadRequest, match="'to'.*takes no arguments"):

        @App().cron("0 3 * * *")
        def report(to: str) -> None: ...


@pytest.mark.parametrize(
    ("spelling", "standard"),
    [
        ("@Daily", "0 0 * * *"),
        ("0 9 * * sat-sun", "0 9 * * 6,0"),
        ("0 9 * * Friday-Monday", "0 9 * * 5,6,0,1"),
    ],
)
@pytest.mark.parametrize("zone", ["UTC", "Europe/Paris"])
def test_common_spellings_are_accepted(spelling: str, standard: str, zone: str) -> None:
    days = [day * 86_400_000 for day in range(20_000, 20_007)]

    assert list(map(Cron(spelling, zone.lower()).after, days)) == list(map(Cron(standard, zone).after, days))


def test_step_larger_than_its_field_warns(caplog: pytest.LogCaptureFixture) -> None:
    Cron("*/90 * * * *")

    assert "acts as /60" in caplog.text


def test_next_due_time_in_a_repeated_hour_is_in_the_future() -> None:
    now_ms, due_ms = (to_epoch_ms(text, "time") for text in ("2026-10-25T01:10Z", "2026-10-26T01:30Z"))

    assert Cron("30 2 * * *", "Europe/Paris").after(now_ms) == due_ms


@pytest.mark.parametrize("expression", ["30 2 * * *", "15,45 0-3 * * *", "*/20 * * * *", "@hourly", "@daily"])
@pytest.mark.parametrize(
    ("zone", "change"),
    [
        (PARIS, "2026-03-29T01:00Z"),
        (PARIS, "2026-10-25T01:00Z"),
        ("America/Havana", "2026-03-08T05:00Z"),
        ("America/Havana", "2026-11-01T05:00Z"),
    ],
)
def test_due_times_are_the_same_from_any_moment_around_a_clock_change(
    expression: str, zone: str, change: str
) -> None:
    cron, change_ms, hour_ms = Cron(expression, zone), to_epoch_ms(change, "time"), 3_600_000
    due_times = [cron.after(change_ms - 50 * hour_ms)]
    while due_times[-1] <= change_ms + 2 * hour_ms:
        due_times.append(cron.after(due_times[-1]))

    for step_ms in range(change_ms - 2 * hour_ms, change_ms + 2 * hour_ms, hour_ms // 4):
        for now_ms in (step_ms - 1, step_ms):
            following = bisect_right(due_times, now_ms)
            assert [cron.latest(now_ms), cron.after(now_ms)] == due_times[following - 1 : following + 1]


@pytest.mark.parametrize(
    ("expression", "advice"),
    [
        ("0 22 1-7 * sat", "sat#1"),
        ("0 9 8-14 * 1", "mon#2"),
        ("0 9 13 * fri", "either"),
        ("0 22 * * sat#1", ""),
    ],
)
def test_restricting_both_day_fields_warns(expression: str, advice: str) -> None:
    assert [advice in each for each in Cron(expression).warnings()] == [True] * bool(advice)


@pytest.mark.parametrize("form", ["0 5 * * * {}", "CRON_TZ={} 0 5 * * *", "@daily {}"])
def test_a_time_zone_in_the_expression_points_to_tz(form: str) -> None:
    with pytest.raises(BadRequest, match="tz='Europe/Amsterdam'"):
        Cron(form.format("Europe/Amsterdam"))
