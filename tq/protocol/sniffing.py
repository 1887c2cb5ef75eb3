"""Detection of HTTP, Redis and TLS from the first four bytes, to explain a connection to the wrong port."""

from typing import NamedTuple

_THIS_PORT = "this is the task queue's own TCP protocol (tq), see docs/reference/protocol.md"
_HTTP_STARTS = (b"GET ", b"POST", b"HEAD", b"PUT ", b"DELE", b"OPTI", b"PATC", b"CONN", b"TRAC", b"PRI ")
_RESP_STARTS = (
    b"PING",
    b"AUTH",
    b"HELL",
    b"INFO",
    b"ECHO",
    b"QUIT",
    b"SELE",
    b"COMM",
    b"KEYS",
    b"SET ",
    b"INLI",
)


class ForeignClient(NamedTuple):
    """A log message, and an error response in the client's own protocol."""

    text: str
    response: bytes


def detect_client(first: bytes) -> ForeignClient | None:
    """Identify a client of another protocol. As lengths, these prefixes exceed every frame limit."""
    if first in _HTTP_STARTS:
        return ForeignClient(
            f"an HTTP client connected to this port; {_THIS_PORT}; HTTP has its own port", _http_answer()
        )
    if first in _RESP_STARTS or (first[:1] == b"*" and first[1:2].isdigit()):
        return ForeignClient(
            f"a Redis client connected to this port; {_THIS_PORT}",
            f"-ERR {_THIS_PORT}, not Redis\r\n".encode(),
        )
    if first[:2] == b"\x16\x03":
        # Any non-TLS bytes make the client fail; these also help someone reading a packet capture.
        return ForeignClient(
            "a TLS client connected to this port, where TLS is off", b"tq: TLS is off at this port\n"
        )
    return None


def detect_server(first: bytes) -> str:
    """Describe the server that replied instead of a broker, or return an empty string."""
    if first == b"HTTP":
        return "an HTTP server answers at this address; is it the broker's REST port?"
    if first in (b"-ERR", b"-NOA", b"+PON"):
        return "a Redis server answers at this address"
    if first[:2] == b"\x15\x03":
        return "a TLS server answers at this address; switch TLS on (--tls-ca or --tls; tls= in Python)"
    return ""


def _http_answer() -> bytes:
    body = f"{_THIS_PORT}; HTTP has its own port\n".encode()
    head = (
        "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\n"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + body
