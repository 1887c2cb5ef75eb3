"""Alias of `tq.messages`, kept for programs written against 0.1.0."""

from tq.messages import *  # noqa: F403
from tq.protocol.operations import REPLY_OF as REPLY_OF
