"""Heartbeats that wait behind a large entry.

A leader's messages leave in order, and over a slow link an entry of megabytes takes longer than followers wait for a word of
their leader. So as long as one comes the last heartbeat before it counts anew: the leader is heard, and hears the answer. It is
what a network that repeats messages would do, which changes nothing but who is taken to be there.
"""

from __future__ import annotations

from collections.abc import Callable

from tq.broker.replication.messages import Append, LeaderHeartbeat, Message, SnapshotChunk

REPEAT_SECONDS = 0.05
"""How often at most."""


class HeartbeatRepeater:
    """Of all peers; only those that lead say anything that counts. A new connection may begin with a large entry, so what was
    heard over the one before stands: if another one leads by now, this one is told so."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._last: dict[str, LeaderHeartbeat] = {}
        self._at: dict[str, float] = {}

    def heard(self, peer: str, message: Message) -> None:
        if isinstance(message, Append | LeaderHeartbeat | SnapshotChunk):
            self._last[peer], self._at[peer] = LeaderHeartbeat(message.term, message.seq, 0), self._clock()

    def again(self, peer: str) -> LeaderHeartbeat | None:
        """Part of a message has come: what counts anew, if it is time for that."""
        beat, now = self._last.get(peer), self._clock()
        if beat is None or now - self._at[peer] < REPEAT_SECONDS:
            return None
        self._at[peer] = now
        return beat
