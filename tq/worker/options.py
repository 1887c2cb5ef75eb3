"""Alias of `tq.app.options`, kept for programs written against 0.1.0."""

from tq.app.options import OPTION_NAMES, HasId, OptionChanges, Retry, SubmitOptions, TaskDefaults

__all__ = ["HasId", "OPTION_NAMES", "OptionChanges", "Retry", "SubmitOptions", "TaskDefaults"]
