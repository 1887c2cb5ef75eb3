"""One reloadable TLS context for all listeners.

Listeners keep the first context, whose SNI callback switches each handshake to the newest. Modifying a live
context instead could not remove a client CA and could fail halfway. A reload is atomic and affects only new
connections.

Failed handshakes are logged and reported to the peer, because asyncio and uvloop do neither.
"""

import ssl
from collections.abc import Callable
from copy import copy
from typing import Any, NamedTuple

from tq.telemetry.logs import get_logger

FAILURE_LOGS_MAX = 20
"""Failed handshakes logged per interval. The rest are only counted."""
FAILURE_LOG_INTERVAL_MS = 1_000

_PLAIN = "a client without TLS connected to a port where TLS is on"
_HTTP_TEXT = b"TLS is on at this port; use https or, for tq, --tls\n"
_HTTP_ANSWER = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: %d\r\n"
    b"Connection: close\r\n\r\n%s" % (len(_HTTP_TEXT), _HTTP_TEXT)
)
"""The answer to plain HTTP on a TLS port.

It needs a Content-Length, because the connection stays open until the peer closes it.
"""
_ALERT_PROTOCOL_VERSION = b"\x15\x03\x03\x00\x02\x02\x46"
"""A plaintext fatal alert, from which clients can tell that the port uses TLS."""

_log = get_logger("tls")


class TlsFiles(NamedTuple):
    """PEM files. With `client_ca_path`, clients need a certificate signed by one of its CAs."""

    cert_path: str
    key_path: str
    client_ca_path: str | None = None


class Pems(NamedTuple):
    """The files' contents, for libraries with their own TLS stack."""

    certificate: bytes
    key: bytes
    client_ca: bytes | None


class TlsUnusable(Exception):
    """A PEM file is unusable. `setting` names its setting in the `api` section."""

    def __init__(self, setting: str, text: str, remedy: str) -> None:
        super().__init__(f"{text}; {remedy}")
        self.setting = setting
        self.text = text
        self.remedy = remedy


class TlsContext:
    """The server certificate and client CAs. Only `load` is thread-safe."""

    def __init__(self, files: TlsFiles, now_ms: Callable[[], int]) -> None:
        """Load the files. now_ms: the monotonic clock. Raises TlsUnusable."""
        self._failure_log = _FailureLog(now_ms)
        self.files = files
        """The files as they were given at the start."""
        self._newest, self.pems = self.load(files)
        self.context = self._newest
        """The context for listeners. Its handshakes always use the newest files."""
        self.context.sni_callback = self._choose
        self._first_client_ca = self.pems.client_ca

    def load(self, files: TlsFiles) -> tuple[ssl.SSLContext, Pems]:
        """Load files for `use`, without applying them. Raises TlsUnusable."""
        return _load(files, self._failure_log.add)

    def use(self, loaded: tuple[ssl.SSLContext, Pems]) -> None:
        """Apply loaded files to new handshakes."""
        self._newest, self.pems = loaded

    def _choose(self, connection: ssl.SSLObject | ssl.SSLSocket, name: str, offered: ssl.SSLContext) -> None:
        """Give a handshake the newest context.

        Called in every handshake, whether the client named a server or not.
        """
        if self._newest is not offered:
            connection.context = self._newest
        if self.pems.client_ca != self._first_client_ca and isinstance(connection, _ServerConnection):
            # Cached sessions do not record which CA verified the client, so none may resume.
            connection.may_resume = False


def _load(files: TlsFiles, log_failure: Callable[[str], None]) -> tuple[ssl.SSLContext, Pems]:
    certificate = _read("tls_cert_path", files.cert_path, b"CERTIFICATE-----", "certificate")
    key = _read("tls_key_path", files.key_path, b"PRIVATE KEY-----", "private key")
    context = _ServerContext(ssl.PROTOCOL_TLS_SERVER)
    context.sslobject_class = _ServerConnection
    context.log_failure = log_failure
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        context.load_cert_chain(files.cert_path, files.key_path, password=_refuse_password)
    except (OSError, ssl.SSLError, _Encrypted) as error:
        raise _pair_error(files, error) from error
    client_ca = None
    if files.client_ca_path is not None:
        client_ca = _read("tls_client_ca_path", files.client_ca_path, b"CERTIFICATE-----", "certificate")
        _require_client_certificates(context, files.client_ca_path)
    return context, Pems(certificate, key, client_ca)


