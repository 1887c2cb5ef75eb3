"""Alias of `tq.worker.link.connection`, kept for programs written against 0.3.0."""

from tq.worker.link.connection import *  # noqa: F403
