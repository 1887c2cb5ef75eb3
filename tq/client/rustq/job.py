"""Alias of `tq.integrations.rustq.job`, kept for programs written against 0.1.0."""

from tq.integrations.rustq.job import (
    COUNT_MAX,
    DOCUMENT_BYTES_MAX,
    ERROR_CHARS_MAX,
    NO_ADDITIONS,
    SECONDS_MAX,
    Additions,
    BadJob,
    Job,
    JobStatus,
    cut,
    encode_data,
    from_json,
    to_json,
)

__all__ = [
    "Additions",
    "BadJob",
    "COUNT_MAX",
    "DOCUMENT_BYTES_MAX",
    "ERROR_CHARS_MAX",
    "Job",
    "JobStatus",
    "NO_ADDITIONS",
    "SECONDS_MAX",
    "cut",
    "encode_data",
    "from_json",
    "to_json",
]
