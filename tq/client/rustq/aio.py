"""Alias of `tq.integrations.rustq.aio`, kept for programs written against 0.1.0."""

from tq.integrations.rustq.aio import *  # noqa: F403
