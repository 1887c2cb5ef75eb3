"""Server certificates, client verification and reloading with open connections."""

import asyncio
import json
import shutil
import ssl
from io import StringIO
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from tests.integration.broker.api.serving import Serving, serving
from tests.integration.broker.auth.certificates import Authority
from tests.integration.broker.auth.tls_contexts import logged, make_tls
from tq.broker.auth.tls import FAILURE_LOG_INTERVAL_MS, FAILURE_LOGS_MAX, TlsFiles, TlsUnusable
from tq.clock import ManualClock
from tq.messages import Done, Ping
from tq.protocol.connection import Connection, Role
from tq.protocol.events import Failed


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls"), "ours")


@pytest.fixture(scope="module")
def theirs(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls"), "theirs")


def events(out: StringIO) -> list[str]:
    return [json.loads(line)["message"] for line in out.getvalue().splitlines()]


async def is_accepted(api: Serving, trust: ssl.SSLContext) -> bool:
    """With TLS 1.3 a client whose certificate is refused learns it only when it reads."""
    try:
        peer = await api.dial(tls=trust)
    except OSError, ConnectionError:
        return False
    return await peer.ask(Ping()) == Done()


async def test_tls_older_than_1_2_is_refused(ours: Authority) -> None:
    logged("critical")
    context = make_tls(ours.broker()).context
    assert context.minimum_version is ssl.TLSVersion.TLSv1_2
    async with serving(tls=context) as api:
        old = ours.trusting()
        old.set_ciphers("DEFAULT@SECLEVEL=0")
        with pytest.warns(DeprecationWarning):
            old.minimum_version = ssl.TLSVersion.TLSv1_1
            old.maximum_version = ssl.TLSVersion.TLSv1_1
        assert not await is_accepted(api, old)
        assert await is_accepted(api, ours.trusting())


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_client_certificate_must_come_from_the_configured_ca(
    ours: Authority, theirs: Authority, version: ssl.TLSVersion
) -> None:
    out = logged()
    async with serving(tls=make_tls(ours.broker(clients=ours)).context) as api:
        contexts = [
            ours.trusting(ours.issue("client")),
            ours.trusting(),
            ours.trusting(theirs.issue("c")),
        ]
        for context in contexts:
            context.maximum_version = version

        assert [await is_accepted(api, context) for context in contexts] == [True, False, False]
    assert events(out)[0] == "a client presented no certificate; this broker requires one"
    assert "certificate verify failed" in events(out)[1]


async def test_client_without_a_certificate_gets_a_tls_alert(ours: Authority) -> None:
    logged("critical")
    async with serving(tls=make_tls(ours.broker(clients=ours)).context) as api:
        with pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"):
            await api.dial(tls=ours.trusting())


async def test_a_reload_reaches_new_connections_and_leaves_open_ones_alone(
    ours: Authority, theirs: Authority
) -> None:
    logged("critical")
    tls = make_tls(ours.broker())
    async with serving(tls=tls.context) as api:
        before = await api.dial(tls=ours.trusting())

        tls.use(tls.load(theirs.broker()))

        assert await before.ask(Ping()) == Done()
        assert await is_accepted(api, theirs.trusting())
        assert not await is_accepted(api, ours.trusting())
        tls.use(tls.load(ours.broker("renewed")))
        assert await is_accepted(api, ours.trusting())
        assert await before.ask(Ping()) == Done()


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_removed_client_ca_is_rejected_even_on_session_resumption(
    ours: Authority, theirs: Authority, version: ssl.TLSVersion
) -> None:
    logged("critical")
    files = ours.broker(clients=ours)
    tls = make_tls(files)
    async with serving(tls=tls.context) as api:
        trust = ours.trusting(ours.issue("client"))
        trust.maximum_version = version
        first = await asyncio.to_thread(handshake, api.port, trust, None)
        assert first is not None

        tls.use(tls.load(files._replace(client_ca_path=theirs.path)))

        assert await asyncio.to_thread(handshake, api.port, trust, first) is None
        assert await is_accepted(api, ours.trusting(theirs.issue("client")))


def handshake(port: int, trust: ssl.SSLContext, session: ssl.SSLSession | None) -> ssl.SSLSession | None:
    """Connect and send a hello. Return the TLS session, or None if the server refused."""
    import socket

    core = Connection(Role.PEER)
    core.start_hello("client")
    try:
        with (
            socket.create_connection(("127.0.0.1", port), timeout=10) as plain,
            trust.wrap_socket(plain, server_hostname="127.0.0.1", session=session) as sock,
        ):
            sock.sendall(core.data_to_send())
            return sock.session if sock.recv(1024) else None
    except OSError:
        return None


def test_pem_contents_follow_a_reload(ours: Authority) -> None:
    files = ours.broker(clients=ours)
    tls = make_tls(files)
    assert tls.pems.certificate == Path(files.cert_path).read_bytes()
    assert tls.pems.key == Path(files.key_path).read_bytes()
    assert tls.pems.client_ca == Path(ours.path).read_bytes()

    renewed = ours.broker("renewed")
    tls.use(tls.load(renewed))

    assert tls.pems.certificate == Path(renewed.cert_path).read_bytes()
    assert tls.pems.client_ca is None


BAD = {
    "no such certificate": ("cert_path", "/no/such.pem", "tls_cert_path", "No such file"),
    "no such key": ("key_path", "/no/such.pem", "tls_key_path", "No such file"),
    "no such authority": ("client_ca_path", "/no/such.pem", "tls_client_ca_path", "No such file"),
    "a key for a certificate": ("cert_path", "key", "tls_cert_path", "no certificate"),
    "a certificate for a key": ("key_path", "cert", "tls_key_path", "no private key"),
    "a key for an authority": ("client_ca_path", "key", "tls_client_ca_path", "no certificate"),
    "a key of another": ("key_path", "other key", "tls_key_path", "does not belong to"),
    "an encrypted key": ("key_path", "encrypted key", "tls_key_path", "encrypted"),
    "a broken certificate": ("cert_path", "broken", "tls_cert_path", "cannot be used"),
    "a broken authority": ("client_ca_path", "broken", "tls_client_ca_path", "cannot be read"),
}


@pytest.mark.parametrize(("field", "what", "setting", "words"), BAD.values(), ids=BAD)
def test_unusable_file_is_reported_and_its_reload_changes_nothing(
    ours: Authority, tmp_path: Path, field: str, what: str, setting: str, words: str
) -> None:
    good = ours.broker()
    broken = tmp_path / "broken.pem"
    broken.write_text("-----BEGIN CERTIFICATE-----\nbm90aGluZw==\n-----END CERTIFICATE-----\n")
    encrypted = tmp_path / "encrypted.pem"
    key = load_pem_private_key(Path(good.key_path).read_bytes(), None)
    encrypted.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"x")))
    paths = {
        "key": good.key_path,
        "cert": good.cert_path,
        "other key": ours.issue("other").key,
        "encrypted key": str(encrypted),
        "broken": str(broken),
    }
    path = paths.get(what, what)
    tls = make_tls(good)
    before = tls.pems

    with pytest.raises(TlsUnusable) as caught:
        make_tls(good._replace(**{field: path}))
    with pytest.raises(TlsUnusable):
        tls.load(good._replace(**{field: path}))

    assert caught.value.setting == setting
    assert words in caught.value.text
    assert path in caught.value.text
    assert caught.value.remedy
    assert tls.pems is before


