"""Which queues run the highest priority first, as on RabbitMQ. The others run 0 first, as on Redis.

The order belongs to the queue, and a publisher need not have declared the queue that an exchange chooses. So
it is stored beside the bindings, under a key of its own.
"""

import time
from typing import Any

from tq import Client

KEY = "celery:high-first"
"""The key of the priority orders in the key-value store. It has a field for each queue with one."""
CACHE_SECONDS = 1.0
CALL_SECONDS = 10.0


class PriorityOrders:
    """The priority orders of one connection's queues.

    `url_order` is the URL's option, which overrides every queue's order.
    """

    def __init__(self, client: Client, url_order: str) -> None:
        self._client = client
        self._url_order = url_order
        self._declared: set[str] = set()
        self._cached: dict[str, bool] = {}
        self._cached_until_s = 0.0

    def declare(self, queue: str, arguments: dict[str, Any], *, is_stored: bool) -> None:
        """Record a queue's priority order.

        A declaration without the arguments changes nothing: Celery makes one for any unknown queue.
        """
        if arguments.get("x-max-priority") or arguments.get("x-queue-type") == "quorum":
            if is_stored:
                self._client.kv.put(KEY, b"", field=queue, call_timeout=CALL_SECONDS)
            self._declared.add(queue)

    def delete(self, queue: str) -> None:
        self._client.kv.delete(KEY, field=queue, call_timeout=CALL_SECONDS)
        self._declared.discard(queue)
        self._cached.pop(queue, None)

    def is_high_first(self, queue: str) -> bool:
        if self._url_order:
            return self._url_order == "high-first"
        if queue in self._declared:
            return True
        if (now_s := time.monotonic()) >= self._cached_until_s:
            self._cached, self._cached_until_s = {}, now_s + CACHE_SECONDS
        if queue not in self._cached:
            self._cached[queue] = self._client.kv.get(KEY, field=queue, call_timeout=CALL_SECONDS) is not None
        return self._cached[queue]
