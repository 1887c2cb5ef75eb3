"""Framing: 4-byte big-endian length of the rest | 1-byte type | body.

An excessive length is rejected as soon as it is read, before the body is buffered.
"""

import struct
from typing import NamedTuple, TypeAlias

from tq.errors import ProtocolError

LENGTH_BYTES = 4
HEADER_BYTES = LENGTH_BYTES + 1
_LENGTH = struct.Struct(">I")
_HEADER = struct.Struct(">IB")

Frame: TypeAlias = tuple[int, bytes | bytearray]
"""A frame's type and body."""


class PartialFrame(NamedTuple):
    """The type of a frame that is arriving, and its sizes with the header."""

    kind: int
    buffered_bytes: int
    total_bytes: int


def frame(kind: int, body: bytes) -> bytes:
    """Build a frame. The caller checks it against the receiver's size limit."""
    return _HEADER.pack(len(body) + 1, kind) + body


class FrameReader:
    """Splits a byte stream into frames in linear time, buffering at most one frame plus one read.

    frame_bytes_max: limit on type plus body; may change between feeds.
    error: set after a bad length; later input is ignored.
    bad_prefix: the four bytes of that length, for protocol sniffing.
    """

    def __init__(self, frame_bytes_max: int) -> None:
        self.frame_bytes_max = frame_bytes_max
        self.error: ProtocolError | None = None
        self.bad_prefix = b""
        self._held = bytearray()
        self._wanted_bytes = 0
        """The full size of the frame that is arriving, including its length field, once that is known."""

    @property
    def is_between_frames(self) -> bool:
        """Whether no partial frame is buffered."""
        return not self._held

    @property
    def partial(self) -> PartialFrame | None:
        """The frame that is arriving, once its header has."""
        held = self._held
        return (
            PartialFrame(held[LENGTH_BYTES], len(held), self._wanted_bytes)
            if len(held) >= HEADER_BYTES
            else None
        )

    def is_one_frame(self, data: bytes) -> bool:
        """Whether `feed` would return all of `data` as one frame, and keep nothing."""
        length = len(data) - LENGTH_BYTES
        is_whole = 0 < length <= self.frame_bytes_max and _LENGTH.unpack_from(data)[0] == length
        return is_whole and not self._held and self.error is None

    def feed(self, data: bytes) -> list[Frame]:
        """Return the completed frames. On a bad length, set `error` and return the frames before it."""
        if self.error is not None:
            return []
        if self._held and len(self._held) < LENGTH_BYTES:
            data = bytes(self._held) + data
            self._held.clear()
        if not self._held:
            return self._cut(data, 0)
        missing = self._wanted_bytes - len(self._held)
        self._held += memoryview(data)[:missing]
        if len(data) < missing:
            return []
        # The buffer becomes the body. Deleting the start of a bytearray copies nothing.
        body, self._held = self._held, bytearray()
        kind = body[LENGTH_BYTES]
        del body[:HEADER_BYTES]
        return [(kind, body), *self._cut(data, missing)]
        self._held += data
        if len(self._held) < self._wanted_bytes:
            return []
        frames, offset = self._cut(self._held)
        del self._held[:offset]
        return frames

    def drop(self) -> None:
        """Free the partial frame. A closing socket may linger for a while."""
        self._held = bytearray()

    def _cut(self, data: bytes, start: int) -> list[Frame]:
        """Return the complete frames from `start` on, and keep the beginning of the next."""
        frames: list[Frame] = []
        end = len(data)
        while end - start >= LENGTH_BYTES:
            (length,) = _LENGTH.unpack_from(data, start)
            if not 0 < length <= self.frame_bytes_max:
                self._refuse(length, bytes(data[start : start + LENGTH_BYTES]))
                return frames
            stop = start + LENGTH_BYTES + length
            if stop > end:
                self._wanted_bytes = stop - start
                break
            frames.append((data[start + LENGTH_BYTES], data[start + HEADER_BYTES : stop]))
            start = stop
        if start < end:
            self._held += memoryview(data)[start:]
        return frames

    def _refuse(self, length: int, first: bytes) -> None:
        self.bad_prefix = first
        if length == 0:
            self.error = ProtocolError("a frame of length 0; the shortest has 1 byte, its type")
        else:
            self.error = ProtocolError(
                f"a frame of {length} bytes; at most {self.frame_bytes_max} are allowed"
            )
