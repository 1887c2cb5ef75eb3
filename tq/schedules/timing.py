"""The due times of schedules: cron expressions and intervals."""

from __future__ import annotations

import re
from datetime import UTC, datetime, tzinfo
from functools import cache
from zoneinfo import ZoneInfo, available_timezones

from cronsim import CronSim, CronSimError

from tq.errors import BadRequest
from tq.limits import SCHEDULE_INTERVAL_MS_MIN
from tq.parsing import Duration, duration_ms, from_epoch_ms, to_epoch_ms
from tq.retry import DELAY_MS_MAX

FIELDS = 5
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


class Cron:
    """A five-field crontab(5) expression in an IANA time zone such as Europe/Paris.

    When daylight saving skips an hour, fixed times in it are due right after the change. Fixed times in a
    repeated hour are due once. Expressions with `*` as the minute or hour follow the clock.

    Raises BadRequest for an invalid expression or time zone, or a date that never occurs.
    """

    def __init__(self, expression: str, tz: str | tzinfo = "UTC") -> None:
        self.expression = expression
        self.tz = str(tz)
        self._zone = tz if isinstance(tz, tzinfo) else _zone(tz)
        try:
            self._fields = _normalize(expression)
            next(CronSim(self._fields, datetime.now(self._zone)))
        except (CronSimError, ValueError) as error:
            raise BadRequest(
                f"cron {expression!r}: {error}; expected five fields, such as '0 3 * * *' for 03:00 daily"
            ) from None
        except StopIteration:
            raise BadRequest(f"cron {expression!r}: there is no such day; try '0 3 1 * *'") from None

    def warnings(self) -> list[str]:
        """Describe the parts of the expression that probably do not mean what was intended."""
        return [
            f"cron {self.expression!r}: the step of {field} exceeds the field, so it acts as /{size}"
            for field, size in zip(self._fields.split(), _FIELD_SIZES, strict=True)
            if any(int(step) > size for step in re.findall(r"/([0-9]{1,9})", field))
        ]

    def after(self, ms: int) -> int:
        """Return the first due time after `ms`. Both are milliseconds since the Unix epoch."""
        # In a repeated hour, cronsim first yields a time from the earlier pass.
        due_times = (to_epoch_ms(due, "cron") for due in CronSim(self._fields, self._local(ms)))
        return next(due_ms for due_ms in due_times if due_ms > ms)

    def latest(self, ms: int) -> int:
        """Return the last due time at or before `ms`."""
        earlier = CronSim(self._fields, self._local(ms + 1000), reverse=True)
        found_ms = next(due_ms for due in earlier if (due_ms := to_epoch_ms(due, "cron")) <= ms)
        # In a repeated hour, cronsim misses the fixed times that the earlier pass has already reached.
        while (due_ms := self.after(found_ms)) <= ms:
            found_ms = due_ms
        return found_ms

    def __str__(self) -> str:
        return f"{self.expression} ({self.tz})"

    def _local(self, ms: int) -> datetime:
        found = from_epoch_ms(ms)
        assert found is not None, "the time is after 1970"
        return found.replace(microsecond=0).astimezone(self._zone)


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
    except (LookupError, ValueError, OSError):
        if known := _zone_names().get(name.lower()):
            return ZoneInfo(known)
        raise BadRequest(
            f"tz: no time zone {name!r} is installed; use a name such as Europe/Paris, or install tzdata"
        ) from None
