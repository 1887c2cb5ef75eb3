"""Alias of `tq.app.values.offload`, kept for programs written against 0.4.0."""

from tq.app.values.offload import *  # noqa: F403
