"""The default timeouts of both clients."""

CALL_SECONDS = 30.0
"""Default deadline of a call, including retries. Outlasts an election or a restart."""
BACKUP_SECONDS = 3600.0
"""The deadline of a backup, which copies the whole store."""
WAIT_SECONDS_MAX = 366 * 24 * 3600.0
"""Timeout of an unlimited wait. Exceeds the longest task delay."""
REASON_SECONDS = 0.25
"""Extra time that a timed-out wait takes to ask why the task has not finished."""
