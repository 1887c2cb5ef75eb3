"""Alias of `tq.messages.requests`, kept for programs written against 0.1.0."""

from tq.messages.requests import *  # noqa: F403
