"""The default timeouts of both clients."""

CALL_SECONDS = 30.0
"""The default deadline of a call, including retries. It outlasts an election or a restart."""
BACKUP_SECONDS = 3600.0
"""The deadline of a backup, which copies the whole store."""
WAIT_SECONDS_MAX = 366 * 24 * 3600.0
"""The timeout that stands for an unlimited wait. It exceeds the longest delay of a task."""
REASON_SECONDS = 0.25
"""Extra time that a timed-out wait takes to ask why the task has not finished."""
