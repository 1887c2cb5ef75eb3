"""Alias of `tq.integrations.rustq`, kept for programs written against 0.1.0."""

from tq.integrations.rustq import *  # noqa: F403
