"""A broker frees the TLS buffers of every kind of closed connection without the garbage collector.

Three nodes with the files of `tq-admin init` run in the test's process. The clients are blocking, so every
`SSLObject` belongs to a node.
"""

import asyncio
import gc
import http.client
import json
import socket
import ssl
import struct
import weakref
from contextlib import closing, contextmanager, suppress
from queue import SimpleQueue

import grpc
import pytest
from websockets.frames import Frame, Opcode

import tq
from lab.generated_cluster import HOSTS, GeneratedCluster
from tests.support.garbage import collector_disabled, until_freed
from tests.support.waiting import DEADLINE_S, async_wait_until, wait_until
from tq.broker.api.stream_peer import StreamPeer
from tq.broker.auth.setup import tls_of
from tq.broker.lifecycle import Fatal
from tq.broker.node import Node
from tq.clock import SystemClock
from tq.config import load_broker
from tq.messages import GetTask, Register
from tq.model import ids
from tq.proto import taskqueue_pb2 as pb
from tq.proto import taskqueue_pb2_grpc
from tq.protocol.connection import Connection, Role

API = "/api/v1"
UNKNOWN_ID = "018f3c1e-7c2a-7b1e-9a55-3f1f6f3c2b10"
UPGRADE = "Connection: Upgrade\r\nUpgrade: websocket\r\n"
HANDSHAKE = f"{UPGRADE}Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {'A' * 22}==\r\n"


class Cluster:
    """`host` is the node that the clients use. task_id: a task that no worker takes."""

    def __init__(self, files):
        self.files = files
        self.tls = files.tls_context()
        self.key = files.key("operator")
        self.nodes = {}
        self.host = HOSTS[0]
        self.task_id = ""

    async def start(self, host):
        config = load_broker(str(self.files.config_path(host)), self.files.broker_env(host), {})
        clock = SystemClock()
        self.nodes[host] = Node(config, clock, Fatal(pytest.fail), tls=tls_of(config.api, clock))
        await self.nodes[host].start()

    async def stop(self, host):
        await self.nodes.pop(host).stop(asyncio.Event())

    def prepare(self):
        with self.client() as client:
            self.task_id = client.submit_task("unserved", b"", call_timeout=DEADLINE_S)
            client.kv.put("report", bytes(500_000))
            self.leader = client.cluster().leader
        self.followers = [host for host in HOSTS if host != self.leader]
        for host in self.followers:  # each keeps a tunnel to the leader from now on
            self.host = host
            wait_until(self.takes_tasks)
        self.host = self.leader

    def takes_tasks(self):
        with self.http() as connection:
            return self.ask(connection, "POST", f"{API}/tasks", {"task_type": "unserved"}) == 201

    def client(self, key=None):
        return tq.Client(self.files.address(self.host), api_key=key or self.key, tls=self.tls)

    def rest_server(self):
        return next(each.server for each in self.nodes[self.host]._listeners if each.name == "rest")

    def dial(self, port):
        return socket.create_connection((self.host, self.files.port(self.host, port)), DEADLINE_S)

    def dial_tls(self, port):
        return self.tls.wrap_socket(self.dial(port), server_hostname=self.host)

    def http(self, port="rest"):
        number = self.files.port(self.host, port)
        return closing(http.client.HTTPSConnection(self.host, number, timeout=DEADLINE_S, context=self.tls))

    def ask(self, connection, method, path, body=None, key=None):
        headers = {"Authorization": f"Bearer {key or self.key}", "Content-Type": "application/json"}
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        with connection.getresponse() as response:
            response.read()
            return response.status

    def head(self, method, path, headers="", key=None):
        authorization = f"Authorization: Bearer {key or self.key}"
        return f"{method} {path} HTTP/1.1\r\nHost: tq\r\n{authorization}\r\n{headers}\r\n".encode()

    @contextmanager
    def websocket(self):
        with self.dial_tls("rest") as connection:
            connection.sendall(self.head("GET", f"{API}/events?types=worker_update", HANDSHAKE))
            assert connection.recv(1000).startswith(b"HTTP/1.1 101 ")
            yield connection

    @contextmanager
    def waiting(self, request):
        """Send a REST request, and enter the block once it has reached its route."""
        server = self.rest_server()
        before = set(server.state.connections)

        def is_dispatched():
            return any(
                "tq.dispatched" in (each.scope or ()) for each in set(server.state.connections) - before
            )

        with self.dial_tls("rest") as connection:
            connection.sendall(request)
            wait_until(is_dispatched)
            with self.http() as other:  # by its reply, the first request has had its own
                assert self.ask(other, "GET", f"{API}/tasks/{self.task_id}") == 200
            yield connection


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, grpc_loop):
    sections = {"raft": {"election_timeout_ms": 5_000}}
    with closing(GeneratedCluster(tmp_path_factory.mktemp("init") / "files", sections)) as files:
        cluster = Cluster(files)
        try:
            for host in HOSTS:
                grpc_loop.run_until_complete(cluster.start(host))
            yield cluster
        finally:
            for host in list(cluster.nodes):
                grpc_loop.run_until_complete(cluster.stop(host))


