"""Alias of `tq.telemetry.logs`, kept for programs written against 0.1.0."""

from tq.telemetry.logs import (
    DEPTH_MAX,
    FORMATS,
    ITEMS_MAX,
    LEVELS,
    TEXT_CHARS_MAX,
    WITHHELD,
    Level,
    Logger,
    configure,
    get_logger,
)

__all__ = [
    "DEPTH_MAX",
    "FORMATS",
    "ITEMS_MAX",
    "LEVELS",
    "Level",
    "Logger",
    "TEXT_CHARS_MAX",
    "WITHHELD",
    "configure",
    "get_logger",
]
