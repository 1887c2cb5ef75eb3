"""The due times of schedules: cron expressions and intervals."""

import re
from bisect import bisect_left
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from functools import cache
from zoneinfo import ZoneInfo, available_timezones

from cronsim import CronSim, CronSimError

from tq.errors import BadRequest
from tq.model.limits import SCHEDULE_INTERVAL_MS_MIN
from tq.model.parsing import Duration, duration_ms
from tq.model.retry import DELAY_MS_MAX
from tq.model.zones import zone_name

FIELDS = 5
SEARCH_YEARS = 50
"""How far a due time is searched for. The rarest date, 29 February on one weekday, recurs within 40."""
_DAY_S = 86_400
_EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001  wall times have no zone
_SECOND = timedelta(seconds=1)
_FIELD_SIZES = (60, 24, 31, 12, 7)
_MACROS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_DAYS = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
_WEEKS = ("1-7", "8-14", "15-21", "22-28")


class Cron:
    """A five-field crontab(5) expression in an IANA time zone such as Europe/Paris.

    When daylight saving skips an hour, fixed times in it are due right after the change. Fixed times in a
    repeated hour are due once. Expressions with `*` as the minute or hour follow the clock.

    Raises BadRequest for an invalid expression or time zone, or a date that never occurs.
    """

    def __init__(self, expression: str, tz: str | tzinfo = "UTC") -> None:
        self.expression = expression
        self.tz = (zone_name(tz) if isinstance(tz, tzinfo) else tz) or str(tz)
        self._zone = tz if isinstance(tz, tzinfo) else _zone(tz)
        try:
            self._fields = _normalize(expression)
            self._is_fixed = not any(field.startswith("*") for field in self._fields.split()[:2])
            self.after(int(datetime.now(UTC).timestamp()) * 1000)
        except (CronSimError, ValueError) as error:
            raise BadRequest(
                f"cron {expression!r}: {error}; expected five fields, such as '0 3 * * *' for 03:00 daily"
                + _zone_hint(expression)
            ) from None

    def warnings(self) -> list[str]:
        """Describe the parts of the expression that probably do not mean what was intended."""
        fields = self._fields.split()
        found = [
            f"cron {self.expression!r}: the step of {field} exceeds the field, so it acts as /{size}"
            for field, size in zip(fields, _FIELD_SIZES, strict=True)
            if any(int(step) > size for step in re.findall(r"/([0-9]{1,9})", field))
        ]
        days, weekdays = fields[2], fields[4]
        if not days.startswith("*") and not weekdays.startswith("*"):
            is_one_day = weekdays.isdecimal() and days in _WEEKS
            example = f"{_DAYS[int(weekdays) % 7]}#{_WEEKS.index(days) + 1}" if is_one_day else "sat#1"
            found.append(
                f"cron {self.expression!r}: both day fields are restricted, so it is due on the days that"
                " match either, whereas Celery's crontab needs both; for the nth weekday of a month, write *"
                f" as the day of the month and {example} as the weekday"
            )
        return found

    def after(self, ms: int) -> int:
        """Return the first due time after `ms`. Both are milliseconds since the Unix epoch."""
        now_s, later = ms // 1000, []
        wall_s = self._wall_s(now_s)
        # During the first pass of a repeated hour, earlier wall times are still to come again.
        start_s = wall_s if self._is_fixed else wall_s - (self._instants(wall_s)[-1] - now_s)
        for due_times in self._search(start_s, reverse=False):
            later += [due_s for due_s in due_times if due_s > now_s]
            if due_times[0] > now_s:
                return min(later) * 1000
        raise self._never_due()

    def latest(self, ms: int) -> int:
        """Return the last due time at or before `ms`."""
        now_s, earlier = ms // 1000, []
        wall_s = self._wall_s(now_s)
        # During the second pass, later wall times have already occurred.
        start_s = wall_s + (now_s - self._instants(wall_s)[0])
        # From the next whole minute, because cronsim 2.6 drops the seconds of its start.
        for due_times in self._search((start_s // 60 + 1) * 60, reverse=True):
            earlier += [due_s for due_s in due_times if due_s <= now_s]
            if due_times[-1] <= now_s:
                return max(earlier) * 1000
        raise self._never_due()

    def __str__(self) -> str:
        return f"{self.expression} ({self.tz})"

    def _search(self, start_s: int, *, reverse: bool) -> Iterator[list[int]]:
        """Yield the due times of each matching wall time beyond `start_s`, if it has any.

        cronsim gets no time zone. With one, it skips runs or never returns if a clock change is not from one
        full hour to another.
        """
        start = _EPOCH + start_s * _SECOND
        for wall in CronSim(self._fields, start, reverse=reverse):
            if abs(wall.year - start.year) > SEARCH_YEARS:
                return
            wall_s = (wall - _EPOCH) // _SECOND
            instants = self._instants(wall_s)
            if self._is_fixed:
                yield instants[:1] or [self._end_of_gap_s(wall_s)]
            elif instants:
                yield instants

    def _wall_s(self, instant_s: int) -> int:
        """What the zone's clocks show at an instant, in seconds since they showed 1970."""
        offset = datetime.fromtimestamp(instant_s, self._zone).utcoffset()
        return instant_s + (offset // _SECOND if offset else 0)

    def _instants(self, wall_s: int) -> list[int]:
        """When the clocks show a wall time: never if they skip it, and twice if they repeat it."""
        offsets = {self._wall_s(near_s) - near_s for near_s in (wall_s - _DAY_S, wall_s + _DAY_S)}
        found = sorted(wall_s - offset for offset in offsets)
        return found if len(found) == 1 else [each for each in found if self._wall_s(each) == wall_s]

    def _end_of_gap_s(self, wall_s: int) -> int:
        """The instant at which the clocks skip a wall time."""
        nearby = range(wall_s - _DAY_S, wall_s + _DAY_S)
        return nearby[bisect_left(nearby, wall_s, key=self._wall_s)]

    def _never_due(self) -> BadRequest:
        return BadRequest(f"cron {self.expression!r}: there is no such day; try '0 3 1 * *'")


class Interval:
    """Due at `anchor_ms` plus every multiple of `every_ms`. Raises BadRequest if that is out of range."""

    def __init__(self, every_ms: int, anchor_ms: int = 0) -> None:
        if not SCHEDULE_INTERVAL_MS_MIN <= every_ms <= DELAY_MS_MAX:
            raise BadRequest(
                f"every: {every_ms / 1000:g} s is out of range; use 1 s to 365 days, such as '30s'"
            )
        self.every_ms = every_ms
        self._anchor_ms = anchor_ms

    @classmethod
    def parse(cls, every: Duration) -> Interval:
        return cls(duration_ms(every, "every"))

    def after(self, ms: int) -> int:
        return self.latest(ms) + self.every_ms

    def latest(self, ms: int) -> int:
        return ms - (ms - self._anchor_ms) % self.every_ms

    def __str__(self) -> str:
        return f"{self.every_ms / 1000:.12g}s"


def _normalize(expression: str) -> str:
    """Expand macros, full day names and weekday ranges that wrap, none of which cronsim accepts."""
    text = expression.strip().lower()
    fields = _MACROS.get(text, text).split()
    if len(fields) != FIELDS:
        raise CronSimError("Wrong number of fields")
    days = re.sub(r"([a-z]{3})[a-z]*day", r"\1", fields[-1])
    for number, day in enumerate(_DAYS):
        days = days.replace(day, str(number))
    fields[-1] = ",".join(map(_unwrap_days, days.split(",")))
    return " ".join(fields)


def _zone_hint(expression: str) -> str:
    """Return advice if a cron expression seems to include a time zone.

    Sidekiq puts a time zone after the fields, and some crons put `CRON_TZ=` before them.
    """
    words = expression.split()
    for word in (*words[:1], *words[1:][-1:]):
        if zone := _zone_names().get(word.rpartition("=")[2].lower()):
            return f"; give the time zone separately, as tz={zone!r}"
    return ""


def _unwrap_days(part: str) -> str:
    found = re.fullmatch("([0-7])-([0-6])", part)
    return f"{found[1]}-7,0-{found[2]}" if found and found[1] > found[2] else part


@cache
def _zone_names() -> dict[str, str]:
    return {name.lower(): name for name in available_timezones()}


def _zone(name: str) -> tzinfo:
    if name.upper() == "UTC":
        return UTC
    try:
        return ZoneInfo(name)
    except LookupError, ValueError, OSError:
        if known := _zone_names().get(name.lower()):
            return ZoneInfo(known)
        raise BadRequest(
            f"tz: no time zone {name!r} is installed; use a name such as Europe/Paris, or upgrade tzdata"
        ) from None
