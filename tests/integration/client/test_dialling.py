"""Finding a node beside a silent host, a slow name server or a bad certificate, on real sockets.

`connect_timeout` is longer than the call's wherever a client must not spend it on one address.
"""

import asyncio
import os
import socket
import ssl
import subprocess
import sys
import threading
import time
from contextlib import ExitStack

import pytest
import uvloop
from celery import Celery
from kombu.exceptions import OperationalError

from lab.ports import ReservedPort
from lab.proxies import black_hole
from lab.slow_proxy import SlowProxies
from tests.integration.broker.auth.certificates import Authority
from tests.integration.client.balancer import first_pick_lost
from tests.integration.client.driver import FLAVOURS, ClientDriver
from tests.integration.client.fake_broker import FakeBroker
from tests.support.waiting import DEADLINE_S
from tq import AsyncClient, Client, messages
from tq.client.aio import connection as aio_connection
from tq.client.sync.connection import ClientConnection
from tq.dialling.routes import REPEATS_MAX
from tq.dialling.selector import NodeSelector, parse_addresses
from tq.errors import AuthenticationFailed, BrokerUnavailable, NotLeader

pytestmark = pytest.mark.usefixtures("linux")
every_flavour = pytest.mark.parametrize("flavour", FLAVOURS)
HOSTS = {"a.tq.test": "127.0.9.1", "b.tq.test": "127.0.9.2", "c.tq.test": "127.0.9.3"}


class Nodes:
    """Hosts that share a port, and a resolver that knows each of them, and all as `all.tq.test`."""

    def __init__(self, stack):
        self._stack = stack
        self._free = iter(HOSTS.values())
        self.port = stack.enter_context(ReservedPort(HOSTS["a.tq.test"])).number
        self.listed = ",".join(f"{name}:{self.port}" for name in HOSTS)
        self.one_name = f"all.tq.test:{self.port}"
        self.delays_s = {}
        self.lookups = []
        self._ended = threading.Event()
        stack.callback(self._ended.set)

    def getaddrinfo(self, name, port, *_, **__):
        self.lookups.append(name)
        self._ended.wait(self.delays_s.get(name, 0))
        hosts = HOSTS.values() if name == "all.tq.test" else [HOSTS.get(name, name)]
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (each, port)) for each in hosts]

    def add_silent(self):
        self._stack.enter_context(black_hole(next(self._free), self.port))

    def add_frozen(self):
        self._stack.enter_context(socket.create_server((next(self._free), self.port)))

    def add_broker(self, authority=None):
        context = None
        if authority:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*authority.issue("broker", host="*.tq.test"))
        return self._stack.enter_context(FakeBroker(context, at=(next(self._free), self.port)))


@pytest.fixture
def nodes(monkeypatch):
    with ExitStack() as stack:
        nodes = Nodes(stack)
        monkeypatch.setattr(socket, "getaddrinfo", nodes.getaddrinfo)
        yield nodes


@pytest.fixture(params=["listed", "one_name"])
def addresses(request, nodes):
    return getattr(nodes, request.param)


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path, "right")


@every_flavour
def test_a_silent_host_does_not_use_up_the_call(flavour, nodes, addresses):
    nodes.add_silent()
    broker = nodes.add_broker()
    with ClientDriver(flavour, addresses, connect_timeout="1h") as client:
        client.submit_task("mail")
    assert len(broker.order) == 1


@every_flavour
@pytest.mark.parametrize("form", ["ip", "name", "tls", "several endpoints"])
def test_the_only_address_is_tried_again_beside_a_pick_that_stays_silent(flavour, form, nodes, authority):
    broker = nodes.add_broker(authority if form == "tls" else None)
    address = {"ip": broker.address, "several endpoints": nodes.one_name}.get(form, f"a.tq.test:{nodes.port}")
    tls = authority.trusting() if form == "tls" else None
    with first_pick_lost(broker), ClientDriver(flavour, address, tls=tls, connect_timeout="1h") as client:
        client.submit_task("mail")
    assert (len(broker.hellos), len(broker.order)) == (1, 1)


