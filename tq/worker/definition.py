"""Alias of `tq.app.definition`, kept for programs written against 0.1.0."""

from tq.app.definition import TRIAL_ID, Definition, Kind, default_name, define, in_lane_of, lane_of

__all__ = ["Definition", "Kind", "TRIAL_ID", "default_name", "define", "in_lane_of", "lane_of"]