async def test_plaintext_client_gets_a_hint_and_is_logged(ours: Authority) -> None:
    out = logged()
    async with serving(tls=make_tls(ours.broker()).context) as api:
        reader, writer = await api.connect_raw()
        core = Connection(Role.PEER)
        core.start_hello("client")
        writer.write(core.data_to_send())

        (failed,) = core.receive(await reader.read(100))

        assert isinstance(failed, Failed)
        assert "switch TLS on" in failed.error.text
        writer.close()
        assert await is_accepted(api, ours.trusting())
    assert events(out) == ["a client without TLS connected to a port where TLS is on"]


async def test_a_plain_http_client_gets_an_answer_it_can_read(ours: Authority) -> None:
    logged("critical")
    async with serving(tls=make_tls(ours.broker()).context) as api:
        reader, writer = await api.connect_raw()
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")

        head = (await reader.readuntil(b"\r\n\r\n")).split(b"\r\n")
        (length,) = (line for line in head if line.startswith(b"Content-Length: "))
        body = await reader.readexactly(int(length.partition(b" ")[2]))

        # The connection stays open, so the client relies on Content-Length.
        assert head[0] == b"HTTP/1.1 400 Bad Request"
        assert body == b"TLS is on at this port; use https or, for tq, --tls\n"
        writer.close()


async def test_failed_handshakes_are_log_limited_and_not_counted_as_connections(ours: Authority) -> None:
    clock, out = ManualClock(), logged()
    async with serving(tls=make_tls(ours.broker(), clock).context) as api:
        for _ in range(FAILURE_LOGS_MAX + 5):
            reader, writer = await api.connect_raw()
            writer.write(b"\0\0\0\x10 this is no handshake")
            await reader.read(100)
            writer.close()
        clock.advance(FAILURE_LOG_INTERVAL_MS)
        reader, writer = await api.connect_raw()
        writer.write(b"\0\0\0\x10 this is no handshake")
        await reader.read(100)
        writer.close()
        assert api.counters.connections_total == 0
    assert events(out)[FAILURE_LOGS_MAX] == "5 more TLS handshakes failed"
    assert len(events(out)) == FAILURE_LOGS_MAX + 2


def test_key_and_certificate_may_share_a_file(ours: Authority, tmp_path: Path) -> None:
    files = ours.broker()
    both = tmp_path / "both.pem"
    with both.open("wb") as out:
        for path in (files.key_path, files.cert_path):
            with open(path, "rb") as part:
                shutil.copyfileobj(part, out)

    assert make_tls(TlsFiles(str(both), str(both))).pems.key == both.read_bytes()