def test_repeats_are_few_and_leave_the_first_try_its_time(nodes, monkeypatch):
    opened = []

    class Counted(socket.socket):
        def connect(self, address):
            opened.append(self)
            assert opened[0].fileno() >= 0
            super().connect(address)

    nodes.add_silent()
    monkeypatch.setattr("tq.dialling.blocking.REPEAT_S", 0.01)
    monkeypatch.setattr(socket, "socket", Counted)
    dial = NodeSelector(parse_addresses(f"a.tq.test:{nodes.port}"), time.monotonic).next_dial()
    with pytest.raises(BrokerUnavailable, match=r"no connection to a\.tq\.test:\d+ within"):
        ClientConnection.open(dial, timeout_s=1.5)
    assert 1 < len(opened) <= 1 + REPEATS_MAX
    assert {each.fileno() for each in opened} == {-1}


def test_a_slow_socket_class_that_tunnels_still_connects(nodes, monkeypatch):
    class Tunnelled(socket.socket):
        """Like that of PySocks, it cannot connect without blocking, and wraps a timeout in its own error."""

        def connect(self, address):
            time.sleep(min(self.gettimeout(), 0.7))
            if self.gettimeout() < 0.7:
                self.close()
                raise OSError("Socket error: timed out")
            super().connect(address)

    broker = nodes.add_broker()
    monkeypatch.setattr(socket, "socket", Tunnelled)
    with Client(broker.address) as client:
        client.submit_task("mail")
    assert len(broker.order) == 1


@pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_a_connection_by_name_sends_small_requests_at_once(loop, nodes):
    async def read_option():
        connection = await aio_connection.ClientConnection.open(f"a.tq.test:{nodes.port}")
        option = connection._transport.get_extra_info("socket").getsockopt(
            socket.IPPROTO_TCP, socket.TCP_NODELAY
        )
        connection.close()
        await connection.wait_closed()
        return option

    nodes.add_broker()
    with asyncio.Runner(loop_factory=loop) as runner:
        assert runner.run(read_option())


CRAWLER = """
import asyncio, os, ssl, sys, tq, uvloop

async def send():
    lookups = [asyncio.ensure_future(asyncio.get_running_loop().getaddrinfo("stuck", 1)) for _ in range(6)]
    await asyncio.sleep(0)
    client = tq.AsyncClient(sys.argv[1], tls=ssl.create_default_context(cafile=sys.argv[2]))
    try:
        await client.submit_task("mail")
        print(sum(not each.done() for each in lookups), flush=True)
    finally:
        os._exit(0)  # libuv would wait for the lookups

uvloop.run(send())
"""


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1"])
def test_the_applications_hanging_lookups_do_not_keep_uvloop_from_connecting(host, authority, tmp_path):
    """glibc opens HOSTALIASES before it asks DNS for a name without a dot, and a pipe holds it there."""
    os.mkfifo(aliases := tmp_path / "aliases")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue("broker", host=host))
    with FakeBroker(context) as broker:
        command = [sys.executable, "-c", CRAWLER, broker.address.replace("127.0.0.1", host), authority.path]
        env = os.environ | {"HOSTALIASES": str(aliases)}
        pending = subprocess.check_output(command, env=env, timeout=2 * DEADLINE_S)
    assert len(broker.order) == 1
    if int(pending) == 0:
        pytest.skip("this system's resolver does not read HOSTALIASES")


@every_flavour
def test_a_frozen_node_and_one_without_a_leader_are_left(flavour, nodes, addresses):
    nodes.add_frozen()
    nodes.add_broker().plan(messages.Submit, *[NotLeader()] * 1000)
    leader = nodes.add_broker()
    with ClientDriver(flavour, addresses, connect_timeout=0.2) as client:
        client.submit_task("mail")
    assert len(leader.order) == 1


@every_flavour
def test_one_bad_certificate_is_passed_over(flavour, nodes, addresses, authority, tmp_path):
    bad = nodes.add_broker(Authority(tmp_path, "wrong"))
    good = nodes.add_broker(authority)
    with ClientDriver(flavour, addresses, tls=authority.trusting()) as client:
        client.submit_task("mail")
    assert (len(bad.hellos), len(good.order)) == (0, 1)


