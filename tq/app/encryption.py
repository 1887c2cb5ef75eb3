"""Alias of `tq.app.values.encryption`, kept for programs written against 0.4.0."""

from tq.app.values.encryption import *  # noqa: F403
