"""Topics: the leader pushes each message to the current subscribers, at most once and outside the log.

Messages are offered to their subscribers in the order of publication, a slice per loop iteration, and the
publisher's reply follows the last offer. A subscriber that is behind, or for which the output budget has no
room, gets the message from its backlog later. All backlogs share one copy of it.

A full backlog drops messages. If the budget delays a subscriber that keeps reading, publishers wait instead.
"""

from asyncio import AbstractEventLoop, Handle, TimerHandle
from collections import deque
from math import inf

from tq.broker.backend import HandlerTable, Peer, ReplyCallback, is_behind, read_progress
from tq.broker.engine.component import Component
from tq.broker.engine.subscriptions import Subscriptions
from tq.broker.output.budget import CONGESTED_UNREAD_MS, output_of, take_room
from tq.broker.sessions.registry import stepped_down_error
from tq.errors import BrokerUnavailable
from tq.messages import Done, Publish, Published, Subscribe, TopicMessage, Unsubscribe

CONNECTION_TOPICS_MAX = 10_000
BROKER_TOPICS_MAX = 100_000
SUBSCRIBER_BYTES_MAX = 4 * 1024 * 1024
"""The most bytes of topic messages that are held for one slow subscriber. Further ones are dropped."""
BROKER_BYTES_MAX = 64 * 1024 * 1024
"""The most bytes of messages that are held for all slow subscribers."""
PENDING_BYTES_MAX = 8 * 1024 * 1024
"""The most bytes of topic messages that wait to be pushed.

They count as requests in flight, and must not use up that limit.
"""
MESSAGE_OVERHEAD_BYTES = 200
"""Added to each message's size, so that empty ones are bounded too."""
REFERENCE_BYTES = 8
SLICE_PUSHES = 1_000
"""The most topic messages to push or queue per event loop iteration."""
DRAIN_SECONDS = 0.005
RETRY_MS = 100


class _Publication:
    """One message on its way to a topic's subscribers.

    peers: those not yet offered the message, from its turn on. holders: the backlogs that contain it.
    """

    __slots__ = ("holders", "message", "on_reply", "peers", "receivers", "size")

    def __init__(self, message: TopicMessage, on_reply: ReplyCallback) -> None:
        self.message = message
        self.on_reply = on_reply
        self.size = len(message.payload) + len(message.topic) + MESSAGE_OVERHEAD_BYTES
        self.peers: deque[Peer] | None = None
        self.receivers = self.holders = 0


class _Backlog:
    """The messages that wait for one slow subscriber.

    reading_s: when the subscriber was last seen reading while the output budget held it up.
    """

    def __init__(self) -> None:
        self.publications: deque[_Publication] = deque()
        self.size = 0
        self.reading_s = -inf
        self._received_bytes = -1

    def observe(self, peer: Peer, now_s: float) -> None:
        output = output_of(peer)
        if output is None or not (output.is_slice_spent or output.is_congested):
            return
        progress = read_progress(peer)
        if progress is not None and (not progress.waiting or progress.received != self._received_bytes):
            self.reading_s, self._received_bytes = now_s, progress.received