def reset(connection):
    """Make the connection end as that of a killed process does."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def read_to_end(connection):
    parts = []
    with suppress(OSError):
        while part := connection.recv(65_536):
            parts.append(part)
    return b"".join(parts)


def tcp_call(cluster):
    with cluster.client() as client:
        assert len(client.kv.get("report")) == 500_000


def tcp_error(cluster):
    with cluster.client() as client, pytest.raises(tq.TaskNotFound):
        client.get_task(UNKNOWN_ID)


def tcp_wrong_key(cluster):
    with cluster.client("wrong") as client, pytest.raises(tq.AuthenticationFailed):
        client.ping()


def tcp_left_before_its_key_was_checked(cluster):
    core = Connection(Role.PEER)
    core.start_hello("client", ids.to_text(ids.new_id()))
    with cluster.dial_tls("tcp") as connection:
        connection.sendall(core.data_to_send())


def tcp_session(cluster, role, request):
    core = Connection(Role.PEER)
    core.start_hello(role, cluster.key)
    with cluster.dial_tls("tcp") as connection:
        connection.sendall(core.data_to_send())
        while not core.is_open:
            core.receive(connection.recv(65_536))
        core.send_request(request)
        core.send_request(GetTask(ids.from_text(cluster.task_id)))
        connection.sendall(core.data_to_send())
        assert connection.recv(65_536)
        reset(connection)


def tcp_left_while_waiting(cluster):
    tcp_session(cluster, "client", GetTask(ids.from_text(cluster.task_id), wait_ms=300_000))


def tcp_worker_killed(cluster):
    tcp_session(cluster, "worker", Register(ids.new_id(), "w", ("default",), ("other",), 1))


def tcp_not_the_protocol(cluster):
    with cluster.dial_tls("tcp") as connection:
        connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
        read_to_end(connection)


def silent(cluster):
    for port in ("tcp", "rest", "metrics", "raft"):
        cluster.dial_tls(port).close()


def rest_probe(cluster):
    with cluster.dial_tls("rest") as connection:
        connection.sendall(cluster.head("GET", "/readyz", "Connection: close\r\n"))
        assert read_to_end(connection).startswith(b"HTTP/1.1 200 ")


def rest_keep_alive(cluster):
    with cluster.http() as connection:
        assert cluster.ask(connection, "POST", f"{API}/tasks", {"task_type": "unserved"}) == 201
        for path in (f"{API}/tasks/{cluster.task_id}", f"{API}/stats", "/metrics", "/"):
            assert cluster.ask(connection, "GET", path) == 200
        assert cluster.ask(connection, "HEAD", f"{API}/stats") == 200


def rest_errors(cluster):
    with cluster.http() as connection:
        for status, *request in (
            (404, "GET", f"{API}/tasks/{UNKNOWN_ID}"),
            (404, "GET", f"{API}/tasks/{UNKNOWN_ID}?wait=1"),
            (404, "DELETE", f"{API}/tasks/{UNKNOWN_ID}"),
            (404, "GET", f"{API}/tasks/{UNKNOWN_ID}/stream"),
            (404, "POST", f"{API}/tasks/{UNKNOWN_ID}/ask", {"name": "add"}),
            (404, "GET", f"{API}/nothing"),
            (404, "GET", f"/ns/nowhere{API}/stats"),
            (405, "PUT", f"{API}/stats"),
            (400, "POST", f"{API}/tasks", {"task_type": 1}),
            (400, "POST", f"{API}/tasks/batch", {"tasks": [{"task_type": 1, "payload_json": "x" * 500_000}]}),
            (400, "POST", f"{API}/namespaces", {"name": 1}),
            (400, "GET", f"{API}/search?limit=many"),
            (401, "GET", f"{API}/tasks", None, "wrong"),
            (401, "GET", f"{API}/stats", None, "wrong"),
            (403, "POST", f"{API}/tasks", {"task_type": "t"}, cluster.files.key("prometheus")),
        ):
            assert cluster.ask(connection, *request) == status, request


def rest_malformed(cluster):
    for request in (b"GET / HTTP/1.1\r\nHost tq\r\n\r\n", b"GET / HTTP/1.1\r\n\r\n", b"\0"):
        with cluster.dial_tls("rest") as connection:
            connection.sendall(request)
            assert read_to_end(connection).startswith(b"HTTP/1.1 400 ")


def rest_left_during_its_body(cluster):
    headers = "Content-Type: application/json\r\nContent-Length: 100\r\nExpect: 100-continue\r\n"
    for path in ("/tasks", "/namespaces"):
        with cluster.dial_tls("rest") as connection:
            connection.sendall(cluster.head("POST", API + path, headers))
            assert connection.recv(100).startswith(b"HTTP/1.1 100 ")
            connection.sendall(b"{")


def rest_left_before_its_key_was_checked(cluster):
    with cluster.dial_tls("rest") as connection:
        connection.sendall(cluster.head("GET", f"{API}/stats", key=ids.to_text(ids.new_id())))


def rest_long_poll_that_times_out(cluster):
    with cluster.http() as connection:
        assert cluster.ask(connection, "GET", f"{API}/tasks/{cluster.task_id}?wait=0.05") == 200


def rest_left_during_a_long_poll(cluster):
    for path in ("?wait=60", "/published/state?wait=60"):
        with cluster.waiting(cluster.head("GET", f"{API}/tasks/{cluster.task_id}{path}")):
            pass


def rest_killed_during_an_ask(cluster):
    body = b'{"name": "add", "timeout": 60}'
    headers = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
    with cluster.waiting(
        cluster.head("POST", f"{API}/tasks/{cluster.task_id}/ask", headers) + body
    ) as asking:
        reset(asking)


def server_sent_events(cluster):
    with cluster.dial_tls("rest") as connection:
        path = f"{API}/tasks/{cluster.task_id}/stream"
        connection.sendall(cluster.head("GET", path, "Accept: text/event-stream\r\n"))
        assert connection.recv(100).startswith(b"HTTP/1.1 200 ")


def websocket_closed(cluster):
    with cluster.websocket() as connection:
        connection.sendall(Frame(Opcode.TEXT, b'{"types": ["stats"]}').serialize(mask=True))
        wait_until(lambda: b'"filter"' in connection.recv(65_536))
        connection.sendall(Frame(Opcode.CLOSE, b"").serialize(mask=True))
        read_to_end(connection)


def websocket_killed(cluster):
    with cluster.websocket() as connection:
        reset(connection)


def websocket_closed_by_the_broker(cluster):
    with cluster.websocket() as connection:
        connection.sendall(Frame(Opcode.TEXT, b"no filter").serialize(mask=True))
        wait_until(lambda: b"Invalid JSON" in connection.recv(65_536))


def websocket_with_an_invalid_frame(cluster):
    with cluster.websocket() as connection:
        connection.sendall(b"\xff" * 20)
        read_to_end(connection)


def websocket_refused(cluster):
    for status, request in (
        (401, cluster.head("GET", f"{API}/events", HANDSHAKE, key="wrong")),
        (400, cluster.head("GET", f"{API}/events?types=none", HANDSHAKE)),
        (404, cluster.head("GET", f"{API}/other", HANDSHAKE)),
        (400, cluster.head("GET", f"{API}/events", UPGRADE)),
        (400, cluster.head("POST", f"{API}/events", HANDSHAKE)),
    ):
        with cluster.dial_tls("rest") as connection:
            connection.sendall(request)
            head, _, body = read_to_end(connection).partition(b"\r\n\r\n")
        assert head.startswith((b"HTTP/1.1 %d " % status, b"HTTP/1.1 405 ")), request
        assert json.loads(body)["error"]


def grpc_channel(cluster):
    credentials = grpc.composite_channel_credentials(
        grpc.ssl_channel_credentials(cluster.files.ca_path.read_bytes()),
        grpc.access_token_call_credentials(cluster.key),
    )
    address = cluster.files.address(cluster.host, "grpc")
    return grpc.secure_channel(address, credentials, [("grpc.enable_http_proxy", 0)])


@contextmanager
def grpc_stub(cluster):
    with grpc_channel(cluster) as channel:
        yield taskqueue_pb2_grpc.TaskQueueStub(channel)


def grpc_calls(cluster):
    with grpc_stub(cluster) as stub:
        assert stub.SubmitTask(pb.SubmitTaskRequest(task=pb.TaskSpec(task_type="unserved"))).task_id


def grpc_errors(cluster):
    with grpc_stub(cluster) as stub:
        with pytest.raises(grpc.RpcError, match="NOT_FOUND"):
            stub.GetTaskStatus(pb.GetTaskStatusRequest(task_id=UNKNOWN_ID))
        with pytest.raises(grpc.RpcError, match="INVALID_ARGUMENT"):
            stub.SubmitTask(pb.SubmitTaskRequest())
        with pytest.raises(grpc.RpcError, match="NOT_FOUND"):
            next(stub.StreamTaskUpdates(pb.StreamTaskUpdatesRequest(task_id=UNKNOWN_ID)))


def grpc_left_during_a_stream(cluster):
    with grpc_stub(cluster) as stub:
        updates = stub.StreamTaskUpdates(pb.StreamTaskUpdatesRequest(task_id=cluster.task_id))
        assert next(updates).task_id == cluster.task_id


def grpc_worker_killed(cluster):
    session_id = ids.to_text(ids.new_id())
    requests = SimpleQueue()
    requests.put(
        pb.WorkRequest(
            request_id=1, register=pb.Register(session_id=session_id, worker_id="g", task_types=["other"])
        )
    )
    with grpc_stub(cluster) as stub:
        responses = stub.Work(iter(requests.get, None))
        assert next(responses).answers[0].HasField("registered")
    requests.put(None)


def grpc_worker_refused(cluster):
    with grpc_channel(cluster) as channel, pytest.raises(grpc.RpcError, match="INVALID_ARGUMENT"):
        list(channel.stream_stream("/taskqueue.v1.TaskQueue/Work")(iter([b"\xff"])))


def metrics_scrapes(cluster):
    with cluster.http("metrics") as connection:
        assert cluster.ask(connection, "GET", "/metrics") == 200


def metrics_errors(cluster):
    with cluster.http("metrics") as connection:
        assert cluster.ask(connection, "GET", "/metrics", key="wrong") == 401
        assert cluster.ask(connection, "POST", "/metrics") == 405
    with cluster.dial_tls("metrics") as connection:
        connection.sendall(b"GET /" + b"x" * 10_000)
        read_to_end(connection)


def metrics_killed(cluster):
    with cluster.dial_tls("metrics") as connection:
        connection.sendall(cluster.head("HEAD", "/metrics"))
        assert connection.recv(1000).startswith(b"HTTP/1.1 200 ")
        reset(connection)


def handshake_without_tls(cluster):
    for port in ("tcp", "rest", "metrics", "raft"):
        with cluster.dial(port) as connection:
            connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
            with suppress(ConnectionResetError):
                connection.recv(1000)


def handshake_with_another_authority(cluster):
    distrusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for port in ("tcp", "rest", "metrics", "raft"):
        with cluster.dial(port) as connection, pytest.raises(ssl.SSLCertVerificationError):
            distrusting.wrap_socket(connection, server_hostname=cluster.host)


def handshake_abandoned(cluster):
    for port in ("tcp", "rest", "metrics", "raft"):
        outgoing = ssl.MemoryBIO()
        with suppress(ssl.SSLWantReadError):
            cluster.tls.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=cluster.host).do_handshake()
        with cluster.dial(port) as connection:
            connection.sendall(outgoing.read())
            assert connection.recv(1)


CLIENTS = [
    *(tcp_call, tcp_error, tcp_wrong_key, tcp_left_before_its_key_was_checked, tcp_left_while_waiting),
    *(tcp_worker_killed, tcp_not_the_protocol, silent),
    *(rest_probe, rest_keep_alive, rest_errors, rest_malformed, rest_left_during_its_body),
    *(rest_left_before_its_key_was_checked, rest_long_poll_that_times_out, rest_left_during_a_long_poll),
    *(rest_killed_during_an_ask, server_sent_events),
    *(websocket_closed, websocket_killed, websocket_closed_by_the_broker, websocket_with_an_invalid_frame),
    *(websocket_refused, grpc_calls, grpc_errors, grpc_left_during_a_stream, grpc_worker_killed),
    *(grpc_worker_refused, metrics_scrapes, metrics_errors, metrics_killed),
    *(handshake_without_tls, handshake_with_another_authority, handshake_abandoned),
]
FORWARDED = [
    *(tcp_left_while_waiting, rest_keep_alive, rest_errors, rest_left_during_a_long_poll),
    *(rest_killed_during_an_ask, server_sent_events, grpc_calls, grpc_errors, grpc_left_during_a_stream),
    grpc_worker_killed,
]


@pytest.fixture
def event_loop(grpc_loop):
    """The usual fixture would cancel the nodes' tasks after each test."""
    return grpc_loop


