"""Peer authentication settings: a shared secret, mutual TLS with a private CA, or both."""

import re
import ssl
from dataclasses import dataclass, field
from pathlib import Path

from tq.config.models import RaftSection
from tq.errors import Unsupported

_PEM_BODY = re.compile(rb"-----BEGIN [^-]+-----([^-]+)-----END")


@dataclass(frozen=True)
class PeerSecurity:
    """The secrets and certificates with which nodes authenticate each other.

    secret: the HMAC key, or empty. second_secret: another that peers may use, or empty.
    server, client: contexts for mutual TLS. authorities: the certificates that they trust.
    """

    secret: str = field(default="", repr=False)
    server: ssl.SSLContext | None = None
    client: ssl.SSLContext | None = None
    second_secret: str = field(default="", repr=False)
    authorities: frozenset[bytes] = frozenset()

    @property
    def accepted_secrets(self) -> set[str]:
        return {self.secret, self.second_secret or self.secret}

    def accepts_all_of(self, earlier: PeerSecurity) -> bool:
        """Whether every peer that passed the earlier checks would pass these."""
        return earlier.accepted_secrets <= self.accepted_secrets and earlier.authorities <= self.authorities


def load_peer_security(raft: RaftSection) -> PeerSecurity:
    """Load the credentials for peers.

    Raises Unsupported if no authentication is configured, or OSError for unreadable files.
    """
    secret, second_secret = raft.secret or "", raft.second_secret or ""
    if not raft.tls_cert or not raft.tls_key or not raft.tls_ca:
        if not secret:
            raise Unsupported(
                "a cluster needs peer authentication: set raft.secret (the same on every node),"
                " or raft.tls_ca, tls_cert and tls_key"
            )
        return PeerSecurity(secret, second_secret=second_secret)
    authorities = frozenset(
        b"".join(each.split()) for each in _PEM_BODY.findall(Path(raft.tls_ca).read_bytes())
    )
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for context in (server, client):
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.load_cert_chain(raft.tls_cert, raft.tls_key)
        context.load_verify_locations(raft.tls_ca)
        context.verify_mode = ssl.CERT_REQUIRED
    server.num_tickets = 0  # a resumed session is not verified again, and would outlive a removed CA
    return PeerSecurity(secret, server, client, second_secret, authorities)
