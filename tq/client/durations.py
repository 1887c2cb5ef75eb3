"""The duration and timestamp types of the client's signatures, and their parsers."""

from tq.parsing import Duration, Timestamp, duration_ms, duration_s, from_epoch_ms, to_epoch_ms

__all__ = ["Duration", "Timestamp", "duration_ms", "duration_s", "from_epoch_ms", "to_epoch_ms"]
