"""One node's end of the Raft port, without the node behind it."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from tests.integration.broker.replication.live import SECRET
from tq.broker.replication.raft import messages as m
from tq.broker.replication.transport.peers import PeerTransport
from tq.broker.replication.transport.security import PeerSecurity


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


def frame(body: bytes) -> bytes:
    return len(body).to_bytes(4, "big") + body
