"""Splitting of replies and pushes that exceed one frame."""

from operator import attrgetter
from typing import Any

from tq.messages import Abort, Claimed, Deliver, Push, Recall, Reply, TaskEnded, Watching

_LONG_FIELD = {
    Deliver: attrgetter("payload"),
    Claimed: attrgetter("payload"),
    TaskEnded: attrgetter("result"),
    Watching: attrgetter("result"),
}
"""The large field in the rows of each message. The rows are the message's first field."""


def payloads_exceed(message: tuple[Any, ...], bytes_max: int) -> bool:
    """Whether the payloads or results of a multi-row message alone exceed `bytes_max`.

    This avoids encoding a message only to split it, which blocks the loop for 10 ms per 10 MB.
    """
    long_field = _LONG_FIELD.get(type(message))
    if long_field is None:
        return False
    rows = message[0]
    return len(rows) > 1 and sum(len(long_field(row) or b"") for row in rows) > bytes_max


def split_push(push: Push) -> tuple[Push, Push] | None:
    """Split a push in half, or return None if it cannot be split."""
    if isinstance(push, Deliver) and len(push.tasks) > 1:
        middle = len(push.tasks) // 2
        return push._replace(tasks=push.tasks[:middle]), push._replace(tasks=push.tasks[middle:])
    if isinstance(push, TaskEnded) and len(push.tasks) > 1:
        middle = len(push.tasks) // 2
        return TaskEnded(push.tasks[:middle]), TaskEnded(push.tasks[middle:])
    if isinstance(push, Abort) and len(push.items) > 1:
        middle = len(push.items) // 2
        return Abort(push.items[:middle]), Abort(push.items[middle:])
    if isinstance(push, Recall) and len(push.leases) > 1:
        middle = len(push.leases) // 2
        return Recall(push.leases[:middle]), Recall(push.leases[middle:])
    return None


def split_reply(reply: Reply) -> tuple[Reply, Push] | None:
    """Split a reply into a shorter reply and a push, or return None if it has no equivalent push."""
    if isinstance(reply, Claimed) and reply.tasks:
        middle = len(reply.tasks) // 2
        return Claimed(reply.tasks[:middle]), Deliver(reply.tasks[middle:])
    if isinstance(reply, Watching) and reply.ended:
        middle = len(reply.ended) // 2
        return Watching(reply.ended[:middle], reply.unknown), TaskEnded(reply.ended[middle:])
    return None
