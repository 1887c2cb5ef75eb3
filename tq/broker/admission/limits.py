"""Admission control: limits on queue depth, connections and requests in flight.

Payload, frame and batch sizes are checked by the protocol layer.
"""

from dataclasses import dataclass, replace

from tq.errors import BadRequest, QueueFull, TooManyConnections
from tq.model.limits import HELLO_WAIT_MS, REQUESTS_MAX

MIB = 1024 * 1024

QUEUE_FULL_RETRY_MS = 1_000
"""The retry delay suggested for a full queue. Workers drain some tasks meanwhile, but do not idle."""
TOO_MANY_RETRY_MS = 5_000


@dataclass(frozen=True, slots=True)
class Limits:
    """The resource limits of one broker."""

    queue_depth_max: int = 100_000
    """Waiting tasks in all queues. Each one uses memory until it finishes."""
    connections_max: int = 1_000
    idle_connections_max: int = 0
    """Extra connections allowed on a gRPC port, which cannot evict idle ones. Each takes 15 KB."""
    reserve_connections_max: int = 0
    """Extra connections for workers and tq-admin that arrive at a full TCP port."""
    refusals_max: int = 128
    """Excess connections that may be receiving a rejection at once. Further ones are dropped."""
    bytes_in_flight_max: int = 64 * MIB
    """Unanswered request bytes per connection (four maximal frames) at which reading pauses."""
    bytes_in_flight_total_max: int = 192 * MIB
    """Unanswered request bytes over all connections, for TCP and for gRPC."""
    body_bytes_total_max: int = 128 * MIB
    """Bytes of REST request bodies, over all connections."""
    reply_bytes_total_max: int = 256 * MIB
    """Buffered replies and pushes, over all APIs; see `OutputBudget`."""
    bytes_unfinished_total_max: int = 256 * MIB
    """Bytes of partially received frames, over all connections."""
    requests_in_flight_max: int = REQUESTS_MAX
    """Unanswered requests per connection. Decoding makes a small frame about fifty times larger."""
    out_high_bytes: int = 1 * MIB
    """Buffered output at which reading from the connection pauses."""
    out_low_bytes: int = 256 * 1024
    """Buffered output at which reading resumes."""
    out_max_bytes: int = 64 * MIB
    """Buffered output at which the connection is closed; pushes continue while reading is paused."""
    handshake_ms: int = HELLO_WAIT_MS
    """The time from the first byte of a connection to a complete hello."""
    preface_ms: int = 3_000
    """Timeout for the HTTP/2 preface on a plaintext gRPC port, capped by `handshake_ms`.

    Clients send it in their first packet; this allows for a retransmission.
    """
    idle_ms: int = 300_000
    """Timeout without a complete frame while no reply is pending."""
    receive_bytes_per_s_min: int = 4 * 1024
    """The rate at which a frame must arrive to take longer than `idle_ms`."""
    unread_ms: int = 30_000
    """The period in which a peer with too much buffered output must read `unread_bytes_min`, or be closed."""
    unread_bytes_min: int = 64 * 1024
    linger_ms: int = 2_000
    """How long a peer has to read the final frame and disconnect."""

    def with_memory_budget(self, budget_bytes: int) -> Limits:
        """Divide a budget into fixed shares, so that one kind of traffic cannot starve another."""
        return replace(
            self,
            bytes_in_flight_total_max=budget_bytes * 3 // 16,
            bytes_unfinished_total_max=budget_bytes // 4,
            body_bytes_total_max=budget_bytes // 8,
            reply_bytes_total_max=budget_bytes // 4,
        )


class Admission:
    """Decides whether the broker has room for a submit or a connection. All APIs share it."""

    def __init__(self, limits: Limits) -> None:
        self.limits = limits

    def refuse_submit(self, tasks: int, depth: int) -> QueueFull | BadRequest | None:
        """Return an error unless the whole batch of `tasks` fits on top of `depth` waiting tasks."""
        limit = self.limits.queue_depth_max
        if depth + tasks <= limit:
            return None
        if tasks > limit:
            # Not QueueFull, because a retry could never succeed.
            return BadRequest(f"a batch of {tasks} tasks exceeds the queue depth limit of {limit}; split it")
        return QueueFull(
            f"{depth} tasks are waiting and {tasks} more would exceed the limit of {limit}; add workers,"
            " submit later, or raise broker.queue_depth_threshold (--queue-depth-threshold)",
            retry_after_ms=QUEUE_FULL_RETRY_MS,
        )

    def refuse_connection(self, connections: int) -> TooManyConnections | None:
        """Return an error if `connections` has reached the limit."""
        if connections < self.limits.connections_max:
            return None
        return TooManyConnections(
            f"the limit of {connections} connections is reached; close some, share a client between threads, "
            "or raise broker.max_connections (--max-connections)",
            retry_after_ms=TOO_MANY_RETRY_MS,
        )
