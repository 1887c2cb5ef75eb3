"""Converts the argument of a wait, which is a duration or a time, to a timeout, and times steps."""

import time
from datetime import UTC, datetime, timedelta

from tq.app.steps.keys import Key, refusal
from tq.clock import Clock
from tq.errors import BadRequest
from tq.messages.workflows import SLEEP
from tq.model.parsing import Duration, duration_ms, parse_timestamp
from tq.model.retry import DELAY_MS_MAX

type Deadline = Duration | datetime | None

NO_TIMEOUT = -1
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def timeout_ms(key: Key, deadline: Deadline, clock: Clock) -> int:
    """Convert a wait's duration or deadline to milliseconds from now, or to 0 if it has passed.

    Raises BadRequest if it is invalid or more than a year away.
    """
    if deadline is None and key.kind != SLEEP:
        return NO_TIMEOUT
    what = "duration" if key.kind == SLEEP else "timeout"
    try:
        if isinstance(deadline, datetime):
            until_ms = -((_EPOCH - parse_timestamp(deadline, what)) // timedelta(milliseconds=1))
            ms = max(0, until_ms - clock.now_ms())
        elif isinstance(deadline, timedelta) and deadline < timedelta(0):
            ms = 0
        else:
            ms = duration_ms(deadline, what, allow_past=True)  # type: ignore[arg-type]
        if ms > DELAY_MS_MAX:
            raise BadRequest(f"{what}: {deadline!r} is longer than a year")
    except BadRequest as error:
        raise refusal(key, error) from None
    return ms


def describe(deadline: Deadline) -> str:
    """Describe a wait's deadline for a timeout message, such as "within 3d"."""
    if isinstance(deadline, datetime):
        return f"by {deadline.isoformat()}"
    if deadline is None:  # it had one when it was saved
        return "in time"
    return f"within {deadline} s" if isinstance(deadline, int | float) else f"within {deadline}"


def elapsed_ms(began_s: float) -> int:
    """Return the time since a reading of the monotonic clock. It is at least 1, since 0 means unknown."""
    return min(max(1, round((time.monotonic() - began_s) * 1000)), DELAY_MS_MAX)
