"""Cron expressions as an application writes them."""

from datetime import tzinfo

from tq.app.hints import warn_once
from tq.errors import BadRequest
from tq.schedules import timing


class Cron(timing.Cron):
    """A `tq.schedules.timing.Cron` that logs a warning about a likely mistake."""

    def __init__(self, expression: str, tz: str | tzinfo = "UTC") -> None:
        if not isinstance(expression, str):
            raise BadRequest(f"cron is {expression!r:.80}; it must be a string, such as '0 3 * * *'")
        if not isinstance(tz, str | tzinfo):
            raise BadRequest(f"tz is {tz!r:.80}; use a name such as UTC or Europe/Paris")
        super().__init__(expression, tz)
        for text in self.warnings():
            warn_once(text)
