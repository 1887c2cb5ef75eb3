"""The port at the height of verbs: what the service talks to, whatever keeps the tasks underneath."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol, TypeAlias, runtime_checkable

from tq.errors import TqError
from tq.messages import Push, Reply, Request
from tq.task import TaskSpec

Answer: TypeAlias = Callable[[Reply | TqError], None]
"""Called exactly once per request, on the event loop, never from inside `handle`'s caller's stack twice."""


class Peer(Protocol):
    """One connected client or worker, as a backend sees it. Compared by identity."""

    def push(self, push: Push) -> None:
        """Send without being asked. Never blocks and never raises; a peer that is gone swallows it."""
        ...

    def dismiss(self, error: TqError) -> None:
        """What it was told to expect from this node, deliveries or the end of tasks, will not come from here any more:
        let it go, with the reason, so that it comes back where they do. Never raises."""
        ...


@runtime_checkable
class PacedPeer(Protocol):
    """A peer that may be sent more than it reads, and tells. Others only want to know that something has ended."""

    @property
    def is_behind(self) -> bool:
        """It has a good part of what it was sent still to read: what can wait should."""
        ...


def is_behind(peer: Peer) -> bool:
    """What a PacedPeer says of itself. To ask whether it is one takes longer than the answer, and this is asked for every lease."""
    return bool(getattr(peer, "is_behind", False))


def holds_up_reads(peer: object) -> bool:
    """Whether answers to its questions would pile up unread. Not `is_behind`, which some peers say of deliveries alone."""
    return bool(getattr(peer, "holds_up_reads", False))


def moving_bytes(peer: Peer) -> int:
    """A number that changes while a long request or a long answer gets on; 0 when there is none, or the peer cannot tell."""
    return int(getattr(peer, "moving_bytes", 0))


class Capabilities(NamedTuple):
    """What a backend can do; a verb outside of it is answered Unsupported.

    priorities: each of the 256 counts; otherwise a task is kept, and shown, with that of its tier. jitter: retries are spread
    as their policy says; otherwise they are not, and the policy is shown without.
    ends_by_id: a SettleItem with token 0 ends a task whoever holds it, or though it waits; otherwise only a job that one of
    StackDuck's clients has in hand. The caller need not be a worker.
    """

    dependencies: bool = True
    unique_keys: bool = True
    pause: bool = True
    backup: bool = True
    claims: bool = True
    expiry: bool = True
    ends_by_id: bool = False
    priorities: bool = True
    jitter: bool = True


class Backend(Protocol):
    @property
    def capabilities(self) -> Capabilities: ...

    @property
    def depth(self) -> int:
        """Waiting tasks (pending, scheduled, blocked, retrying), those of submits under way counted in."""
        ...

    def new_among(self, tasks: Sequence[TaskSpec]) -> int:
        """How many of these a submit would add: not those whose id, or unique key, a task has already.

        May read the disk; asked only where a submit would otherwise be refused.
        """
        ...

    async def start(self) -> None: ...

    def handle(self, peer: Peer, request: Request, answer: Answer) -> None:
        """Begin one request; the answer comes later or at once. Raises nothing: errors are answers."""
        ...

    def disconnected(self, peer: Peer) -> None:
        """The peer is gone: its waits end, its session's grace begins."""
        ...

    async def stop(self) -> None:
        """Answer what is under way, sync, close. Calling it twice is allowed."""
        ...
