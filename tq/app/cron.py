"""Cron expressions and their due times."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, tzinfo
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from tq.client.durations import from_epoch_ms, to_epoch_ms
from tq.errors import BadRequest

FIELDS = 5
_SECOND = timedelta(seconds=1)


class Cron:
    """A five-field crontab(5) expression in an IANA time zone such as Europe/Paris.

    When daylight saving skips an hour, fixed times in it are due right after the change. Fixed times in a
    repeated hour are due once. Expressions with `*` as the minute or hour follow the clock.

    Raises BadRequest for an invalid expression or time zone, or a date that never occurs.
    """

    def __init__(self, expression: str, tz: str = "UTC") -> None:
        self.expression = expression
        self.tz = tz
        self._zone = _zone(tz)
        try:
            if len(expression.split()) != FIELDS:
                raise CronSimError("Wrong number of fields")
            next(CronSim(expression, datetime.now(self._zone)))
        except CronSimError as error:
            raise BadRequest(
                f"cron {expression!r}: {error}; expected five fields, such as '0 3 * * *' for 03:00 daily"
            ) from None
        except StopIteration:
            raise BadRequest(f"cron {expression!r}: there is no such day") from None

    def after(self, ms: int) -> int:
        """Return the first due time after `ms`. Both are milliseconds since the Unix epoch."""
        return to_epoch_ms(next(CronSim(self.expression, self._local(ms))), "cron")

    def latest(self, ms: int) -> int:
        """Return the last due time at or before `ms`."""
        return to_epoch_ms(next(CronSim(self.expression, self._local(ms) + _SECOND, reverse=True)), "cron")

    def __str__(self) -> str:
        return f"{self.expression} ({self.tz})"

    def _local(self, ms: int) -> datetime:
        found = from_epoch_ms(ms)
        assert found is not None, "time zero is no moment"
        return found.replace(microsecond=0).astimezone(self._zone)


def _zone(name: str) -> tzinfo:
    if name == "UTC":
        return UTC
    try:
        return ZoneInfo(name)
    except (LookupError, ValueError, OSError):
        raise BadRequest(
            f"tz: no time zone {name!r} is installed; use a name such as Europe/Paris, or install tzdata"
        ) from None
