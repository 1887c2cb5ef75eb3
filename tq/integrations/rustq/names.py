"""RabbitMQ queue names: rustq's main queue, and tq's auxiliary queues.

mail                    rustq's queue: durable, no arguments (any would fail rustq's declare with 406)
mail.tq.high, .tq.low   high- and low-priority jobs; rustq workers do not consume these
mail.tq.dead            dead letters, with the reason in a header
mail.tq.delay.2000      forwards to `mail` after that many milliseconds; expires when unused
mail.tq.canary          one transient message, whose absence shows that RabbitMQ has restarted
mail.tq.lock            exclusive to the worker that is checking for lost messages
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

from tq.errors import BadRequest
from tq.integrations.rustq.backoff import DELAY_MS_CAP

QUEUE_BYTES_MAX = 220
"""The longest queue name: AMQP's limit of 255, less tq's longest suffix."""
IDLE_MS = 3_600_000
"""How long a delay queue outlives its TTL. Expiry deletes its messages, so publishers redeclare it sooner."""
HIGH_FROM, LOW_BELOW = 200, 100
FIGURES = 3
"""The significant digits to which delays are rounded up (by at most 1 %).

Each distinct delay needs a RabbitMQ queue, so this bounds their number.
"""


class Declaration(NamedTuple):
    """One durable queue."""

    name: str
    arguments: Mapping[str, int | str] = {}


class QueueNames(NamedTuple):
    """The queues of one rustq queue."""

    main: str

    @property
    def high(self) -> str:
        return f"{self.main}.tq.high"

    @property
    def low(self) -> str:
        return f"{self.main}.tq.low"

    @property
    def dead(self) -> str:
        return f"{self.main}.tq.dead"

    @property
    def canary(self) -> str:
        return f"{self.main}.tq.canary"

    @property
    def lock(self) -> str:
        return f"{self.main}.tq.lock"

    @property
    def by_priority(self) -> tuple[str, str, str]:
        """The queue names, highest priority first."""
        return self.high, self.main, self.low

    def for_priority(self, priority: int) -> str:
        if priority >= HIGH_FROM:
            return self.high
        return self.main if priority >= LOW_BELOW else self.low


def names_of(queue: str) -> QueueNames:
    """Return the AMQP queues of a rustq queue. Raises BadRequest for an invalid name."""
    if not isinstance(queue, str) or not 1 <= len(queue.encode("utf-8", "replace")) <= QUEUE_BYTES_MAX:
        raise BadRequest(
            f"the queue name is {queue!r:.80}; it must be a string of 1 to {QUEUE_BYTES_MAX} bytes"
        )
    if queue.startswith("amq."):
        raise BadRequest(f"the queue name is {queue!r:.80}; RabbitMQ reserves the prefix amq.")
    if re.search(r"[\r\n\ud800-\udfff]", queue):  # RabbitMQ drops line breaks from the name it declares
        raise BadRequest(f"the queue name is {queue!r:.80}; it must be one line of valid Unicode")
    return QueueNames(queue)


def delay_queue(target: str, delay_ms: int) -> Declaration:
    """The queue that delays messages for `target`. `delay_ms` is 1 to DELAY_MS_CAP."""
    ttl = rounded_up(delay_ms)
    arguments: dict[str, int | str] = {
        "x-message-ttl": ttl,
        "x-expires": min(ttl + IDLE_MS, DELAY_MS_CAP),
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": target,
    }
    return Declaration(f"{target}.tq.delay.{ttl}", arguments)


OVERDUE_MS = 5_000
"""How long after its due time a delayed job that has not started is suspected of being lost."""
DELAY_MS_LONGEST = DELAY_MS_CAP - 2 * IDLE_MS
"""The longest delay.

A delay queue must outlive its messages, and RabbitMQ has the same limit for both TTLs.
"""


def watch_ms(delay_ms: int) -> int:
    """The time within which a delayed job should start; 0 if it has no delay."""
    return rounded_up(min(delay_ms, DELAY_MS_LONGEST)) + OVERDUE_MS if delay_ms else 0


def rounded_up(delay_ms: int) -> int:
    """Round up to FIGURES significant digits, capped at DELAY_MS_LONGEST."""
    step = int(10 ** max(len(str(delay_ms)) - FIGURES, 0))
    return min(-(-delay_ms // step) * step, DELAY_MS_LONGEST)
