"""Alias of `tq.app.options`, kept for programs written against 0.1.0."""

from tq.app.options import *  # noqa: F403
