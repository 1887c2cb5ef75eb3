"""One node's end of the Raft port, without the node behind it."""

from collections.abc import Callable, Mapping
from pathlib import Path

import trustme

from tests.integration.broker.replication.live import SECRET
from tq.broker.replication.raft import messages as m
from tq.broker.replication.transport.peers import PeerTransport
from tq.broker.replication.transport.security import PeerSecurity, load_peer_security
from tq.config import Peer
from tq.config.models import RaftSection


class RecordingCallbacks:
    def __init__(self) -> None:
        self.heard: list[tuple[str, int, object]] = []
        self.peers: list[tuple[str, int]] = []
        self.gone: list[tuple[str, int]] = []

    def connected(self, peer: str, epoch: int, disk: str) -> None:
        self.peers.append((peer, epoch))

    def disconnected(self, peer: str, epoch: int) -> None:
        self.gone.append((peer, epoch))

    def receive(self, peer: str, epoch: int, message: m.Message) -> None:
        self.heard.append((peer, epoch, message))


def transport(
    name: str,
    callbacks: RecordingCallbacks,
    secret: str = SECRET,
    by_file: Mapping[str, str] | None = None,
    client_address: Callable[[], str] | None = None,
) -> PeerTransport:
    return PeerTransport(
        name,
        (f"uuid of {name}", 1),
        callbacks,
        PeerSecurity(secret),
        check_disk=lambda *_: True,
        client_address=client_address or (lambda: f"{name}:6379"),
        by_file=by_file or {},
    )


def security_by(authority: trustme.CA, trusted: trustme.CA, directory: Path) -> PeerSecurity:
    """Of a node whose certificate one authority signed, and that trusts another, or the same."""
    files = [str(directory / f"{id(authority)}.{name}") for name in ("key", "cert", "ca")]
    issued = authority.issue_cert("127.0.0.1")
    issued.private_key_pem.write_to_path(files[0])
    issued.cert_chain_pems[0].write_to_path(files[1])
    trusted.cert_pem.write_to_path(files[2])
    return load_peer_security(
        RaftSection(peers=(Peer("b", "127.0.0.1:1"),), tls_key=files[0], tls_cert=files[1], tls_ca=files[2])
    )


def frame(body: bytes) -> bytes:
    return len(body).to_bytes(4, "big") + body
