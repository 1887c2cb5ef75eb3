"""Escapes StackDuck job types, which may be any string, as tq task types.

Control characters and `%` are percent-encoded, and the empty string becomes a single `%`.
"""

import re

QUEUE = "stackduck"
"""The queue of all StackDuck jobs. tq clients and workers can use it too."""
_EMPTY = "%"
_FORBIDDEN = re.compile("[\x00-\x1f\x7f-\x9f%]")
_ESCAPE = re.compile("%([0-9A-F]{2})")
WORKER_NAME_MAX = 255


def task_type_of(job_type: str) -> str:
    return _FORBIDDEN.sub(lambda found: f"%{ord(found[0]):02X}", job_type) or _EMPTY


def job_type_of(task_type: str) -> str:
    if task_type == _EMPTY:
        return ""
    return _ESCAPE.sub(lambda found: chr(int(found[1], 16)), task_type)


def worker_name_of(worker_id: str) -> str:
    """Sanitize a StackDuck worker id for display in the worker list."""
    return _FORBIDDEN.sub("?", worker_id)[:WORKER_NAME_MAX] or "stackduck"
