"""Parses and validates the W3C trace context stored in task metadata, without OpenTelemetry.

The APIs copy request headers into the metadata, workers expose them to handlers, and `tracing` creates the
spans. See https://www.w3.org/TR/trace-context/.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

TRACEPARENT, TRACESTATE = "traceparent", "tracestate"
"""The header names, also used as metadata keys."""
TRACESTATE_CHARS_MAX = 512
TRACESTATE_MEMBERS_MAX = 32
"""The most members of a tracestate. A longer one is dropped, as the standard allows."""

_VERSION_00 = re.compile(r"00-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})")
# Later versions may append fields, which are ignored.
_LATER = re.compile(r"(?!00|ff)[0-9a-f]{2}-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(?:-.*)?", re.DOTALL)
_MEMBER = re.compile(
    r"(?:[a-z][a-z0-9_\-*/]{0,255}|[a-z0-9][a-z0-9_\-*/]{0,240}@[a-z][a-z0-9_\-*/]{0,13})"
    r"=[\x20-\x2b\x2d-\x3c\x3e-\x7e]{0,255}[\x21-\x2b\x2d-\x3c\x3e-\x7e]"
)


class TraceParent(NamedTuple):
    """The parent span. `trace_id` has 32 hex digits and `span_id` 16. Bit 0 of `flags` means sampled."""

    trace_id: str
    span_id: str
    flags: int


def parse_traceparent(text: str) -> TraceParent | None:
    """Parse the header, or return None if it is invalid."""
    found = _VERSION_00.fullmatch(text) or _LATER.fullmatch(text)
    if found is None:
        return None
    trace_id, span_id, flags = found.groups()
    if not trace_id.strip("0") or not span_id.strip("0"):
        return None
    return TraceParent(trace_id, span_id, int(flags, 16))


def format_traceparent(parent: TraceParent) -> str:
    return f"00-{parent.trace_id}-{parent.span_id}-{parent.flags:02x}"


def checked_tracestate(text: str) -> str:
    """Return the header without whitespace around its members, or "" if it is invalid."""
    members = [member.strip(" \t") for member in text.split(",")]
    members = [member for member in members if member]
    whole = ",".join(members)
    keys = {member.partition("=")[0] for member in members}
    is_good = (
        len(whole) <= TRACESTATE_CHARS_MAX
        and len(members) <= TRACESTATE_MEMBERS_MAX
        and len(keys) == len(members)
        and all(_MEMBER.fullmatch(member) for member in members)
    )
    return whole if is_good else ""


def trace_metadata(traceparent: str | None, tracestate: str | None = None) -> dict[str, str]:
    """Convert the headers to metadata entries. Empty if `traceparent` is missing or invalid."""
    parent = parse_traceparent(traceparent) if traceparent else None
    if parent is None:
        return {}
    entries = {TRACEPARENT: format_traceparent(parent)}
    state = checked_tracestate(tracestate) if tracestate else ""
    return {**entries, TRACESTATE: state} if state else entries


def trace_of(metadata: Mapping[str, str]) -> dict[str, str]:
    """Return the validated trace entries of a task's metadata."""
    if TRACEPARENT not in metadata:
        return {}
    return trace_metadata(metadata[TRACEPARENT], metadata.get(TRACESTATE))
