"""One call of a batch handler: decodes the items, and gives each its own result."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from tq.app.control import Fatal, mark_final
from tq.app.outcomes import decide
from tq.app.running import RunningTask
from tq.app.tasks.definition import Definition
from tq.app.values.stored import needs_download
from tq.app.values.transfer_time import at_once
from tq.messages import Delivery
from tq.worker.calls.envelope import pack_results, unpack_batch
from tq.worker.results import (
    DONE,
    AttemptResult,
    LargeResult,
    result_from_exception,
    result_from_value,
    upload_result,
)

_DONE = AttemptResult(DONE)


class BatchCall:
    """Decodes the items for one call of a batch handler, and gives each its result.

    values: the handler's argument. An item that cannot be decoded fails alone, and is left out.

    The constructor and `returned` block while they transfer offloaded values.
    """

    def __init__(
        self,
        definition: Definition,
        context: RunningTask,
        decode: Callable[[Definition, RunningTask, Delivery], tuple[list[object], dict[str, object]]],
    ) -> None:
        """Unpack the delivery: a packed batch, or one item that reached a fallback handler's session."""
        self._definition = definition
        self._context = context
        delivery = context.delivery
        items = unpack_batch(delivery.payload)
        self._is_packed = items is not None
        self._undecoded: dict[int, AttemptResult] = {}

        def decoded(position: int, item: Delivery) -> object:
            try:
                return self._sole_argument(*decode(definition, context, item))
            except Exception as error:  # noqa: BLE001  an application's decoder may raise anything
                self._undecoded[position] = result_from_exception(error, definition)
                return None

        numbered = list(enumerate(items or [delivery]))
        if needs_download(delivery.payload, definition):  # a batch of several has at most 8 MiB
            values = at_once([partial(decoded, *each) for each in numbered], 0)
        else:
            values = [decoded(*each) for each in numbered]
        self.values = [value for position, value in enumerate(values) if position not in self._undecoded]
        self._given = tuple(self.values)  # the handler may change its list
        self._count = len(self._given)

    def returned(self, value: Any) -> AttemptResult:
        if isinstance(value, BaseException):
            return self.raised(value)
        if value is None:
            return self._combine(_DONE, [result_from_value(self._definition, None)] * self._count)
        is_list = isinstance(value, Sequence) or hasattr(value, "__array__")
        if not is_list or isinstance(value, str | bytes | bytearray):
            return self._refuse(f"a {type(value).__name__}")
        if len(value) != self._count:
            return self._refuse(f"{len(value)} result{'' if len(value) == 1 else 's'}")
        failures: dict[int, AttemptResult] = {}  # an exception that stands for many items is formatted once
        results: list[AttemptResult | None] = []
        for each in list(value):
            if not isinstance(each, BaseException):
                results.append(result_from_value(self._definition, each))
                continue
            if id(each) not in failures:
                failures[id(each)] = result_from_exception(each, self._definition)
            results.append(failures[id(each)])
        if self._is_reordered() and len(set(results)) > 1:
            # The results may follow either order, and only the handler knows which.
            return self._fail_all(
                f"{self._definition.name} reordered its list in place, so its results may belong to other"
                " items; work on a copy, such as sorted(items), and return the results in the original order"
            )
        if self._definition.offload is not None:
            large = list({each for each in results if type(each) is LargeResult})
            uploads = [partial(upload_result, self._definition, each, self._context) for each in large]
            size = max((len(each.result) for each in large), default=0)
            stored = dict(zip(large, at_once(uploads, size), strict=True))
            results = [stored[each] if type(each) is LargeResult else each for each in results]
        return self._combine(_DONE, results)

    def raised(self, error: BaseException) -> AttemptResult:
        """Return the items' results after an exception.

        Snooze and RetryLater apply to all items. Any other exception may be the fault of one.
        """
        result = result_from_exception(error, self._definition)
        is_request = result.pause or not decide(error).is_unexpected
        return self._combine(result, [result if is_request else None] * self._count)

    def _is_reordered(self) -> bool:
        """Whether the handler's list holds the same objects as it did, in another order."""
        before, after = list(map(id, self._given)), list(map(id, self.values))
        return before != after and sorted(before) == sorted(after)

    def _sole_argument(self, args: list[object], kwargs: dict[str, object]) -> object:
        if (count := len(args) + len(kwargs)) != 1:
            raise mark_final(
                Fatal(f"{self._definition.name} is a batch handler, so a task has one argument, not {count}")
            )
        return args[0] if args else next(iter(kwargs.values()))

    def _refuse(self, returned: str) -> AttemptResult:
        items = f"{self._count} item{'' if self._count == 1 else 's'}"
        return self._fail_all(
            f"{self._definition.name} returned {returned} for {items}; a batch handler must return"
            " a list with one value or exception per item, in order, or None"
        )

    def _fail_all(self, problem: str) -> AttemptResult:
        """Fail every item for good.

        Neither retried nor split, like a result that cannot be serialized: the work may have been done.
        """
        result = result_from_exception(mark_final(Fatal(problem)))
        return self._combine(result, [result] * self._count)

    def _combine(self, overall: AttemptResult, results: list[AttemptResult | None]) -> AttemptResult:
        for position, result in sorted(self._undecoded.items()):
            results.insert(position, result)
        return pack_results(overall, results) if self._is_packed else results[0] or overall
