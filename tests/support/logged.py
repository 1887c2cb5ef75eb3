"""Captures log output."""

import io
import json
import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tq.telemetry import logs

Line = dict[str, Any]


class Logged:
    def __init__(self) -> None:
        self.stream = io.StringIO()

    @property
    def text(self) -> str:
        return self.stream.getvalue()

    def lines(self, event: str | None = None) -> list[Line]:
        """Return the parsed lines, optionally of one event."""
        found = [json.loads(line) for line in self.text.splitlines()]
        return [line for line in found if event in (None, line["event"])]


@contextmanager
def logged(level: str = "debug") -> Iterator[Logged]:
    kept = Logged()
    logs.configure(level, "json", kept.stream)
    try:
        yield kept
    finally:
        logging.captureWarnings(False)
        logs.configure("warning", "text", sys.__stderr__)
        logging.captureWarnings(False)
