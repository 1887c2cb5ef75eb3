"""Alias of `tq.messages.pushes`, kept for programs written against 0.1.0."""

from tq.messages.pushes import *  # noqa: F403
