"""Finds out whether a leader whose connection has ended is dead, so that it can be replaced at once.

The end of a connection proves nothing, because a firewall or a reloaded secret resets all of a living
leader's connections together. The follower therefore connects again. It reports the leader as gone only if
every attempt fails promptly, as when nothing listens on the port. A leader that is silent or slow is left to
the election timeout, however long that is configured to be.
"""

import asyncio
from asyncio import Task
from contextlib import suppress

from tq.broker.replication.cluster.raft_log import RaftLog
from tq.broker.replication.transport.peers import PeerTransport

ATTEMPTS = 2
"""The probes of each of the leader's addresses.

A reload on either node also resets a probe that is in progress.
"""
VERDICT_SECONDS = 2.5
"""How long after the leader's last message a probe may still declare it gone.

The transport's timeouts are longer, so none leads to a verdict.
"""


class LeaderProbe:
    """Probes the leader after its connection has ended, and tells the log if it is gone."""

    def __init__(self, transport: PeerTransport, log: RaftLog) -> None:
        self._transport = transport
        self._log = log
        self._task: Task[None] | None = None

    def on_disconnected(self, peer: str, epoch: int) -> None:
        if peer == self._log.leader and peer not in self._transport.connected:
            self.cancel()
            self._task = asyncio.get_running_loop().create_task(self._probe(peer, epoch))

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _probe(self, leader: str, epoch: int) -> None:
        seconds_left = VERDICT_SECONDS - self._transport.leader_silent_seconds(leader)
        if seconds_left <= 0:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds_left):
                if await self._is_gone(leader):
                    self._log.gone(leader, epoch)

    async def _is_gone(self, node: str) -> bool:
        addresses = self._transport.addresses_of(node)
        for address in addresses * ATTEMPTS:
            if not await self._transport.missing_at(node, address):
                return False
        return bool(addresses)
