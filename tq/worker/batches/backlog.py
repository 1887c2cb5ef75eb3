"""The items that wait for their batch. Decides when a batch is due and what it contains."""

from collections import deque
from collections.abc import Container, Iterable
from math import inf

from tq.app.tasks.batch_policy import BatchPolicy
from tq.app.values.offload import offloaded_bytes
from tq.messages import Delivery
from tq.model.limits import BATCH_PAYLOAD_BYTES_MAX
from tq.model.payloads import OFFLOADED_PREFIX
from tq.worker.link.result_sender import LeaseKey
from tq.workflows.results import find_reference

ITEM_OVERHEAD_BYTES = 64
"""The bytes that are added to each batch item's size, for the other fields of its packed delivery."""


class Backlog:
    """The queue of items that wait to form a batch, bounded by its session's capacity.

    Times are monotonic.
    """

    def __init__(self, policy: BatchPolicy) -> None:
        self._policy = policy
        self._entries: deque[tuple[int, int, Delivery]] = deque()
        """The waiting items, each as (arrived_ms, bytes, item)."""
        self._bytes = 0
        self._flushed_ms = -1
        self._expires_ms: int | None = None
        """No item expires before this time."""

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, items: Iterable[Delivery], now_ms: int) -> None:
        for item in items:
            size = len(item.payload) + len(item.task_type) + len(item.queue) + ITEM_OVERHEAD_BYTES
            if OFFLOADED_PREFIX in item.payload:
                size += offloaded_bytes(item.payload)
            if (found := find_reference(item.payload)) is not None:
                size += found[0].size
            if item.metadata:
                size += sum([len(name.encode()) + len(text.encode()) for name, text in item.metadata.items()])
            self._entries.append((now_ms, size, item))
            self._bytes += size
            if item.expires_in_ms and (self._expires_ms or inf) > now_ms + item.expires_in_ms:
                self._expires_ms = now_ms + item.expires_in_ms

    def flush(self, now_ms: int) -> None:
        """Make the items that have arrived so far due now, without waiting for a full batch."""
        self._flushed_ms = now_ms

    @property
    def due_ms(self) -> int | None:
        """When the next batch is or was due. None if there are no items."""
        entries = self._entries
        if not entries:
            return None
        first_ms = entries[0][0]
        due_ms = first_ms + self._policy.wait_ms
        if first_ms <= self._flushed_ms:
            due_ms = min(due_ms, self._flushed_ms)
        if len(entries) >= self._policy.size or self._bytes >= BATCH_PAYLOAD_BYTES_MAX:
            due_ms = min(due_ms, entries[min(self._policy.size, len(entries)) - 1][0])
        return due_ms

    def take(self) -> list[Delivery]:
        """Remove and return the next batch. Its first item may exceed the limit on bytes."""
        entries, items, taken = self._entries, list[Delivery](), 0
        for _ in range(min(self._policy.size, len(entries))):
            if items and taken + entries[0][1] > BATCH_PAYLOAD_BYTES_MAX:
                break
            _, size, item = entries.popleft()
            items.append(item)
            taken += size
        self._bytes -= taken
        return items

    def remove(self, keys: Container[LeaseKey]) -> list[Delivery]:
        """Remove and return the items with these leases."""
        removed = [item for _, _, item in self._entries if (item.task_id, item.token) in keys]
        self._entries = deque(each for each in self._entries if (each[2].task_id, each[2].token) not in keys)
        self._bytes = sum(size for _, size, _ in self._entries)
        return removed

    def remove_expired(self, now_ms: int) -> list[Delivery]:
        """Remove and return the items that may no longer start."""
        if self._expires_ms is None or now_ms < self._expires_ms:
            return []
        expiries = {
            (item.task_id, item.token): arrived_ms + item.expires_in_ms
            for arrived_ms, _, item in self._entries
            if item.expires_in_ms
        }
        self._expires_ms = min((at_ms for at_ms in expiries.values() if at_ms > now_ms), default=None)
        return self.remove({key for key, at_ms in expiries.items() if at_ms <= now_ms})

    def clear(self) -> list[Delivery]:
        """Remove and return all items."""
        items = [item for _, _, item in self._entries]
        self._entries.clear()
        self._bytes = 0
        return items
