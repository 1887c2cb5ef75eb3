"""Cron expressions as an application writes them."""

from __future__ import annotations

from datetime import tzinfo

from tq import timing
from tq.app.hints import warn_once
from tq.timing import FIELDS as FIELDS


class Cron(timing.Cron):
    """A `tq.timing.Cron` that logs a warning about a likely mistake."""

    def __init__(self, expression: str, tz: str | tzinfo = "UTC") -> None:
        super().__init__(expression, tz)
        for text in self.warnings():
            warn_once(text)
