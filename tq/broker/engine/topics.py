"""Topics: the leader pushes each message to the current subscribers, at most once and outside the log."""

from __future__ import annotations

from asyncio import AbstractEventLoop, TimerHandle
from collections import deque

from tq.broker.backend import HandlerTable, Peer, ReplyCallback, is_behind
from tq.broker.engine.component import Component
from tq.broker.engine.subscriptions import Subscriptions
from tq.broker.sessions.registry import stepped_down_error
from tq.messages import Done, Publish, Published, Subscribe, TopicMessage, Unsubscribe

CONNECTION_TOPICS_MAX = 10_000
BROKER_TOPICS_MAX = 100_000
SUBSCRIBER_BYTES_MAX = 4 * 1024 * 1024
"""Messages held for one slow subscriber. Further ones are dropped."""
BROKER_BYTES_MAX = 64 * 1024 * 1024
"""The same, over all subscribers."""
MESSAGE_OVERHEAD_BYTES = 200
"""Added to each message's size, so that empty ones are bounded too."""
DRAIN_SECONDS = 0.01
DRAIN_BYTES_MAX = 1024 * 1024
"""Sent to one subscriber per drain, because its backpressure shows only after the write."""


class _Backlog:
    def __init__(self) -> None:
        self.messages: deque[TopicMessage] = deque()
        self.size = 0


class Topics(Component):
    """`delivered` and `dropped` count one per message and subscriber."""

    cluster_version = 2

    def __init__(self, loop: AbstractEventLoop) -> None:
        self.subscriptions = Subscriptions(
            "topic subscriptions", peer_max=CONNECTION_TOPICS_MAX, total_max=BROKER_TOPICS_MAX
        )
        self.delivered = self.dropped = 0
        self._loop = loop
        self._backlogs: dict[Peer, _Backlog] = {}
        self._held_bytes = 0
        self._timer: TimerHandle | None = None

    def handlers(self) -> HandlerTable:
        return {Publish: self._publish, Subscribe: self._subscribe, Unsubscribe: self._unsubscribe}

    def on_step_down(self) -> None:
        """Dismiss the subscribers, so that they find the new leader."""
        for peer in self.subscriptions.peers():
            self.disconnected(peer)
            peer.dismiss(stepped_down_error())

    def disconnected(self, peer: Peer) -> None:
        self.subscriptions.remove(peer)
        if (backlog := self._backlogs.pop(peer, None)) is not None:
            self._held_bytes -= backlog.size
            self.dropped += len(backlog.messages)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _subscribe(self, peer: Peer, request: Subscribe, on_reply: ReplyCallback) -> None:
        on_reply(self.subscriptions.add(peer, request.topics) or Done())

    def _unsubscribe(self, peer: Peer, request: Unsubscribe, on_reply: ReplyCallback) -> None:
        self.subscriptions.remove(peer, request.topics)
        on_reply(Done())

    def _publish(self, peer: Peer, request: Publish, on_reply: ReplyCallback) -> None:
        message = TopicMessage(*request)
        on_reply(
            Published(sum(self._send(each, message) for each in self.subscriptions.peers_of(request.topic)))
        )

    def _send(self, peer: Peer, message: TopicMessage) -> bool:
        """Push or buffer a message. Returns False if it was dropped."""
        if peer not in self._backlogs and not is_behind(peer):
            peer.push(message)
            self.delivered += 1
            return True
        backlog, size = self._backlogs.get(peer) or _Backlog(), _size(message)
        if backlog.size + size > SUBSCRIBER_BYTES_MAX or self._held_bytes + size > BROKER_BYTES_MAX:
            self.dropped += 1
            return False
        self._backlogs[peer] = backlog
        backlog.messages.append(message)
        backlog.size += size
        self._held_bytes += size
        if self._timer is None:
            self._timer = self._loop.call_later(DRAIN_SECONDS, self._drain)
        return True

    def _drain(self) -> None:
        for peer, backlog in list(self._backlogs.items()):
            sent = 0
            while backlog.messages and sent < DRAIN_BYTES_MAX and not is_behind(peer):
                message = backlog.messages.popleft()
                peer.push(message)
                self.delivered += 1
                sent += _size(message)
            backlog.size -= sent
            self._held_bytes -= sent
            if not backlog.messages:
                del self._backlogs[peer]
        self._timer = self._loop.call_later(DRAIN_SECONDS, self._drain) if self._backlogs else None


def _size(message: TopicMessage) -> int:
    return len(message.payload) + len(message.topic) + MESSAGE_OVERHEAD_BYTES