def _require_client_certificates(context: ssl.SSLContext, client_ca_path: str) -> None:
    try:
        context.load_verify_locations(client_ca_path)
    except (OSError, ssl.SSLError) as error:
        text = f"{client_ca_path} holds a certificate that cannot be read: {_reason(error)}"
        remedy = "use a PEM file with the CAs that signed the clients' certificates"
        raise TlsUnusable("tls_client_ca_path", text, remedy) from error
    context.verify_mode = ssl.CERT_REQUIRED
    # A resumed session is not verified again and would outlive a removed CA. Disabling tickets covers TLS
    # 1.3; `_ServerConnection` handles TLS 1.2's session cache.
    context.num_tickets = 0
    context.options |= ssl.OP_NO_TICKET


def _read(setting: str, path: str, mark: bytes, what: str) -> bytes:
    try:
        with open(path, "rb") as stream:
            content = stream.read()
    except OSError as error:
        text = f"{path!r} cannot be read: {error.strerror or error}"
        raise TlsUnusable(setting, text, "name a PEM file that this user may read") from error
    if mark not in content:
        raise TlsUnusable(setting, f"{path!r} holds no {what}", f"name a PEM file with a {what}")
    return content


def _pair_error(files: TlsFiles, error: Exception) -> TlsUnusable:
    if isinstance(error, _Encrypted):
        text = f"the key in {files.key_path!r} is encrypted"
        return TlsUnusable(
            "tls_key_path", text, "use an unencrypted key file that only the broker's user can read"
        )
    if getattr(error, "reason", "") == "KEY_VALUES_MISMATCH":
        text = f"the key in {files.key_path!r} does not belong to the certificate in {files.cert_path!r}"
        return TlsUnusable(
            "tls_key_path", text, "name the key the certificate was made for; its chain comes after it"
        )
    text = f"{files.cert_path!r} cannot be used with the key in {files.key_path!r}: {_reason(error)}"
    return TlsUnusable(
        "tls_cert_path", text, "name the PEM files of a certificate and of the key that belongs to it"
    )


def _reason(error: Exception) -> str:
    reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or error
    return str(reason).replace("_", " ").lower()


class _Encrypted(Exception):
    """The private key is encrypted, so OpenSSL asked for a password."""


def _refuse_password() -> str:
    raise _Encrypted


class _ServerContext(ssl.SSLContext):
    """A TLS context that reports failed handshakes.

    `log_failure` receives the reason for each failed handshake.
    """

    log_failure: Callable[[str], None]

    def wrap_bio(
        self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *rest: Any, **named: Any
    ) -> ssl.SSLObject:
        connection = super().wrap_bio(incoming, outgoing, *rest, **named)
        assert isinstance(connection, _ServerConnection)
        connection.outgoing, connection.log_failure = outgoing, self.log_failure
        return connection


class _ServerConnection(ssl.SSLObject):
    """A TLS connection that tells the peer why its handshake failed.

    Event loops flush `outgoing` when a handshake needs more input, but discard it on failure. So the failure
    is deferred until the peer sends more, disconnects or times out.
    """

    outgoing: ssl.MemoryBIO
    log_failure: Callable[[str], None]
    may_resume = True
    _failure: ssl.SSLError | None = None

    def do_handshake(self) -> None:
        if self._failure is not None:
            raise copy(self._failure)
        try:
            super().do_handshake()
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise
        except ssl.SSLError as error:
            self._failure = copy(error)  # without the traceback, which would form a cycle
            self.log_failure(self._explain(error))
            raise ssl.SSLWantReadError from error
        if self.session_reused and not self.may_resume:
            text = "a client resumed a session from before the client CAs changed"
            self.log_failure(text)
            raise ssl.SSLError(text)

    def _explain(self, error: ssl.SSLError) -> str:
        """Notify the peer if OpenSSL does not, and return the reason for the log."""
        if error.reason == "HTTP_REQUEST":
            self.outgoing.write(_HTTP_ANSWER)
            return f"{_PLAIN}, and spoke HTTP"
        if error.reason == "WRONG_VERSION_NUMBER":
            self.outgoing.write(_ALERT_PROTOCOL_VERSION)
            return _PLAIN
        if error.reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
            return "a client presented no certificate; this broker requires one"
        return f"a TLS handshake failed: {_reason(error)}"


class _FailureLog:
    """A rate-limited log of failed handshakes."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._since_ms = now_ms()
        self._count = 0

    def add(self, text: str) -> None:
        now_ms = self._now_ms()
        if now_ms - self._since_ms >= FAILURE_LOG_INTERVAL_MS:
            dropped = self._count - FAILURE_LOGS_MAX
            self._since_ms, self._count = now_ms, 0
            if dropped > 0:
                _log.warning("complaints_dropped", f"{dropped} more TLS handshakes failed")
        self._count += 1
        if self._count <= FAILURE_LOGS_MAX:
            _log.warning("handshake_failed", text)
