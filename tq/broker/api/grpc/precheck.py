"""Counts the items of a large request in its wire format, before protobuf builds them.

An empty item takes two bytes on the wire and up to 200 in memory. Malformed input is left to the parser.
"""

from collections import Counter, deque
from collections.abc import Iterator
from typing import Any

from google.protobuf.message import Message

from tq.errors import BadRequest
from tq.messages.workflows import CHAIN, GROUP
from tq.model import limits
from tq.proto.workflows_pb2 import SubmitWorkflowRequest, WorkflowMembers, WorkflowSpec
from tq.workflows.tree import too_deep_error, too_large_error, too_wide_error

CHECKED_BYTES_MIN = 128 * 1024
"""The shortest request that is checked. A shorter one takes little memory, whatever it holds."""
NESTED_BYTES_MIN = 16 * 1024
"""The shortest nested message that is checked. A shorter one cannot have too many items."""
FIELDS_MAX = 100_000
"""How many fields are scanned before nested messages are skipped, since this runs on the event loop."""

_VARINT, _LENGTH_DELIMITED = 0, 2
_FIXED_BYTES = {1: 8, 5: 4}
_ROLE_OF_FIELD = {WorkflowSpec.CHAIN_FIELD_NUMBER: CHAIN, WorkflowSpec.GROUP_FIELD_NUMBER: GROUP}


def check_item_counts(cls: type[Message], data: bytes) -> None:
    """Raise BadRequest if a field repeats more often than any list of a request may."""
    messages, scanned = deque([(cls.DESCRIPTOR, memoryview(data))]), 0
    while messages and scanned < FIELDS_MAX:
        descriptor, message = messages.popleft()
        counts = Counter[str]()
        fields: dict[int, Any] = dict(descriptor.fields_by_number)
        for number, value in _fields(message):
            field = fields.get(number)
            name = "unknown fields" if field is None else field.name
            counts[name] += 1
            if counts[name] > limits.BATCH_ITEMS_MAX:
                raise BadRequest(f"{name}: too many items; no list may have over {limits.BATCH_ITEMS_MAX}")
            if len(value) >= NESTED_BYTES_MIN and field is not None and field.message_type is not None:
                messages.append((field.message_type, value))
        scanned += counts.total()


def check_workflow_size(data: bytes) -> None:
    """Raise BadRequest if a SubmitWorkflowRequest has too many nodes or members, or is nested too deep."""
    nodes = 1
    for number, spec in _fields(memoryview(data)):
        if number == SubmitWorkflowRequest.WORKFLOW_FIELD_NUMBER:
            nodes = _count_nodes(spec, nodes, 0)


def _count_nodes(spec: memoryview, nodes: int, depth: int) -> int:
    """Add the nodes below a WorkflowSpec to `nodes`. An error handler is not a node."""
    for kind, composite in _fields(spec):
        if kind not in _ROLE_OF_FIELD:
            continue
        if depth == limits.WORKFLOW_DEPTH_MAX:
            raise too_deep_error()
        members = 0
        for number, member in _fields(composite):
            if number == WorkflowMembers.MEMBERS_FIELD_NUMBER:
                members, nodes = members + 1, nodes + 1
            elif number != WorkflowMembers.ON_ERROR_FIELD_NUMBER:
                continue
            if members > limits.GROUP_MEMBERS_MAX:
                raise too_wide_error(_ROLE_OF_FIELD[kind])
            if nodes > limits.WORKFLOW_NODES_MAX:
                raise too_large_error()
            nodes = _count_nodes(member, nodes, depth + 1)
    return nodes


def _fields(message: memoryview) -> Iterator[tuple[int, memoryview]]:
    """Yield each field's number and its bytes, which are empty for a varint."""
    at = 0
    while at < len(message):
        tag, at = _varint(message, at)
        wire_type = tag & 7
        if wire_type == _LENGTH_DELIMITED:
            size, at = _varint(message, at)
        elif wire_type == _VARINT:
            size, at = 0, _varint(message, at)[1]
        else:
            size = _FIXED_BYTES.get(wire_type, 0)
        if not tag or at + size > len(message):
            return
        yield tag >> 3, message[at : at + size]
        at += size


def _varint(message: memoryview, at: int) -> tuple[int, int]:
    """Return the value and the next offset, which is beyond the end if the varint is invalid."""
    value = shift = 0
    while at < len(message) and shift < 70:
        byte = message[at]
        value, shift, at = value | (byte & 0x7F) << shift, shift + 7, at + 1
        if byte < 0x80:
            return value, at
    return 0, len(message) + 1
