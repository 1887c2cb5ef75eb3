"""Mutual authentication of two nodes.

    dialler  -> hello (with a nonce)
    listener -> hello (with a nonce), proof
    dialler  -> proof

A proof is an HMAC-SHA256 of the sender's role and both hellos, keyed with the cluster secret. That binds it
to the connection, direction and node ids. Without a secret the proofs are empty and mutual TLS authenticates
the peer. Later frames are not signed, so use TLS where packets could be altered.
"""

import hmac
import secrets
from collections.abc import Iterable
from enum import IntEnum
from struct import Struct
from typing import NamedTuple

import msgpack

from tq.errors import AuthenticationFailed, ProtocolError
from tq.version import FLOOR_VERSION

MAGIC = "tq-raft"
VERSION = 1
NONCE_BYTES = 32
HELLO_BYTES_MAX = 4_096
TEXT_CHARS_MAX = 300
_TEXTS = ("node_id", "node_uuid", "target", "client_address")
_VERSIONS_TAG = b"tq-vers1"
_VERSIONS = Struct(">8sHH")


class PeerVersions(NamedTuple):
    """The highest cluster version that a node can apply, and the highest that it agrees to raise to."""

    supported: int
    allowed: int


AT_FLOOR = PeerVersions(FLOOR_VERSION, FLOOR_VERSION)


class ConnectionPurpose(IntEnum):
    RAFT = 0
    """The connection carries Raft messages. There is one such connection per peer."""
    VISIT = 1
    """The connection carries forwarded client requests, in the client protocol."""


class PeerHello(NamedTuple):
    """The first frame in each direction.

    generation: the sender's disk generation; see `storage.data_dir`.
    target: the node id that the sender expects to reach.
    client_address: the sender's host:port for clients.
    purpose: chosen by the dialler and echoed by the listener.
    """

    node_id: str
    node_uuid: str
    generation: int
    target: str
    client_address: str
    nonce: bytes
    purpose: ConnectionPurpose = ConnectionPurpose.RAFT


def make_nonce(versions: PeerVersions) -> bytes:
    """Return the versions and 20 random bytes."""
    return _VERSIONS.pack(_VERSIONS_TAG, *versions) + secrets.token_bytes(NONCE_BYTES - _VERSIONS.size)


def advertised_versions(hello: PeerHello) -> PeerVersions:
    tag, supported, allowed = _VERSIONS.unpack_from(hello.nonce)
    return PeerVersions(supported, allowed) if tag == _VERSIONS_TAG else PeerVersions(1, 1)


def pack_hello(hello: PeerHello) -> bytes:
    packed: bytes = msgpack.packb((MAGIC, VERSION, *hello))
    return packed


def unpack_hello(frame: bytes) -> PeerHello:
    """Decode a peer's greeting. Raises ProtocolError."""
    try:
        magic, version, *fields = msgpack.unpackb(frame, max_str_len=TEXT_CHARS_MAX, max_bin_len=NONCE_BYTES)
        hello = PeerHello(*fields[:-1])._replace(purpose=ConnectionPurpose(fields[-1]))
    except Exception as error:  # noqa: BLE001  malformed input raises many types
        raise ProtocolError("the remote side does not speak tq's Raft protocol") from error
    if magic != MAGIC or version != VERSION:
        raise ProtocolError(
            f"a peer speaks {magic!r} version {version!r}, this node {MAGIC!r} version {VERSION}"
        )
    texts_fit = all(isinstance(getattr(hello, name), str) for name in _TEXTS)
    is_nonce = isinstance(hello.nonce, bytes) and len(hello.nonce) == NONCE_BYTES
    if not texts_fit or not is_nonce or type(hello.generation) is not int or not hello.node_id:
        raise ProtocolError("a peer's hello is not well-formed")
    return hello


def prove(secret: str, side: str, dialler: bytes, listener: bytes) -> bytes:
    """Return the proof of `side` ("dialler" or "listener") over the raw hellos; empty without a secret."""
    if not secret:
        return b""
    return hmac.digest(secret.encode(), side.encode() + b"\0" + dialler + b"\0" + listener, "sha256")


def check_proof(accepted: Iterable[str], side: str, dialler: bytes, listener: bytes, proof: bytes) -> None:
    """Raise AuthenticationFailed unless the proof was made with one of the accepted secrets."""
    if not any(hmac.compare_digest(prove(secret, side, dialler, listener), proof) for secret in accepted):
        raise AuthenticationFailed("the peer does not know this cluster's secret")
