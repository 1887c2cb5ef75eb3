"""Every API server uses the same reloadable TLS context."""

import asyncio
import ssl
from pathlib import Path
from typing import NamedTuple

import pytest

from lab.processes import broker_address
from tests.integration.broker.auth.api_clients import APIS, Recorder, server_parts
from tests.integration.broker.auth.certificates import Authority
from tests.integration.broker.auth.keyring import hash_of, key, keyring
from tests.integration.broker.auth.tls_contexts import logged, make_tls
from tests.support.brokers import start_broker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S
from tq import Client
from tq.client.tls import client_context
from tq.protocol.connection import Connection, Role


class Probe(NamedTuple):
    """Two messages that a server replies to, and the ALPN protocols that it requires."""

    first: bytes
    again: bytes
    alpn: tuple[str, ...] = ()


def tcp_hello() -> bytes:
    core = Connection(Role.PEER)
    core.start_hello("client", "token")
    return core.data_to_send()


GET = b"GET /livez HTTP/1.1\r\nHost: broker\r\n\r\n"
PROBES = {
    # A second hello is a protocol error. The close frame in reply proves that the connection was open.
    "tcp": Probe(tcp_hello(), tcp_hello()),
    "rest": Probe(GET, GET),
    "grpc": Probe(
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0)),
        bytes((0, 0, 8, 6, 0, 0, 0, 0, 0)) + b"ping" * 2,
        ("h2",),
    ),
}
"""For gRPC: the HTTP/2 preface with empty settings, then a ping."""


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls"), "ours")


@pytest.fixture(scope="module")
def theirs(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls"), "theirs")


class TlsStream:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def is_answered(self, data: bytes) -> bool:
        try:
            self._writer.write(data)
            async with asyncio.timeout(DEADLINE_S):
                return bool(await self._reader.read(65_536))
        except OSError:
            return False

    def abort(self) -> None:
        self._writer.transport.abort()


async def connect(address: tuple[str, int], probe: Probe, trust: ssl.SSLContext) -> TlsStream | None:
    """Connect, or return None if refused. With TLS 1.3 a refusal only shows on the first read."""
    if probe.alpn:
        trust.set_alpn_protocols(probe.alpn)
    try:
        stream = TlsStream(*await asyncio.open_connection(*address, ssl=trust))
    except OSError:
        return None
    if await stream.is_answered(probe.first):
        return stream
    stream.abort()
    return None


@pytest.mark.parametrize("name", APIS)
async def test_reloaded_certificate_applies_only_to_new_connections(
    name: str, ours: Authority, theirs: Authority
) -> None:
    logged("critical")
    tls, probe = make_tls(ours.broker()), PROBES[name]
    async with APIS[name].open(server_parts(keyring(key("ops", "token")), Recorder(), tls)) as server:
        before = await connect(server.address, probe, ours.trusting())
        assert before is not None
        assert await connect(server.address, probe, theirs.trusting()) is None

        tls.use(tls.load(theirs.broker()))

        after = await connect(server.address, probe, theirs.trusting())
        assert after is not None
        assert await connect(server.address, probe, ours.trusting()) is None
        assert await before.is_answered(probe.again)
        before.abort()
        after.abort()


@pytest.mark.parametrize("name", APIS)
async def test_reloaded_client_ca_is_enforced(name: str, ours: Authority, theirs: Authority) -> None:
    logged("critical")
    files, probe = ours.broker(clients=ours), PROBES[name]
    tls = make_tls(files)
    async with APIS[name].open(server_parts(keyring(key("ops", "token")), Recorder(), tls)) as server:

        async def accepted() -> list[bool]:
            presented = [ours.issue("client"), theirs.issue("client"), None]
            streams = [await connect(server.address, probe, ours.trusting(each)) for each in presented]
            for stream in streams:
                if stream is not None:
                    stream.abort()
            return [stream is not None for stream in streams]

        assert await accepted() == [True, False, False]
        tls.use(tls.load(files._replace(client_ca_path=theirs.path)))
        assert await accepted() == [False, True, False]


def test_secure_sample_config_starts_a_broker(
    ours: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files, presented = ours.broker(clients=ours), ours.issue("client")
    variables = {
        "TLS_CERT_PATH": files.cert_path,
        "TLS_KEY_PATH": files.key_path,
        "TLS_CLIENT_CA_PATH": files.client_ca_path or "",
        **{f"KEY_HASH_{name.upper()}": hash_of(name) for name in ("ci", "workers", "prometheus", "operator")},
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

    with start_broker(tmp_path, "--config", str(ROOT / "config" / "secure.yaml")) as broker:
        tls = client_context(ours.path, cert=presented.cert, key=presented.key)
        with Client(broker_address(broker), api_key="operator", tls=tls) as client:
            assert client.stats().pending_count == 0
