"""The path under which the manual shows `tq.schedules.timing`."""

from tq.schedules.timing import *  # noqa: F403
