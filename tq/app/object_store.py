"""Alias of `tq.app.values.object_store`, kept for programs written against 0.4.0."""

from tq.app.values.object_store import *  # noqa: F403
