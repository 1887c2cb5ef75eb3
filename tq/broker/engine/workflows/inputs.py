"""Adds the previous result to a member's payload as it is read, so that a fan-out stores the result once."""

from __future__ import annotations

from collections.abc import Callable

from tq.broker.machine.records import Member
from tq.workflow_values import with_input


def delivered_payload(member: Member, payload: bytes, result_of: Callable[[int], bytes]) -> bytes:
    """result_of: returns the result of the task with a seq."""
    if not (member.input_mode and member.input_seq):
        return payload
    return with_input(payload, member.input_mode, result_of(member.input_seq), is_raw=member.is_input_raw)
