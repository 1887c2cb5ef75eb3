"""One connection of each protocol, as scripts, browsers, load balancers and Prometheus make them.

A visit connects to one broker, checks its answers, and leaves. A long one stays while `stay()` is true.
"""

import base64
import hashlib
import http.client
import json
import os
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any

import grpc

from lab.generated_cluster import GeneratedCluster
from tq import Client, TqError
from tq.proto import taskqueue_pb2 as pb
from tq.proto.taskqueue_pb2_grpc import TaskQueueStub

API = "/api/v1"
TIMEOUT_S = 30.0
REPORT_KEY = "report"
REPORT = bytes(range(256)) * 8_000
"""A value of 2 MB, which each short call reads."""
_UPGRADE = (
    "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    f"Sec-WebSocket-Key: {'A' * 22}==\r\n"
)

Stay = Callable[[], bool]


class Unavailable(Exception):
    """The broker has answered that it cannot serve the request now."""


class WrongAnswer(Exception):
    """The broker has answered, but not as it must."""


OUTAGE_ERRORS = (Unavailable, OSError, TqError, http.client.HTTPException, grpc.RpcError)
"""A visit to a broker that is down, or that has no leader, may end with these."""


class Visits:
    """Thread-safe. `waiting_id` is a task that never starts, for which clients can wait."""

    def __init__(self, cluster: GeneratedCluster) -> None:
        self._cluster = cluster
        self._tls = cluster.tls_context()
        self._key = cluster.key("app")
        with Client(cluster.addresses, api_key=self._key, tls=self._tls) as client:
            client.kv.put(REPORT_KEY, REPORT)
            self._waiting_id = client.submit_task("unserved", b"", delay="300d")

    def tcp(self, host: str, stay: Stay) -> None:
        with Client(self._cluster.address(host), api_key=self._key, tls=self._tls) as client:
            _expect(client.kv.get(REPORT_KEY) == REPORT, "the value")
            while stay():
                client.get_task(self._waiting_id)

    def rest(self, host: str, stay: Stay) -> None:
        payload = os.urandom(200)
        task = {"task_type": "hash", "payload": base64.b64encode(payload).decode()}
        with self._http(host, "rest") as connection:
            task_id = json.loads(self._ask(connection, f"{API}/tasks", 201, task))["task_id"]
            found = json.loads(self._ask(connection, f"{API}/tasks/{task_id}?wait=20"))
            if found["status"] != "completed":  # its worker has been killed
                raise Unavailable(found["status"])
            _expect(base64.b64decode(found["result"]) == hashlib.sha256(payload).digest(), "the result")
            self._ask(connection, f"{API}/tasks/018f3c1e-7c2a-7b1e-9a55-3f1f6f3c2b10", 404)
            while stay():
                self._ask(connection, f"{API}/stats")

    def probe(self, host: str, stay: Stay) -> None:
        with self._http(host, "rest") as connection:
            self._ask(connection, "/readyz")

    def scrape(self, host: str, stay: Stay) -> None:
        key = self._cluster.key("prometheus")
        with self._http(host, "metrics") as connection:
            _expect(b"tq_" in self._ask(connection, "/metrics", key=key), "the metrics")
            while stay():
                self._ask(connection, "/metrics", key=key)

    def abandoned_poll(self, host: str, stay: Stay) -> None:
        with self._request(host, f"{API}/tasks/{self._waiting_id}?wait=60") as connection:
            connection.settimeout(0.1)
            with suppress(TimeoutError):
                raise Unavailable(connection.recv(100))

    def server_sent_events(self, host: str, stay: Stay) -> None:
        with self._request(host, f"{API}/tasks/{self._waiting_id}/stream") as connection:
            _follow(connection, 200, stay)

    def websocket(self, host: str, stay: Stay) -> None:
        with self._request(host, f"{API}/events?types=stats,worker_update", _UPGRADE) as connection:
            _follow(connection, 101, stay)

    def refused_websocket(self, host: str, stay: Stay) -> None:
        with self._request(host, f"{API}/events?types=none", _UPGRADE) as connection:
            _follow(connection, 400, stay)

    def grpc(self, host: str, stay: Stay) -> None:
        credentials = grpc.composite_channel_credentials(
            grpc.ssl_channel_credentials(self._cluster.ca_path.read_bytes()),
            grpc.access_token_call_credentials(self._key),
        )
        options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
        with grpc.secure_channel(self._cluster.address(host, "grpc"), credentials, options) as channel:
            stub: Any = TaskQueueStub(channel)  # type: ignore[no-untyped-call, unused-ignore]
            stub.SubmitTask(pb.SubmitTaskRequest(task=pb.TaskSpec(task_type="hash")), timeout=TIMEOUT_S)
            updates = stub.StreamTaskUpdates(pb.StreamTaskUpdatesRequest(task_id=self._waiting_id))
            _expect(next(updates).task_id == self._waiting_id, "the task")
            while stay():
                stub.GetTaskStatus(pb.GetTaskStatusRequest(task_id=self._waiting_id), timeout=TIMEOUT_S)

    def failed_handshake(self, host: str, stay: Stay) -> None:
        with self._dial(host, "rest") as connection, suppress(ssl.SSLCertVerificationError):
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(connection, server_hostname=host).close()
            raise WrongAnswer("a client without the CA has accepted the certificate")

    def _dial(self, host: str, port: str) -> socket.socket:
        return socket.create_connection((host, self._cluster.port(host, port)), TIMEOUT_S)

    def _http(self, host: str, port: str) -> closing[http.client.HTTPSConnection]:
        number = self._cluster.port(host, port)
        return closing(http.client.HTTPSConnection(host, number, timeout=TIMEOUT_S, context=self._tls))

    def _ask(
        self,
        connection: http.client.HTTPSConnection,
        path: str,
        status: int = 200,
        body: object = None,
        key: str = "",
    ) -> bytes:
        headers = {"Authorization": f"Bearer {key or self._key}", "Content-Type": "application/json"}
        if body is None:
            connection.request("GET", path, headers=headers)
        else:
            connection.request("POST", path, json.dumps(body), headers)
        with connection.getresponse() as response:
            data = response.read()
        _expect_status(response.status, status)
        return data

    @contextmanager
    def _request(self, host: str, path: str, headers: str = "") -> Iterator[socket.socket]:
        head = f"GET {path} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {self._key}\r\n{headers}\r\n"
        with self._tls.wrap_socket(self._dial(host, "rest"), server_hostname=host) as connection:
            connection.sendall(head.encode())
            yield connection


def _follow(connection: socket.socket, status: int, stay: Stay) -> None:
    """Check a response's status, and read its stream. A WebSocket sends pongs, as a browser does."""
    if not (head := connection.recv(65_536)):
        raise Unavailable("the connection has closed")
    _expect_status(int(head.split()[1]), status)
    connection.settimeout(0.01)
    while stay():
        with suppress(TimeoutError):
            while data := connection.recv(65_536):
                if status == 101 and data[0] == 0x89:
                    connection.sendall(bytes([0x8A, 0x80 | data[1], 0, 0, 0, 0]) + data[2 : 2 + data[1]])
            raise Unavailable("the stream has ended")


def _expect_status(status: int, expected: int) -> None:
    if status in (503, 504):
        raise Unavailable(status)
    _expect(status == expected, f"the status {status}")


def _expect(is_right: bool, what: str) -> None:
    if not is_right:
        raise WrongAnswer(f"{what} is wrong")
