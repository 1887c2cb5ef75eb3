"""Alias of `tq.app.cron`, kept for programs written against 0.1.0."""

from tq.app.cron import *  # noqa: F403
