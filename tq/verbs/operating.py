"""Alias of `tq.messages.admin`, kept for programs written against 0.1.0."""

from tq.messages.admin import *  # noqa: F403
