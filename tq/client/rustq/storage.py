"""Alias of `tq.integrations.rustq.storage`, kept for programs written against 0.1.0."""

from tq.integrations.rustq.storage import (
    CRASHES_MAX,
    LEASE_MS,
    RENEW_SECONDS,
    Claim,
    End,
    Entry,
    JobStorage,
    Verdict,
)

__all__ = ["CRASHES_MAX", "Claim", "End", "Entry", "JobStorage", "LEASE_MS", "RENEW_SECONDS", "Verdict"]