@pytest.fixture
async def ready(cluster):
    await asyncio.to_thread(cluster.prepare)
    return cluster


def connection_objects(cluster):
    """Return weak references to the TLS connections, and to the objects of the APIs, that are not frozen.

    A `StreamPeer` holds nothing, and may stay until the wait that it has begun is over.
    """
    # Two nodes that have dialled each other replace one of the connections, which can be this late.
    raft = {
        id(each._transport.get_extra_info("ssl_object"))
        for node in cluster.nodes.values()
        for each in node._member.transport._streams.values()
    }
    return [
        weakref.ref(each)
        for each in gc.get_objects()
        if type(each).__weakrefoffset__
        and type(each) is not StreamPeer
        and id(each) not in raft
        and (issubclass(type(each), ssl.SSLObject) or str(type(each).__module__).startswith("tq.broker.api."))
    ]


async def check_freed(cluster, client):
    await asyncio.to_thread(client, cluster)  # it may fill a cache
    gc.collect()
    gc.freeze()
    with collector_disabled():
        await asyncio.to_thread(client, cluster)
        await until_freed(connection_objects(cluster))


@pytest.mark.parametrize("client", CLIENTS)
async def test_the_leader_frees_a_closed_connection(ready, client):
    await check_freed(ready, client)


@pytest.mark.parametrize("client", FORWARDED)
async def test_a_follower_frees_a_connection_whose_requests_it_has_forwarded(ready, client):
    ready.host = ready.followers[0]
    await check_freed(ready, client)