@every_flavour
def test_a_wrong_ca_does_not_wait_for_the_timeout(flavour, nodes, addresses, authority, tmp_path):
    nodes.add_broker(authority)
    nodes.add_broker(authority)
    with (
        ClientDriver(flavour, addresses, tls=Authority(tmp_path, "wrong").trusting(), timeout="1h") as client,
        pytest.raises(AuthenticationFailed, match="not trusted"),
    ):
        client.ping()


@every_flavour
def test_a_slow_tls_handshake_is_not_held_to_the_brief_try(flavour, nodes, authority):
    distant = nodes.add_broker(authority)
    nodes.add_broker(authority)
    with SlowProxies(delay_s=0.3) as proxies:
        addresses = f"a.tq.test:{proxies.to(nodes.port, HOSTS['a.tq.test'])},b.tq.test:{nodes.port}"
        with ClientDriver(flavour, addresses, tls=authority.trusting(), connect_timeout=DEADLINE_S) as client:
            client.namespace()
    assert len(distant.hellos) == 1


@every_flavour
def test_a_slow_lookup_is_made_once_and_leaves_connect_timeout_alone(flavour, nodes):
    nodes.add_broker().plan(messages.Submit, NotLeader(), NotLeader())
    nodes.delays_s["a.tq.test"] = 0.6
    with ClientDriver(flavour, f"a.tq.test:{nodes.port}", connect_timeout=0.5) as client:
        client.submit_task("mail")
    assert nodes.lookups == ["a.tq.test"]


@every_flavour
def test_a_lookup_that_outlasts_a_call_is_named_and_serves_the_next(flavour, nodes):
    nodes.add_broker()
    nodes.delays_s["all.tq.test"] = 0.5
    with ClientDriver(flavour, nodes.one_name) as client:
        with pytest.raises(BrokerUnavailable, match=r"DNS lookup of all\.tq\.test"):
            client.ping(call_timeout=0.05)
        client.ping()
    assert nodes.lookups == ["all.tq.test"]


@pytest.mark.parametrize("flavour", ["asyncio", "uvloop"])
def test_a_lookup_that_hangs_holds_up_no_async_call(flavour, nodes):
    nodes.add_broker()
    second = nodes.add_broker()
    nodes.delays_s = {"a.tq.test": 3600, "all.tq.test": 3600}
    with ClientDriver(flavour, nodes.listed, timeout=20, connect_timeout=2) as client:
        client.submit_task("mail")
    with ClientDriver(flavour, nodes.one_name, timeout=0.1) as client, pytest.raises(BrokerUnavailable):
        client.ping()
    assert len(second.order) == 1


@every_flavour
def test_a_slow_lookup_keeps_its_turn(flavour, nodes):
    nodes.add_broker()
    nodes.add_broker()
    nodes.delays_s["a.tq.test"] = 0.7
    with ClientDriver(flavour, nodes.listed) as client:
        client.submit_task("mail")
    assert nodes.lookups == ["a.tq.test"]


@pytest.mark.parametrize("flavour", ["asyncio", "uvloop"])
def test_the_lookup_of_an_unlisted_leader_gets_only_a_brief_try(flavour, nodes):
    proxy = nodes.add_broker()
    proxy.plan(messages.Submit, NotLeader(leader=f"b.tq.test:{nodes.port}"))
    nodes.delays_s["b.tq.test"] = 3600
    with ClientDriver(flavour, proxy.address, timeout=20, connect_timeout="1h") as client:
        client.submit_task("mail")
    assert nodes.lookups == ["b.tq.test"]


async def test_a_single_attempt_outlasts_a_slow_lookup(nodes):
    broker = nodes.add_broker()
    nodes.delays_s["a.tq.test"] = 2.1
    connection = await aio_connection.ClientConnection.open(f"a.tq.test:{nodes.port}", timeout_s=2)
    connection.close()
    await connection.wait_closed()
    assert len(broker.hellos) == 1


async def test_a_blocked_loop_is_not_taken_for_a_silent_host(nodes):
    first = nodes.add_broker()
    second = nodes.add_broker()
    async with AsyncClient([first.address, second.address]) as client:
        asyncio.get_running_loop().call_soon(time.sleep, 0.6)
        await client.ping()
    assert not second.hellos


