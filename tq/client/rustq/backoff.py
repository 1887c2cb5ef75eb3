"""Alias of `tq.integrations.rustq.backoff`, kept for programs written against 0.1.0."""

from tq.integrations.rustq.backoff import *  # noqa: F403
