"""Adds the previous result to a member's payload as it is read, so that a fan-out stores the result once."""

from collections.abc import Callable

from tq.broker.machine.records import Member
from tq.model.limits import PAYLOAD_BYTES_MAX
from tq.workflows.results import Reference
from tq.workflows.values import with_input


def delivered_payload(
    task_id: bytes, member: Member, payload: bytes, result_of: Callable[[int], bytes]
) -> bytes:
    """Return the payload with the result, or with a reference to it if both would not fit.

    result_of: returns the result of the task with a seq.
    """
    if not (member.input_mode and member.input_seq):
        return payload
    result = result_of(member.input_seq)
    whole = with_input(payload, member.input_mode, result, is_raw=member.is_input_raw)
    if len(whole) <= PAYLOAD_BYTES_MAX:
        return whole
    reference = Reference(task_id, len(result), is_input=True)
    return with_input(payload, member.input_mode, reference.pack(), is_raw=False)