@every_flavour
def test_the_error_says_what_went_wrong_at_each_address(flavour, nodes):
    nodes.add_silent()
    with (
        ClientDriver(flavour, nodes.listed, timeout=1.5) as client,
        pytest.raises(BrokerUnavailable) as raised,
    ):
        client.ping()
    assert f"no connection to a.tq.test:{nodes.port} within" in raised.value.text
    for name in ("b.tq.test", "c.tq.test"):
        assert f"cannot reach {name}:{nodes.port}: [Errno 111] Connection refused" in raised.value.text


@every_flavour
def test_a_backup_does_not_spend_its_hour_on_a_dead_node(flavour, nodes):
    nodes.add_silent()
    with ClientDriver(flavour, nodes.listed, timeout=0.1) as client, pytest.raises(BrokerUnavailable):
        client.backup("/nowhere")


@pytest.mark.parametrize(("keepalive_s", "interval_s"), [(0.2, 1), (10, 10), (600, 600), (10**6, 32_767)])
def test_the_kernel_probes_an_idle_blocking_connection(nodes, keepalive_s, interval_s):
    connection = ClientConnection.open(nodes.add_broker().address, keepalive_s=keepalive_s)
    options = (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT, socket.TCP_USER_TIMEOUT)
    found = [connection._sock.getsockopt(socket.IPPROTO_TCP, each) for each in options]
    is_on = connection._sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    connection.close()
    assert is_on and found == [interval_s, interval_s, 2, 0]


def test_a_blocking_client_starts_no_thread(nodes, addresses, monkeypatch):
    nodes.add_silent()
    nodes.add_broker()
    started = []
    with monkeypatch.context() as patch, Client(addresses) as client:
        patch.setattr(threading.Thread, "start", lambda thread: started.append(thread))
        client.ping()
    assert not started


GREEN_SENDER = """
from gevent import monkey; monkey.patch_all()
import gevent, socket, sys, tq
lookup = socket.getaddrinfo
socket.getaddrinfo = lambda _, *rest: [row for host in sys.argv[2:] for row in lookup(host, *rest)]
client = tq.Client(sys.argv[1], connect_timeout="1h")
gevent.joinall([gevent.spawn(client.submit_task, "mail") for _ in range(3)], raise_error=True)
"""


def test_greenlets_pass_over_a_silent_host(nodes):
    nodes.add_silent()
    broker = nodes.add_broker()
    command = [sys.executable, "-c", GREEN_SENDER, nodes.one_name, *HOSTS.values()]
    subprocess.run(command, check=True, timeout=DEADLINE_S)
    assert len(broker.order) == 3


GREEN_SESSION = """
from gevent import monkey; monkey.patch_all()
import ssl, sys, tq, uvloop

async def send():
    async with tq.AsyncClient(sys.argv[1], tls=ssl.create_default_context(cafile=sys.argv[2])) as client:
        await client.submit_task("mail")

uvloop.run(send())
"""


def test_uvloop_finds_a_name_under_gevent_as_in_a_celery_worker(authority):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue("broker", host="localhost"))
    with FakeBroker(context) as broker:
        address = broker.address.replace("127.0.0.1", "localhost")
        command = [sys.executable, "-c", GREEN_SESSION, address, authority.path]
        subprocess.run(command, check=True, timeout=DEADLINE_S)
    assert len(broker.order) == 1


def connect_celery(addresses, **options):
    with Celery(broker=f"tq://{addresses}", set_as_current=False).connection(**options) as connection:
        try:
            connection.ensure_connection(max_retries=0)
        finally:
            connection.transport.endpoint.client.close()


def test_celery_waits_for_a_frozen_node_and_then_tries_the_next(nodes, addresses):
    nodes.add_frozen()
    broker = nodes.add_broker()
    connect_celery(addresses)
    assert broker.count(messages.Ping) == 1


def test_celery_does_not_count_a_slow_lookup(nodes):
    broker = nodes.add_broker()
    nodes.delays_s["a.tq.test"] = 2.1
    connect_celery(f"a.tq.test:{nodes.port}", connect_timeout=2)
    assert broker.count(messages.Ping) == 1


def test_celery_gives_one_address_only_its_timeout(nodes):
    nodes.add_silent()
    with pytest.raises(OperationalError, match=r"within 0(\.[01]\d?|\.2)? s"):
        connect_celery(f"a.tq.test:{nodes.port}", connect_timeout=0.2)
