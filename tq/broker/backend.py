"""The Backend interface, which executes requests for the service."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol, TypeAlias, runtime_checkable

from tq.errors import TqError
from tq.messages import Push, Reply, Request
from tq.model.namespaces import DEFAULT_NAMESPACE
from tq.model.task import TaskSpec

type ReplyCallback = Callable[[Reply | TqError], None]
"""Receives a request's reply. It is called exactly once, on the event loop."""
TENANT_PROBLEM = "sends are refused: "
"""Begins a health problem that names a tenant. Only callers who may read tasks see it."""


class Peer(Protocol):
    """One connected client or worker, as a backend sees it. Compared by identity."""

    def push(self, push: Push) -> None:
        """Send a push. Never blocks or raises; does nothing if the peer has disconnected."""
        ...

    def dismiss(self, error: TqError) -> None:
        """Disconnect the peer because this node can no longer send its pushes. Never raises."""
        ...


class NullPeer:
    """A peer that cannot receive pushes, such as an HTTP request."""

    def push(self, push: Push) -> None:
        return

    def dismiss(self, error: TqError) -> None:
        return


Handler: TypeAlias = Callable[[Peer, Any, ReplyCallback], None]
type HandlerTable = dict[type[Request], Handler]


@runtime_checkable
class PacedPeer(Protocol):
    """A peer that reports backpressure."""

    @property
    def is_behind(self) -> bool:
        """Whether enough output is buffered that further sends should wait."""
        ...


def is_behind(peer: Peer) -> bool:
    """Read `PacedPeer.is_behind`. This runs for every lease, and `isinstance` would be slower."""
    return bool(getattr(peer, "is_behind", False))


def namespace_of(peer: Peer) -> str:
    """Return the namespace that a peer's pushes are charged to."""
    return getattr(peer, "namespace", DEFAULT_NAMESPACE)


def holds_up_reads(peer: object) -> bool:
    """Whether replies to reads would pile up. For some peers, `is_behind` covers only deliveries."""
    return bool(getattr(peer, "holds_up_reads", False))


class ReadProgress(NamedTuple):
    """The bytes that a peer has received, and those that still wait in the broker or its kernel."""

    received: int
    waiting: int


def read_progress(peer: Peer) -> ReadProgress | None:
    """Return how much of its output a peer has read.

    Return None if it is unknown. This costs a system call, so ask only when output has to wait.
    """
    return getattr(peer, "read_progress", None)


def moving_bytes(peer: Peer) -> int:
    """A counter that changes while a large transfer progresses; 0 if there is none or it is unknown."""
    return int(getattr(peer, "moving_bytes", 0))


class Capabilities(NamedTuple):
    """The features of a backend. Requests for others get Unsupported.

    priorities: all 256 are distinct; otherwise a task gets the priority of its tier.
    jitter: retry jitter is applied; otherwise it is removed from the policy.
    ends_by_id: any caller can finish any task with a SettleItem of token 0; otherwise only jobs held by
    StackDuck clients.
    depth_limits: it applies every limit on waiting tasks itself; otherwise the service applies the threshold.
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
    depth_limits: bool = False


class Backend(Protocol):
    @property
    def capabilities(self) -> Capabilities: ...

    @property
    def depth(self) -> int:
        """The number of pending, scheduled, blocked and retrying tasks, including submits in flight."""
        ...

    def count_new(self, tasks: Sequence[TaskSpec]) -> int:
        """Count the tasks that would not be deduplicated by id or unique key.

        May read the disk, so it is called only for a submit that would otherwise be rejected.
        """
        ...

    async def start(self) -> None: ...

    def handle(self, peer: Peer, request: Request, on_reply: ReplyCallback) -> None:
        """Start a request. Never raises: errors are passed to `on_reply`, possibly before this returns."""
        ...

    def disconnected(self, peer: Peer) -> None:
        """Cancel the peer's waits and start its session's grace period."""
        ...

    async def stop(self) -> None:
        """Reply to the requests in flight, sync and close. Idempotent."""
        ...
