"""Calls a step's function for an application that uses OpenTelemetry or a database."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

from tq.app.open_transactions import noting_uncommitted, roll_back
from tq.app.steps.keys import function_name, refusal
from tq.app.steps.run.operations import AsyncOperation, Operation
from tq.app.steps.saved.values import SavedValues
from tq.app.values.classes import ValueTypes
from tq.errors import BadRequest, TqError
from tq.telemetry.tracing import is_run_traced, step_span

UNCOMMITTED_WRITES = (
    "its function has left uncommitted writes, which a wait or a failure would lose;"
    " commit inside the function, or use once.step"
)


async def observed_call(
    op: Operation,
    function: Callable[..., Any],
    args: Sequence[object],
    kwargs: Any,
    connections: Sequence[object],
    is_transaction: bool,
) -> Any:
    """Call a step's function with tracing, and watch its writes unless `is_transaction`.

    connections: those of database drivers among its inputs.
    """
    writers: list[Any] = []
    mark_failed = None
    observers = ExitStack()  # it is not told of an exception, because contextlib would assign to a frozen one
    try:
        if is_run_traced():
            mark_failed = observers.enter_context(
                step_span(function_name(function) or "<lambda>", op.key.name)
            )
        owns_thread = not isinstance(op, AsyncOperation)
        writers = observers.enter_context(
            noting_uncommitted(connections, op.is_shared, owns_thread=owns_thread)
        )
        value = await op.call(function, args, kwargs)
    except Exception as error:
        if mark_failed is not None:
            mark_failed(type(error).__qualname__)
        raise
    finally:
        observers.close()
    op.has_uncommitted_writes = bool(writers) and not is_transaction
    if op.has_uncommitted_writes:
        roll_back(writers)  # the next task on this thread could commit them
    return value


def pack_outcome(
    op: Operation, values: SavedValues, result: object, types: ValueTypes
) -> tuple[bytes, bytes]:
    """Serialize a step's result with its changes, unless its function has left uncommitted writes."""
    try:
        if op.has_uncommitted_writes:
            raise BadRequest(UNCOMMITTED_WRITES)
        return values.pack(result, types, "the result", around=op.changes and op.changes.around)
    except TqError as error:
        raise refusal(op.key, error) from error
