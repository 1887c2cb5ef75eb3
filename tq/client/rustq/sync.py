"""Alias of `tq.integrations.rustq.sync`, kept for programs written against 0.1.0."""

from tq.integrations.rustq.sync import *  # noqa: F403
