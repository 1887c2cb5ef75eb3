"""The blocking topics client.

Generated from `tq/client/aio/topics.py` by `scripts/unasync.py`. Do not edit.
"""

from collections.abc import Callable, Iterable
from typing import cast

from tq.client.sync.transport import ClientTransport
from tq.client.sync.watches import Subscription
from tq.messages import Publish, Published, TopicMessage
from tq.model.parsing import Duration


class Topics:
    """Publish and subscribe by exact name. Messages are not stored and arrive at most once."""

    def __init__(
        self, transport: Callable[[], ClientTransport], timeout_for: Callable[[Duration | None], float]
    ) -> None:
        self._transport = transport
        self._timeout_for = timeout_for

    def publish(self, topic: str, payload: bytes, *, call_timeout: Duration | None = None) -> int:
        """Send up to 1 MiB to the current subscribers, and return how many clients it was queued for.

        It is not resent after OutcomeUnknown.
        """
        reply = self._transport().call(Publish(topic, payload), self._timeout_for(call_timeout))
        return cast(Published, reply).receivers

    def subscribe(
        self,
        topics: str | Iterable[str] = (),
        callback: Callable[[TopicMessage], object] | None = None,
        *,
        call_timeout: Duration | None = None,
    ) -> Subscription:
        """Receive the messages published after this returns, except those sent during a reconnect.

        callback: receives the messages one at a time, in the background. Without it, they are queued.
        """
        subscription = Subscription(self._transport().listener, callback, self._timeout_for(call_timeout))
        subscription.open(topics)
        return subscription
