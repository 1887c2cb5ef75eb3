"""Splits a batch that keeps failing, so that only its bad items become dead letters. It does no I/O.

1. When a call fails as a whole, an item gets that failure only if it ran alone, or if this is its first
   failure and it will be retried. The others run again at once, in the same attempt.
2. They run in parts, one after another. A part is half as large after a failure, and twice after a success.
3. If FAILED_ALONE_MAX items in a row fail alone, it is taken for an outage. The items that will be retried
   then get their failure, and only the others go on.
4. An item that allows no retry gets the first failure that it takes part in, unless the handler has asked
   for splits. A crash is the exception, because that repeats any task.

One attempt of n items takes at most 2n + log n calls (base 2, rounded up). If every call fails, it takes one
the first time, at most 3 + log n while retries are left, and n + log n the last time. No rule could take
fewer than n then, because any item may be the only good one.
"""

from collections.abc import Container, Iterator, Sequence

from tq.messages import Delivery
from tq.worker.link.result_sender import LeaseKey
from tq.worker.results import CRASH, ERROR, FATAL, TIMEOUT, AttemptResult, truncate_error

FAILED_ALONE_MAX = 3
_NOT_SPLIT = (
    "Another item of this batch may be the cause. With max_retries=0, the handler is not called again;"
    " if that is safe, pass split=True to @app.batch, and only the bad items fail."
)


class BatchSplitter:
    """Runs one batch in ever smaller parts, until each item has a result.

    Calls of `take` and `record` alternate.
    """

    def __init__(self, items: list[Delivery], split: bool | None = None) -> None:
        """Take the items of a batch. split: the option of `App.batch`."""
        self._waiting = items
        self._split = split
        self._size = len(items)
        self._failures: dict[bytes, AttemptResult] = {}
        """By task id, the last failure in which a waiting item took part."""
        self._failed_alone = 0
        self._takes_last = False
        """Whether the next part is taken from the end of the batch.

        That flips after a bad item, so that neighbouring bad items are not taken for an outage.
        """
        self.part: list[Delivery] = []
        """The items of the call that is running."""

    def __len__(self) -> int:
        return len(self._waiting)

    def __iter__(self) -> Iterator[Delivery]:
        """Yield the items that wait for a call."""
        return iter(self._waiting)

    def take(self) -> list[Delivery]:
        """Return the items of the next call."""
        ends = slice(-self._size, None) if self._takes_last else slice(self._size)
        self.part = self._waiting[ends]
        del self._waiting[ends]
        return self.part

    def record(
        self, results: Sequence[AttemptResult | None], shared: AttemptResult
    ) -> list[tuple[Delivery, AttemptResult]]:
        """Record a call's results, and return the items to settle. An item without a result gets `shared`."""
        part, self.part = self.part, []
        has_failed = shared.cause in (ERROR, FATAL, TIMEOUT, CRASH) and None in results
        settled, suspects = [], []
        for item, own in zip(part, results, strict=True):
            may_split = own is None and has_failed and len(part) > 1 and self._split is not False
            if not (may_split and _is_suspect(item, shared)):
                settled.append((item, own or shared))
            elif self._split or item.max_retries or shared.cause == CRASH:
                suspects.append(item)
                self._failures[item.task_id] = shared
            else:
                settled.append(
                    (item, shared._replace(error=truncate_error(f"{shared.error}\n\n{_NOT_SPLIT}")))
                )
        self._waiting = self._waiting + suspects if self._takes_last else suspects + self._waiting
        if not has_failed:
            self._size, self._failed_alone = 2 * len(part), 0
        elif len(part) > 1:
            self._size = (len(part) + 1) // 2
        else:
            self._size, self._takes_last = 1, not self._takes_last
            self._failed_alone += 1
            if self._failed_alone == FAILED_ALONE_MAX:
                settled += self._give_up()
        return settled

    def remove(self, keys: Container[LeaseKey]) -> list[Delivery]:
        """Remove and return the waiting items with these leases."""
        removed = [item for item in self._waiting if (item.task_id, item.token) in keys]
        self._waiting = [item for item in self._waiting if (item.task_id, item.token) not in keys]
        return removed

    def clear(self) -> list[Delivery]:
        """Remove and return all waiting items."""
        items, self._waiting = self._waiting, []
        return items

    def _give_up(self) -> list[tuple[Delivery, AttemptResult]]:
        failures = [(item, self._failures[item.task_id]) for item in self._waiting]
        self._waiting = [item for item, failure in failures if _must_fail_alone(item, failure)]
        return [(item, failure) for item, failure in failures if not _must_fail_alone(item, failure)]


def _is_suspect(item: Delivery, failure: AttemptResult) -> bool:
    return _count_failures(item) > 0 or _must_fail_alone(item, failure)


def _must_fail_alone(item: Delivery, failure: AttemptResult) -> bool:
    """Whether an item must be retried alone first, because this failure is a crash or would dead-letter
    it.
    """
    return failure.cause in (FATAL, CRASH) or _count_failures(item) >= item.max_retries


def _count_failures(item: Delivery) -> int:
    return item.attempt - 1 if item.failures < 0 else item.failures
