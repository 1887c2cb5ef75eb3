"""Leader only: which worker is connected where, when it last beat, and when it is given up.

Heartbeats never enter the log. What does is their absence: a session whose worker fell silent for two beats, or
disconnected and did not come back within the grace, is closed by a command, and its tasks go back.
"""

from __future__ import annotations

from collections.abc import Container

from tq.broker.backend import Peer, moving_bytes
from tq.clock import Clock
from tq.errors import LeaseLost, NotLeader
from tq.messages import Heartbeat, Push

MISSED_HEARTBEATS_MAX = 2
HEARTBEAT_SLACK_MS = 1_000
"""A beat may be so late on the way without counting as missed."""


class WorkerPresence:
    """One session's worker. gone_ms: monotonic time of its disconnect, None while it is connected.

    moving_bytes: its peer's when it was last found silent.
    """

    __slots__ = (
        "heartbeat",
        "last_seen_ms",
        "last_seen_wall_ms",
        "connected_ms",
        "disconnected_ms",
        "heartbeat_ms",
        "is_closing",
        "moving_bytes",
        "peer",
        "progress",
    )

    def __init__(self, peer: Peer | None, heartbeat_ms: int, now_ms: int, wall_ms: int) -> None:
        self.peer = peer
        self.heartbeat_ms = heartbeat_ms
        self.last_seen_ms = now_ms
        self.last_seen_wall_ms = wall_ms
        self.connected_ms = wall_ms
        self.disconnected_ms = None if peer is not None else now_ms
        self.heartbeat = Heartbeat()
        self.progress: dict[bytes, tuple[int, str]] = {}
        self.moving_bytes = 0
        self.is_closing = False

    @property
    def has_connected(self) -> bool:
        """Whether its worker was ever here; otherwise the session is from before a restart."""
        return bool(self.heartbeat_ms)


class WorkerRegistry:
    """Keyed by session id; a peer attends to at most one session."""

    def __init__(self, clock: Clock, *, grace_ms: int) -> None:
        """grace_ms: how long a session outlives its worker's connection."""
        self._clock = clock
        self._grace_ms = grace_ms
        self._present: dict[bytes, WorkerPresence] = {}
        self._session_of: dict[Peer, bytes] = {}

    def expect(self, session_id: bytes) -> None:
        """A session from before a restart: its worker has the grace to come back."""
        self._present[session_id] = WorkerPresence(None, 0, self._clock.monotonic_ms(), self._clock.now_ms())

    def clear(self) -> list[Peer]:
        """This node leads no more: who is connected is the next leader's to know. Gives those who are."""
        peers = list(self._session_of)
        self._present.clear()
        self._session_of.clear()
        return peers

    def attach(self, session_id: bytes, peer: Peer, heartbeat_ms: int) -> None:
        """The worker of this session is at this peer from now on."""
        self.release(peer)
        before = self._present.get(session_id)
        if before is not None and before.peer is not None:
            self._session_of.pop(before.peer, None)
        now_ms, wall_ms = self._clock.monotonic_ms(), self._clock.now_ms()
        presence = self._present[session_id] = WorkerPresence(peer, heartbeat_ms, now_ms, wall_ms)
        if before is not None:
            presence.progress = before.progress
        self._session_of[peer] = session_id

    def release(self, peer: Peer) -> None:
        """The peer is gone: its session's grace begins."""
        session_id = self._session_of.pop(peer, None)
        if session_id is not None:
            presence = self._present[session_id]
            presence.peer = None
            presence.disconnected_ms = self._clock.monotonic_ms()

    def cancel_close(self, session_id: bytes) -> None:
        """The session could not be closed; if its worker is still lost, `lost` tells it again."""
        presence = self._present.get(session_id)
        if presence is not None:
            presence.is_closing = False

    def remove(self, session_id: bytes) -> None:
        """The session is closed."""
        presence = self._present.pop(session_id, None)
        if presence is not None and presence.peer is not None:
            self._session_of.pop(presence.peer, None)

    def session_of(self, peer: Peer) -> bytes | None:
        return self._session_of.get(peer)

    def peer_of(self, session_id: bytes) -> Peer | None:
        """Where the session's worker is connected, if it is."""
        presence = self._present.get(session_id)
        return presence.peer if presence is not None else None

    def presence(self, session_id: bytes) -> WorkerPresence | None:
        return self._present.get(session_id)

    def push(self, session_id: bytes, push: Push) -> None:
        """Send to the session's worker; one that is away lists what it holds when it comes back."""
        presence = self._present.get(session_id)
        if presence is not None and presence.peer is not None:
            presence.peer.push(push)

    def record_heartbeat(self, session_id: bytes, beat: Heartbeat, held: Container[bytes]) -> None:
        """Take note of a heartbeat of a worker that is here.

        held: the tasks of its session. Only of these it is remembered what was told, in this beat or an earlier one.
        """
        presence = self._present[session_id]
        presence.heartbeat = beat
        presence.last_seen_ms = self._clock.monotonic_ms()
        presence.last_seen_wall_ms = self._clock.now_ms()
        told = presence.progress | {task_id: (permille, text) for task_id, permille, text in beat.progress}
        presence.progress = {task_id: each for task_id, each in told.items() if task_id in held}

    def is_connected(self, session_id: bytes) -> bool:
        presence = self._present.get(session_id)
        return presence is not None and presence.peer is not None

    def connected_count(self) -> int:
        return len(self._session_of)

    def extend_deadlines(self, ms: int) -> None:
        """So long nobody could be heard: it counts neither as silence nor as absence."""
        now_ms = self._clock.monotonic_ms()
        for presence in self._present.values():
            # Some have been heard since, or have gone.
            presence.last_seen_ms = min(presence.last_seen_ms + ms, now_ms)
            if presence.disconnected_ms is not None:
                presence.disconnected_ms = min(presence.disconnected_ms + ms, now_ms)

    def take_lost(self) -> list[bytes]:
        """Sessions whose workers are silent or gone for too long, each told once: they are to be closed."""
        now_ms = self._clock.monotonic_ms()
        found = []
        for session_id, presence in self._present.items():
            if not presence.is_closing and self._is_lost(presence, now_ms):
                presence.is_closing = True
                found.append(session_id)
        return found

    def _is_lost(self, presence: WorkerPresence, now_ms: int) -> bool:
        if presence.disconnected_ms is not None:
            return now_ms - presence.disconnected_ms >= self._grace_ms
        if (
            now_ms - presence.last_seen_ms
            < MISSED_HEARTBEATS_MAX * presence.heartbeat_ms + HEARTBEAT_SLACK_MS
        ):
            return False
        assert presence.peer is not None, "who is not gone is somewhere"
        moved = moving_bytes(presence.peer)
        if moved == presence.moving_bytes:
            return True
        # Over a slow line its beats wait behind a large result, or are not read before it has read its tasks.
        presence.moving_bytes, presence.last_seen_ms = moved, now_ms
        return False


def not_registered_error() -> LeaseLost:
    """What a peer without a session is told."""
    return LeaseLost(
        "this connection has not registered as a worker, or its session was closed; register again"
    )


def stepped_down_error() -> NotLeader:
    """What peers are told whose session this node kept while it led, or was about to."""
    return NotLeader("this node leads no more; go to the one that does", retry_after_ms=100)
