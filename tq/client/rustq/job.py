"""Alias of `tq.integrations.rustq.job`, kept for programs written against 0.1.0."""

from tq.integrations.rustq.job import *  # noqa: F403
