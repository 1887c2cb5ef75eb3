"""Minimal senders and workers, so that one process can play hundreds for less CPU time than the leader needs.

The frames are those of docs/reference/protocol.md. A refused request or a lost connection fails the
measurement.
"""

import asyncio
import json
from abc import ABC, abstractmethod
from base64 import b64encode
from random import Random
from typing import Any, cast

from msgpack import Packer, unpackb

from benchmarks.cluster_lab import PAYLOAD
from benchmarks.fleet.pacer import Pacer
from benchmarks.rest import post_request
from tq.model import ids
from tq.model.limits import HEARTBEAT_MS_MAX, PROTOCOL_VERSION
from tq.model.task import DEFAULT_QUEUE
from tq.protocol.frames import FrameReader, frame
from tq.protocol.operations import FrameType

TASK_TYPE = "noop"
RESULT = b"y" * 20
SUCCESS = 0
"""The outcome in a TASK_RESULT frame."""
SLOTS = 4
TASK_SECONDS_MAX = 0.01
FRAME_BYTES_MAX = 1 << 20
RESULT_WAIT_S = 30


class Connection(asyncio.Protocol):
    """A member of the fleet. `ready` is set once it can send or receive tasks."""

    def __init__(self, pacer: Pacer) -> None:
        self.ready = asyncio.Event()
        self._pacer = pacer

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._pacer.fail(f"a connection was lost: {exc or 'the broker closed it'}")


class TcpConnection(Connection, ABC):
    """The handshake and framing of the task protocol."""

    def __init__(self, pacer: Pacer, role: str, api_key: str) -> None:
        super().__init__(pacer)
        self._hello = (PROTOCOL_VERSION, role, api_key, "fleet")
        self._reader = FrameReader(FRAME_BYTES_MAX)
        self._pack = Packer().pack
        self._request_id = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._transport.write(frame(FrameType.HELLO, self._pack(self._hello)))

    def data_received(self, data: bytes) -> None:
        for kind, body in self._reader.feed(data):
            if kind in (FrameType.NACK, FrameType.CLOSE):
                self._pacer.fail(f"the broker refused a request: {unpackb(body)}")
            else:
                self._on_frame(kind, unpackb(body))

    def _request(self, kind: FrameType, *fields: object) -> None:
        self._request_id += 1
        self._transport.write(frame(kind, self._pack((self._request_id, *fields))))

    @abstractmethod
    def _on_frame(self, kind: int, fields: list[Any]) -> None: ...


class TcpSender(TcpConnection):
    """Submits one task at a time, and may wait for its result before the next."""

    def __init__(self, pacer: Pacer, api_key: str, *, reads_results: bool) -> None:
        super().__init__(pacer, "client", api_key)
        self._reads_results = reads_results
        self._task_id = b""
        self._is_watching = False

    def _send(self) -> None:
        self._task_id = ids.new_id()
        self._is_watching = False
        self._request(FrameType.SUBMIT_TASK, [(self._task_id, TASK_TYPE, PAYLOAD)])

    def _on_frame(self, kind: int, fields: list[Any]) -> None:
        if kind == FrameType.WELCOME:
            self.ready.set()
            self._pacer.offer(self._send)
        elif self._is_watching:
            # The reply to a watch lists the tasks that have already ended.
            has_ended = kind == FrameType.TASK_ENDED or bool(fields[1])
            if has_ended:
                self._pacer.offer(self._send)
        elif self._reads_results:
            self._is_watching = True
            self._request(FrameType.WATCH, [self._task_id])
        else:
            self._pacer.offer(self._send)


class RestSender(Connection):
    """Submits one task at a time over a keep-alive connection, and may long-poll for its result."""

    def __init__(self, pacer: Pacer, *, reads_results: bool) -> None:
        super().__init__(pacer)
        task = {"task_type": TASK_TYPE, "payload": b64encode(PAYLOAD).decode()}
        self._submit = post_request("/api/v1/tasks", task)
        self._reads_results = reads_results
        self._is_polling = False
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.ready.set()
        self._pacer.offer(self._send)

    def data_received(self, data: bytes) -> None:
        self._received += data
        head, separator, body = self._received.partition(b"\r\n\r\n")
        if not separator:
            return
        length = int(head.lower().partition(b"content-length: ")[2].partition(b"\r")[0])
        if len(body) == length:
            self._received = b""
            self._on_response(head, body)

    def _send(self) -> None:
        self._is_polling = False
        self._transport.write(self._submit)

    def _on_response(self, head: bytes, body: bytes) -> None:
        if not head.startswith(b"HTTP/1.1 20"):
            self._pacer.fail(f"the broker refused a request: {body!r}")
        elif self._is_polling and b'"completed"' not in body:
            self._pacer.fail(f"a long poll ended without a result: {body!r}")
        elif self._reads_results and not self._is_polling:
            self._is_polling = True
            path = f"/api/v1/tasks/{json.loads(body)['task_id']}?wait={RESULT_WAIT_S}"
            self._transport.write(f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode())
        else:
            self._pacer.offer(self._send)


class Worker(TcpConnection):
    """Completes each task after a random time. It has one request in flight, which later results wait for."""

    def __init__(self, pacer: Pacer, api_key: str, number: int) -> None:
        super().__init__(pacer, "worker", api_key)
        self._name = f"worker-{number}"
        # The same in every round, so that the broker sees a reconnect and keeps no stale session.
        self._session_id = (number + 1).to_bytes(ids.ID_BYTES)
        self._random = Random(number)
        self._loop = asyncio.get_running_loop()
        self._results: list[tuple[bytes, int, int, bytes]] = []
        self._results_in_flight = 0

    def _on_frame(self, kind: int, fields: list[Any]) -> None:
        if kind == FrameType.DELIVER:
            for task_id, token, *_ in fields[0]:
                self._loop.call_later(self._random.random() * TASK_SECONDS_MAX, self._finish, task_id, token)
        elif kind == FrameType.WELCOME:
            session = (self._session_id, self._name, [DEFAULT_QUEUE], [TASK_TYPE], SLOTS)
            self._request(FrameType.REGISTER, *session, [], HEARTBEAT_MS_MAX)
        elif kind != FrameType.ACK:
            self._pacer.fail(f"a worker got an unexpected {FrameType(kind).name}: {fields}")
        elif self.ready.is_set():
            self._pacer.complete(self._results_in_flight)
            self._results_in_flight = 0
            self._settle()
        else:
            self.ready.set()

    def _finish(self, task_id: bytes, token: int) -> None:
        self._results.append((task_id, token, SUCCESS, RESULT))
        self._settle()

    def _settle(self) -> None:
        if self._results and not self._results_in_flight:
            self._request(FrameType.TASK_RESULT, self._results)
            self._results_in_flight = len(self._results)
            self._results = []
