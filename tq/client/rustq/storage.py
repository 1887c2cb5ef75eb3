"""Alias of `tq.integrations.rustq.storage`, kept for programs written against 0.1.0."""

from tq.integrations.rustq.storage import *  # noqa: F403
