"""References to results that are too large for one message, and are read from the broker in pages.

A reference is the whole result of a group, or of a chain that ends in one or waits for a large result. In a
payload it is the whole payload or the first argument. It is never nested: a group that has such a member gets
a reference itself.
"""

from typing import NamedTuple

import msgpack

from tq.model.payloads import REFERENCE_CODE, REFERENCE_FIELDS, REFERENCE_PREFIX
from tq.workflows.values import first_argument_at


class Reference(NamedTuple):
    """Stands for `size` bytes of msgpack: the result of a group or, with `is_input`, the input of a task."""

    task_id: bytes
    size: int
    is_input: bool = False

    def pack(self) -> bytes:
        fields: bytes = msgpack.packb(msgpack.ExtType(REFERENCE_CODE, REFERENCE_FIELDS.pack(*self)))
        return REFERENCE_PREFIX + fields


REFERENCE_BYTES = len(Reference(bytes(16), 0).pack())
_HEAD = Reference(bytes(16), 0).pack()[: -REFERENCE_FIELDS.size]


def reference_in(result: bytes) -> Reference | None:
    """Return the reference that a result consists of, if it is one."""
    if len(result) != REFERENCE_BYTES or not result.startswith(_HEAD):
        return None
    return Reference(*REFERENCE_FIELDS.unpack_from(result, len(_HEAD)))


def find_reference(data: bytes) -> tuple[Reference, int] | None:
    """Return the reference in a result or a payload, and where it begins."""
    if (reference := reference_in(data)) is not None:
        return reference, 0
    if start := first_argument_at(data):
        reference = reference_in(data[start : start + REFERENCE_BYTES])
    return None if reference is None else (reference, start)


def whole_size(result: bytes) -> int:
    """Return the size of a result, or of what it refers to."""
    return len(result) if (reference := reference_in(result)) is None else reference.size
