"""A blocking gRPC client on a plain socket, for incomplete and malformed calls.

`settled` waits for the server's I/O threads without running the event loop, so the loop then sees everything
that was sent in a single iteration.
"""

import socket
import struct
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from tests.support.waiting import DEADLINE_S

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RESET, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
TABLE_SETTING, WINDOW_SETTING = 1, 4
CANCEL = 8
WINDOW_BYTES, FRAME_BYTES = 65_535, 16_384
"""HTTP/2's initial window and frame sizes."""


class Frame(NamedTuple):
    kind: int
    flags: int
    stream: int
    body: bytes


class RawClient:
    """One HTTP/2 connection. `window` is the receive window per stream; 0 blocks every response body."""

    def __init__(self, address: str, *, window: int = 65_535) -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), timeout=DEADLINE_S)
        self._received = b""
        self._streams = 0
        self._pings = 0
        self.goaway = b""
        """The debug data of the server's GOAWAY."""
        self._ends: dict[int, bytes] = {}
        self._window = WINDOW_BYTES
        self._granted: Counter[int] = Counter()
        self._sent: Counter[int] = Counter()
        # Disable the HPACK table so that the server sends headers literally.
        settings = struct.pack(">HIHI", TABLE_SETTING, 0, WINDOW_SETTING, window)
        self._socket.sendall(PREFACE + _frame(SETTINGS, 0, 0, settings))

    def begin(self, path: str, *headers: tuple[bytes, bytes]) -> int:
        """Send only a call's headers. Return its stream id."""
        stream, self._streams = 2 * self._streams + 1, self._streams + 1
        named = [
            (b":method", b"POST"),
            (b":scheme", b"http"),
            (b":path", path.encode()),
            (b":authority", b"test"),
            (b"content-type", b"application/grpc"),
            (b"te", b"trailers"),
            *headers,
        ]
        self._socket.sendall(
            _frame(HEADERS, END_HEADERS, stream, b"".join(_literal(*pair) for pair in named))
        )
        return stream

    def send_message(self, stream: int, message: bytes) -> None:
        """Send the request message and half-close the stream."""
        body = struct.pack(">BI", 0, len(message)) + message
        self._socket.sendall(_frame(DATA, END_STREAM, stream, body))

    def call(self, path: str, message: bytes, *headers: tuple[bytes, bytes]) -> int:
        stream = self.begin(path, *headers)
        self.send_message(stream, message)
        return stream

    def fill_window(self, stream: int, size: int) -> int:
        """Send as much of a `size`-byte message as flow control allows. Return the bytes sent."""
        left = struct.pack(">BI", 0, size) + bytes(size)
        while left:
            allowed = min(self._send_window(0), self._send_window(stream), FRAME_BYTES, len(left))
            if allowed:
                self._socket.sendall(_frame(DATA, 0, stream, left[:allowed]))
                left = left[allowed:]
                self._sent[0] += allowed
                self._sent[stream] += allowed
                continue
            # Read pending frames, which may enlarge the window.
            before = self._granted.total(), self._window
            self.settled()
            if before == (self._granted.total(), self._window):
                break
        return self._sent[stream]

    def _send_window(self, stream: int) -> int:
        window = self._window if stream else WINDOW_BYTES
        return window + self._granted[stream] - self._sent[stream]

    def cancel(self, stream: int) -> None:
        self._socket.sendall(_frame(RESET, 0, stream, struct.pack(">I", CANCEL)))

    def settled(self) -> bool:
        """Wait until the server has read everything sent so far. Returns False if it disconnects first."""
        self._pings += 1
        wanted = self._pings.to_bytes(8)
        self._socket.sendall(_frame(PING, 0, 0, wanted))
        for frame in self._frames():
            if frame.kind == PING and frame.flags & ACK and frame.body == wanted:
                return True
        return False

    def end_of(self, stream: int) -> bytes:
        """Wait for the call to end. Return its uncompressed trailers or the body of its reset frame."""
        frames = self._frames()
        while stream not in self._ends:
            frame = next(frames, None)
            assert frame is not None, "the connection ended before the call"
        return self._ends[stream]

    def close(self) -> None:
        self._socket.close()

    def _frames(self) -> Iterator[Frame]:
        while True:
            while (frame := self._take()) is not None:
                if frame.kind == PING and not frame.flags & ACK:
                    self._socket.sendall(_frame(PING, ACK, 0, frame.body))
                if frame.kind == SETTINGS and not frame.flags & ACK:
                    self._window = _settings(frame.body).get(WINDOW_SETTING, self._window)
                    self._socket.sendall(_frame(SETTINGS, ACK, 0, b""))
                if frame.kind == GOAWAY:
                    self.goaway = frame.body[8:]
                if frame.kind == WINDOW_UPDATE:
                    self._granted[frame.stream] += int.from_bytes(frame.body)
                if frame.kind == RESET or (frame.kind == HEADERS and frame.flags & END_STREAM):
                    self._ends.setdefault(frame.stream, frame.body)
                yield frame
            more = self._socket.recv(65_536)
            if not more:
                return
            self._received += more

    def _take(self) -> Frame | None:
        length = int.from_bytes(self._received[:3])
        if len(self._received) < 9 + length:
            return None
        kind, flags, stream = struct.unpack(">BBI", self._received[3:9])
        frame = Frame(kind, flags, stream, self._received[9 : 9 + length])
        self._received = self._received[9 + length :]
        return frame


def _frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
    return len(body).to_bytes(3) + struct.pack(">BBI", kind, flags, stream) + body


def _settings(body: bytes) -> dict[int, int]:
    return dict(struct.iter_unpack(">HI", body))


def _literal(name: bytes, value: bytes) -> bytes:
    """Encode a header without indexing or compression."""
    return b"\0" + _length(name) + name + _length(value) + value


def _length(text: bytes) -> bytes:
    rest = len(text) - 127
    if rest < 0:
        return bytes((len(text),))
    out = bytearray((127,))
    while rest > 127:
        out.append(rest & 127 | 128)
        rest >>= 7
    return bytes((*out, rest))
