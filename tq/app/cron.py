"""The moments that a line of a crontab names."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, tzinfo
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from tq.client.durations import from_epoch_ms, to_epoch_ms
from tq.errors import BadRequest

FIELDS = 5
_SECOND = timedelta(seconds=1)


class Cron:
    """expression: minute, hour, day of the month, month, day of the week, as crontab(5) has them. tz: such as Europe/Paris.

    When clocks are set forward, what would have been at a fixed time of the lost hour comes right after it; when they are set back, a
    fixed time of the hour that comes twice comes once. A minute or an hour with `*` goes by the clock. Raises BadRequest for what is
    no such line or time zone, and for what never comes.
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
                f"cron {expression!r}: {error}; it has five fields, such as '0 3 * * *' for every day at 3:00"
            ) from None
        except StopIteration:
            raise BadRequest(f"cron {expression!r}: there is no such day") from None

    def after(self, ms: int) -> int:
        """The first moment after this one; both in milliseconds since 1970."""
        return to_epoch_ms(next(CronSim(self.expression, self._local(ms))), "cron")

    def latest(self, ms: int) -> int:
        """The last moment that is not after this one."""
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
            f"tz: this machine knows no time zone {name!r}; one is called Europe/Paris, and Debian has them in tzdata"
        ) from None
