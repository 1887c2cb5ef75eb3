"""Peer authentication settings: a shared secret, mutual TLS with a private CA, or both."""

from __future__ import annotations

import ssl
from dataclasses import dataclass

from tq.config.models import RaftSection
from tq.errors import Unsupported


@dataclass(frozen=True)
class PeerSecurity:
    """secret: the HMAC key, or empty. server, client: contexts for mutual TLS."""

    secret: str = ""
    server: ssl.SSLContext | None = None
    client: ssl.SSLContext | None = None


def load_peer_security(raft: RaftSection) -> PeerSecurity:
    """Raises Unsupported if no authentication is configured, or OSError for unreadable files."""
    if not raft.tls_cert or not raft.tls_key or not raft.tls_ca:
        if not raft.secret:
            raise Unsupported(
                "a cluster needs peer authentication: set raft.secret (the same on every node),"
                " or raft.tls_ca, tls_cert and tls_key"
            )
        return PeerSecurity(raft.secret)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for context in (server, client):
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        _load(context, raft)
        context.verify_mode = ssl.CERT_REQUIRED
    return PeerSecurity(raft.secret or "", server, client)


def reload_peer_certificates(security: PeerSecurity, raft: RaftSection) -> None:
    """Reload the certificates for new connections. Raises OSError, leaving everything unchanged.

    A CA that was removed from the file stays trusted until the next start.
    """
    load_peer_security(raft)
    for context in (security.server, security.client):
        if context is not None:
            _load(context, raft)


def _load(context: ssl.SSLContext, raft: RaftSection) -> None:
    assert raft.tls_cert is not None
    context.load_cert_chain(raft.tls_cert, raft.tls_key)
    context.load_verify_locations(raft.tls_ca)
