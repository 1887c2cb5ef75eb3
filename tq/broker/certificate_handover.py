"""Hands leadership over before the leader's certificate expires.

Open connections outlive a certificate, so such a node would stay the leader, and no new client could send.
"""

import asyncio
import ssl
from collections.abc import Callable
from typing import cast

from tq.broker.auth.expiry import expiry_s_of
from tq.broker.replication.cluster.member import ClusterMember
from tq.clock import Clock
from tq.dialling.aio import connect
from tq.dialling.routes import Dial
from tq.errors import TqError
from tq.telemetry.logs import get_logger

MARGIN_S = 60
"""How long before the expiry the leader hands over. A client's clock may be ahead."""
SUCCESSOR_VALID_S = 600
"""How long a successor's certificate must still be valid.

If all certificates end together, a change of leader would only cut off the programs that are connected.
"""
POLL_S = 0.25
RETRY_S = 10.0
PROBE_S = 2.0

_log = get_logger("tls")


async def hand_over_before_expiry(member: ClusterMember, clock: Clock, expiry_s: Callable[[], float]) -> None:
    """Hand the leadership over before this node's certificate expires. Runs until cancelled.

    expiry_s: returns when the first certificate in this node's file expires, in Unix seconds.
    """
    while True:
        now_s = clock.now_ms() / 1000
        is_due = member.log.is_leader and expiry_s() < now_s + MARGIN_S
        has_failed = is_due and not await _hand_over(member, now_s)
        await asyncio.sleep(RETRY_S if has_failed else POLL_S)


async def _hand_over(member: ClusterMember, now_s: float) -> bool:
    voters = member.log.configuration.voters
    found = await asyncio.gather(
        *(_served_expiry_s(member.transport.client_address(each)) for each in voters)
    )
    expiries_s = {node: each for node, each in zip(voters, found, strict=True) if each is not None}
    own_s = expiries_s.get(member.node_id)
    if own_s is None or own_s >= now_s + MARGIN_S:
        return False  # what expires may be a certificate of the chain, which the other nodes have too
    for node in (node for node, each in expiries_s.items() if each >= now_s + SUCCESSOR_VALID_S):
        try:
            await member.reconfigurator.transfer(node)
        except TqError as error:
            _log.warning("transfer_failed", f"leadership transfer failed: {error.text}")
        else:
            text = f"this node's certificate is expiring, so {node} leads instead; renew it and send SIGHUP"
            _log.warning("certificate_expiring", text, setting="api.tls_cert_path")
            return True
    return False


async def _served_expiry_s(address: str) -> float | None:
    """Return when the certificate that clients get at this address expires, or None if it cannot be read."""
    # A broker need not have its clients' CA. Nothing is sent, and the date only chooses among the voters.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    reader = _CertificateReader()
    try:
        await connect(Dial.of(address), reader, context, PROBE_S)
        return expiry_s_of(reader.certificate)
    except OSError, ValueError, TqError:
        return None


class _CertificateReader(asyncio.Protocol):
    certificate = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.certificate = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
        cast(asyncio.Transport, transport).abort()
