"""Alias of `tq.messages.replies`, kept for programs written against 0.1.0."""

from tq.messages.replies import *  # noqa: F403
