"""Alias of `tq.integrations.rustq.engine`, kept for programs written against 0.1.0."""

from tq.integrations.rustq.engine import *  # noqa: F403