class Topics(Component):
    """Keeps the subscriptions to topics, and pushes each message to its subscribers.

    `delivered` and `dropped` count one per message and subscriber.
    """

    def __init__(self, loop: AbstractEventLoop) -> None:
        self.subscriptions = Subscriptions(
            "topic subscriptions", peer_max=CONNECTION_TOPICS_MAX, total_max=BROKER_TOPICS_MAX
        )
        self.delivered = self.dropped = 0
        self._loop = loop
        self._pending: deque[_Publication] = deque()
        self._backlogs: dict[Peer, _Backlog] = {}
        self._pending_bytes = self._held_bytes = self._offers = 0
        self._slice_end: Handle | None = None
        self._timer: TimerHandle | None = None

    def handlers(self) -> HandlerTable:
        return {Publish: self._publish, Subscribe: self._subscribe, Unsubscribe: self._unsubscribe}

    def on_step_down(self) -> None:
        """Dismiss the subscribers, so that they find the new leader."""
        for peer in self.subscriptions.peers():
            self.disconnected(peer)
            peer.dismiss(stepped_down_error())
        self._abandon_pending()

    def disconnected(self, peer: Peer) -> None:
        self.subscriptions.remove(peer)
        if (backlog := self._backlogs.pop(peer, None)) is not None:
            self.dropped += len(backlog.publications)
            for publication in backlog.publications:
                self._release(publication)

    def stop(self) -> None:
        for handle in (self._timer, self._slice_end):
            if handle is not None:
                handle.cancel()
        self._abandon_pending()

    def _subscribe(self, peer: Peer, request: Subscribe, on_reply: ReplyCallback) -> None:
        on_reply(self.subscriptions.add(peer, request.topics) or Done())

    def _unsubscribe(self, peer: Peer, request: Unsubscribe, on_reply: ReplyCallback) -> None:
        self.subscriptions.remove(peer, request.topics)
        on_reply(Done())

    def _publish(self, peer: Peer, request: Publish, on_reply: ReplyCallback) -> None:
        publication = _Publication(TopicMessage(*request), on_reply)
        if self._pending_bytes + publication.size > PENDING_BYTES_MAX:
            text = f"the limit of {PENDING_BYTES_MAX:,} bytes of unsent topic messages is reached; try again"
            on_reply(BrokerUnavailable(text, retry_after_ms=RETRY_MS))
            return
        self._pending.append(publication)
        self._pending_bytes += publication.size
        if len(self._pending) == 1:
            self._fan_out()

    # ------------------------------------------------------------ offering

    def _fan_out(self) -> None:
        """Pass pending messages to their subscribers, until SLICE_PUSHES or until one must be waited for."""
        if self._slice_end is None:
            self._slice_end = self._loop.call_soon(self._end_slice)
        while self._pending:
            publication = self._pending[0]
            subscribers = self.subscriptions.peers_of(publication.message.topic)
            if publication.peers is None:
                publication.peers = deque(subscribers)
            while publication.peers:
                peer = publication.peers[0]
                if self._offers >= SLICE_PUSHES or (
                    peer in subscribers and not self._offer(peer, publication)
                ):
                    return
                self._offers += 1
                publication.peers.popleft()
            self._finish_first()

    def _end_slice(self) -> None:
        is_spent, self._offers, self._slice_end = self._offers >= SLICE_PUSHES, 0, None
        if is_spent:
            self._fan_out()

    def _finish_first(self) -> None:
        publication = self._pending.popleft()
        self._pending_bytes -= publication.size
        publication.peers = None
        publication.on_reply(Published(publication.receivers))

    def _abandon_pending(self) -> None:
        while self._pending:
            first = self._pending[0]
            if first.peers is None:
                self._pending_bytes -= self._pending.popleft().size
                first.on_reply(BrokerUnavailable("the leader changed before the message was sent; try again"))
            else:
                self.dropped += len(first.peers)
                self._finish_first()

    def _offer(self, peer: Peer, publication: _Publication) -> bool:
        """Push a message to a subscriber, queue it or drop it.

        Return False if it must be tried again later.
        """
        backlog, size = self._backlogs.get(peer), publication.size
        if backlog is None:
            if not is_behind(peer) and take_room(peer, size):
                publication.receivers += 1
                self._push(peer, publication)
                return True
            backlog = _Backlog()
        added = REFERENCE_BYTES + (0 if publication.holders else size)
        if backlog.size + size <= SUBSCRIBER_BYTES_MAX and self._held_bytes + added <= BROKER_BYTES_MAX:
            self._backlogs[peer] = backlog
            backlog.publications.append(publication)
            backlog.size += size
            self._held_bytes += added
            publication.holders += 1
            publication.receivers += 1
            self._drain_soon()
            return True
        if backlog.publications:
            backlog.observe(peer, self._loop.time())
            should_wait = self._loop.time() < backlog.reading_s + CONGESTED_UNREAD_MS / 1000
        else:
            should_wait = not is_behind(peer)  # the other backlogs have taken all the space
        if should_wait:
            self._drain_soon()
        else:
            self.dropped += 1
        return not should_wait

    # ------------------------------------------------------------ backlogs

    def _drain_soon(self) -> None:
        if self._timer is None:
            self._timer = self._loop.call_later(DRAIN_SECONDS, self._drain)

    def _drain(self) -> None:
        self._timer, pushes = None, 0
        for peer in list(self._backlogs):
            if pushes >= SLICE_PUSHES:
                break
            pushes += self._drain_backlog(peer, SLICE_PUSHES - pushes)
        if self._backlogs:
            self._drain_soon()
        if self._pending:
            self._fan_out()

    def _drain_backlog(self, peer: Peer, limit: int) -> int:
        """Push up to `limit` of a slow subscriber's queued messages, and return how many.

        A subscriber that got any goes last next time.
        """
        backlog, pushes = self._backlogs[peer], 0
        while backlog.publications and pushes < limit and not is_behind(peer):
            if not take_room(peer, backlog.publications[0].size):
                break
            publication = backlog.publications.popleft()
            backlog.size -= publication.size
            self._release(publication)
            self._push(peer, publication)
            pushes += 1
        if backlog.publications:
            backlog.observe(peer, self._loop.time())
        if pushes and self._backlogs.pop(peer).publications:
            self._backlogs[peer] = backlog
        return pushes

    def _push(self, peer: Peer, publication: _Publication) -> None:
        peer.push(publication.message)
        self.delivered += 1

    def _release(self, publication: _Publication) -> None:
        publication.holders -= 1
        self._held_bytes -= REFERENCE_BYTES + (0 if publication.holders else publication.size)
