"""Field constraints for messages, written as `Annotated[type, Bounds(...)]`.

They are plain data: `tq.protocol.schemas` turns them into validators. Constructing a message checks nothing.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple, TypeAlias

from tq import limits


class Bounds(NamedTuple):
    """Inclusive range of an integer, or of the length of a string, bytes or list.

    high: None selects the default for the type (see `tq.protocol.schemas`).
    multiline: the string may contain control characters.
    truncate: an overlong multiline string loses its middle instead of being rejected.
    distinct: list items, or the first fields of rows, must be unique.
    allow_copies: with `distinct`, rows that are equal in every field may repeat.
    """

    low: int = 0
    high: int | None = None
    multiline: bool = False
    truncate: bool = False
    distinct: bool = False
    allow_copies: bool = False


class Columns:
    """Names of the elements of a fixed-length tuple, for error messages."""

    def __init__(self, *names: str) -> None:
        self.names = names


class Since(NamedTuple):
    """The protocol version that added a field. Such fields are left out while they all have their defaults.

    An older broker would ignore the field, so the sender of a request that sets it raises Unsupported.
    """

    version: int


UUID_BOUNDS = Bounds(16, 16)

Uuid: TypeAlias = Annotated[bytes, UUID_BOUNDS]
EpochMs: TypeAlias = Annotated[int, Bounds(0, limits.TIME_MS_MAX)]
IntOrUnset: TypeAlias = Annotated[int, Bounds(-1)]
"""A non-negative integer, or -1 for none or unknown."""
LongText: TypeAlias = Annotated[str, Bounds(0, limits.PEER_TEXT_CHARS_MAX, multiline=True)]
"""Free text sent by a broker."""