async def test_a_keep_alive_connection_is_charged_to_its_namespace_until_it_closes(ready):
    server = ready.rest_server()
    await async_wait_until(lambda: not server._charged)
    with ready.http() as connection:
        assert (
            await asyncio.to_thread(ready.ask, connection, "POST", f"{API}/namespaces", {"name": "shop"})
            == 200
        )
        for namespace in ("shop", "default"):
            assert await asyncio.to_thread(ready.ask, connection, "GET", f"/ns/{namespace}{API}/stats") == 200
            assert list(server._charged.values()) == [namespace]
    await async_wait_until(lambda: not server._charged)


async def test_nodes_free_the_connections_and_tunnels_of_a_peer_that_reconnects(ready):
    ready.host = ready.followers[0]
    transport = ready.nodes[ready.host]._member.transport

    async def reconnect():
        """Return once the follower has dropped its connections, and forwards requests again."""
        for connection in (*transport._streams.values(), *transport._tunnels):
            connection.abort()
        del connection
        await async_wait_until(lambda: not any(each.is_closed for each in transport._streams.values()))
        await async_wait_until(lambda: len(transport.connected) == 2)
        await asyncio.to_thread(wait_until, ready.takes_tasks)

    gc.collect()
    gc.freeze()
    with collector_disabled():
        await reconnect()
        own = [*transport._streams.values(), *transport._tunnels]
        own_ports = {each._transport.get_extra_info("sockname") for each in own if not each.is_closed}
        del own
        watched = [
            weakref.ref(each._transport.get_extra_info("ssl_object"))
            for node in ready.nodes.values()
            for each in (*node._member.transport._streams.values(), *node._member.transport._tunnels)
            if not each.is_closed
            and own_ports & {each._transport.get_extra_info(end) for end in ("sockname", "peername")}
        ]
        assert len(watched) >= 6  # both ends of two connections and a tunnel
        await reconnect()
        await until_freed(watched)
