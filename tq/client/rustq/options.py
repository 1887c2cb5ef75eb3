"""Alias of `tq.integrations.rustq.options`, kept for programs written against 0.1.0."""

from tq.integrations.rustq.options import *  # noqa: F403
