"""The path of `tq.integrations.rustq` that the manual also shows."""

from tq.integrations.rustq import *  # noqa: F403
