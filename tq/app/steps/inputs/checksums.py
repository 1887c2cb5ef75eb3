"""Tells whether anything inside a large container has changed, without a copy of each container in it."""

import pickle
from typing import Any
from zlib import crc32

from tq.app.steps.inputs import shapes
from tq.app.steps.inputs.shapes import MUTABLE, shape_of


class _Sum:
    """A file that keeps only the checksum of what is written to it."""

    value = 0

    def write(self, data: bytes) -> None:
        self.value = crc32(data, self.value)


class _Walker(pickle.Pickler):
    """A pickler that feeds built-in containers to a checksum at C speed.

    It calls no method of an application's object.
    """

    def reducer_override(self, value: Any) -> Any:
        if value is tuple:
            return NotImplemented
        shape = shape_of(type(value))
        contents: Any = shapes.contents_of(value, shape) if shape in MUTABLE else ()
        if shape is shapes.RECORD and shapes.is_client(contents):
            contents = ()
        return tuple, ((id(value), contents),)


def checksum_of(contents: object) -> int:
    """Return a checksum of nested containers, valid only in this process. Their pickle is never loaded."""
    total = _Sum()
    try:
        _Walker(total).dump(contents)
    except RuntimeError:  # it is too deep, or another thread is changing it
        return -1
    return total.value
