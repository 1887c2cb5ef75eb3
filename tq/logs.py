"""Alias of `tq.telemetry.logs`, kept for programs written against 0.1.0."""

from tq.telemetry.logs import *  # noqa: F403
