"""OpenTelemetry spans for submitting and running tasks, and for their steps.

- OpenTelemetry is optional. Unless the application has imported it, the cost is one `sys.modules` lookup.
- Other libraries import it too, so spans are also skipped when there is no tracer provider and no active
  trace. `is_tracing` runs for every task and must stay cheap.
- The trace context is stored in task metadata (see `trace_context`). It propagates even without an SDK.
- The application's global propagator adds its entries, such as baggage. W3C's are always written and take
  precedence, because the APIs, `ctx.trace` and older workers know only those.
- Spans contain names, ids and outcomes, but no payloads, results or error messages.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import cache, partial
from typing import TYPE_CHECKING

from tq.messages import Delivery
from tq.model import ids
from tq.model.metadata import PROPAGATED, with_entries
from tq.model.task import Cause, TaskSpec
from tq.telemetry.logs import get_logger
from tq.telemetry.trace_context import TRACEPARENT, TRACESTATE, trace_metadata, trace_of
from tq.version import VERSION

if TYPE_CHECKING:
    from opentelemetry.context import Context
    from opentelemetry.trace import Link, Span

SYSTEM = "tq"
_LIBRARY, _CONTEXTS = "opentelemetry.trace", "opentelemetry.context"
_BAGGAGE_LIBRARY, _BAGGAGE = "opentelemetry.baggage", "baggage"
_PROVIDER_VARIABLE = "OTEL_PYTHON_TRACER_PROVIDER"
_FAILURES = frozenset({Cause.ERROR, Cause.TIMEOUT, Cause.CRASH, Cause.FATAL})

type OutcomeRecorder = Callable[[int], None]
"""A function that records in the span the Cause with which an attempt ended."""
type _Raised = tuple[type[BaseException], Callable[[], str]]
_RAISED: ContextVar[list[_Raised] | None] = ContextVar("tq_raised", default=None)
"""What an attempt has raised, set inside its span."""


def is_tracing() -> bool:
    """Whether spans are being recorded, or there is an active trace or baggage to propagate."""
    trace = sys.modules.get(_LIBRARY)
    if trace is None:
        return _BAGGAGE_LIBRARY in sys.modules and _has_span_or_baggage()
    # The public get_tracer_provider() reads the environment on each call, which would dominate the cost.
    # Check the private variable first, and fall back to the public call if a release lacks it.
    if (getattr(trace, "_TRACER_PROVIDER", trace) is not None or _is_provider_named()) and _is_recorded():
        return True
    return bool(sys.modules[_CONTEXTS].get_current()) and _has_span_or_baggage()


@cache
def _is_provider_named() -> bool:
    """Whether the environment names a tracer provider. Read once."""
    return _PROVIDER_VARIABLE in os.environ


def _is_recorded() -> bool:
    from opentelemetry.trace import ProxyTracerProvider, get_tracer_provider

    return not isinstance(get_tracer_provider(), ProxyTracerProvider)


def _has_span_or_baggage() -> bool:
    from opentelemetry.baggage import get_all
    from opentelemetry.trace import get_current_span

    return get_current_span().get_span_context().is_valid or bool(get_all())


def submit_span(tasks: tuple[TaskSpec, ...]) -> AbstractContextManager[tuple[TaskSpec, ...]]:
    """Open a producer span and yield the tasks with its context in their metadata.

    A task that already has a trace context keeps it.
    """
    return _submit_span(tasks) if tasks and is_tracing() else nullcontext(tasks)


def run_span(
    delivery: Delivery, read_items: Callable[[bytes], Sequence[Delivery] | None] | None = None
) -> AbstractContextManager[OutcomeRecorder]:
    """Make a consumer span, a child of the submit span, current for one attempt.

    Yields a function that records the outcome. For a batch, `read_items` finds its items in the payload.
    """
    if (_LIBRARY in sys.modules or _BAGGAGE_LIBRARY in sys.modules) and (
        is_tracing() or trace_of(metadata := delivery.metadata) or {PROPAGATED, _BAGGAGE} & metadata.keys()
    ):
        return _run_span(delivery, (read_items(delivery.payload) or [delivery]) if read_items else ())
    return _NO_SPAN


@contextmanager
def _submit_span(tasks: tuple[TaskSpec, ...]) -> Iterator[tuple[TaskSpec, ...]]:
    from opentelemetry.trace import SpanKind, get_tracer
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    first = tasks[0]
    attributes: dict[str, str | int] = {
        "messaging.system": SYSTEM,
        "messaging.operation.name": "submit",
        "messaging.operation.type": "send",
        "messaging.destination.name": first.queue,
        "tq.task_type": first.task_type,
    }
    if len(tasks) == 1:
        attributes["messaging.message.id"] = ids.to_text(first.task_id)
    else:
        # A batch reports the queue and type of its first task.
        attributes["messaging.batch.message_count"] = len(tasks)
    tracer = get_tracer(SYSTEM, VERSION)
    with tracer.start_as_current_span(
        f"submit {first.task_type}" if all(each.task_type == first.task_type for each in tasks) else "submit",
        kind=SpanKind.PRODUCER,
        attributes=attributes,
        record_exception=False,
        set_status_on_exception=False,
    ) as span:
        carrier: dict[str, str] = {}
        TraceContextTextMapPropagator().inject(carrier)
        try:
            yield _with_trace(tasks, carrier, _propagated_entries())
        except Exception as error:
            _mark_failed(span, type(error).__qualname__)
            raise


def _propagated_entries() -> dict[str, str]:
    """Return the metadata that OpenTelemetry's global propagator adds, apart from the W3C trace."""
    carrier: dict[str, object] = {}
    try:
        from opentelemetry.propagate import inject

        inject(carrier)
    except Exception as error:  # noqa: BLE001  any propagator, or an unknown one in OTEL_PROPAGATORS
        _warn_about_propagator(type(error).__name__)
        return {}
    return {name: str(value) for name, value in carrier.items() if name not in (TRACEPARENT, TRACESTATE)}


def sender_context(metadata: Mapping[str, str]) -> Context:
    """Return the current context with the span and baggage of a task's sender. Needs OpenTelemetry."""
    from opentelemetry.trace import INVALID_SPAN, set_span_in_context
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    context = set_span_in_context(INVALID_SPAN)  # a task without a trace never joins the thread's
    if others := {name: text for name, text in metadata.items() if name not in (TRACEPARENT, TRACESTATE)}:
        try:
            from opentelemetry.propagate import extract

            context = extract(others | trace_of(metadata), context)
        except Exception as error:  # noqa: BLE001  as above
            _warn_about_propagator(type(error).__name__)
    return TraceContextTextMapPropagator().extract(trace_of(metadata), context)


@cache
def _warn_about_propagator(error_type: str) -> None:
    get_logger("task").warning(
        "propagator_failed",
        f"OpenTelemetry's global propagator raised {error_type}, so only the W3C trace context is passed on;"
        " check OTEL_PROPAGATORS and set_global_textmap",
    )


def with_trace_headers(
    tasks: Sequence[TaskSpec], traceparent: str | None, tracestate: str | None
) -> tuple[TaskSpec, ...]:
    """Copy a request's trace headers into the metadata of its tasks.

    A task that already has a trace context keeps it. Invalid headers are ignored, as the standard requires.
    """
    return _with_trace(tasks, trace_metadata(traceparent, tracestate), {})


def _with_trace(
    tasks: Sequence[TaskSpec], trace: dict[str, str], others: dict[str, str]
) -> tuple[TaskSpec, ...]:
    if not (tasks and (trace or others)):
        return tuple(tasks)
    shared = _with_its_trace(tasks[0]._replace(metadata={}), trace, others).metadata  # never mutated
    return tuple(
        _with_its_trace(task, trace, others) if task.metadata else task._replace(metadata=shared)
        for task in tasks
    )


def _with_its_trace(task: TaskSpec, trace: dict[str, str], others: dict[str, str]) -> TaskSpec:
    """Add the trace to a task's metadata.

    The task's own entries stay. If the others do not fit, it still gets the trace.
    """
    if TRACEPARENT in task.metadata:
        return task
    traced = with_entries(task, trace)
    added = {name: text for name, text in others.items() if name not in task.metadata}
    return with_entries(traced, added | {PROPAGATED: ",".join(added)}) if added else traced


@contextmanager
def _run_span(delivery: Delivery, items: Sequence[Delivery]) -> Iterator[OutcomeRecorder]:
    from opentelemetry.trace import SpanKind, get_tracer

    attributes: dict[str, str | int] = {
        "messaging.system": SYSTEM,
        "messaging.operation.name": "run",
        "messaging.operation.type": "process",
        "messaging.destination.name": delivery.queue,
        "messaging.message.id": ids.to_text(delivery.task_id),
        "tq.task_type": delivery.task_type,
        "tq.attempt": delivery.attempt,
    }
    if items:
        attributes["messaging.batch.message_count"] = len(items)
    tracer = get_tracer(SYSTEM, VERSION)
    with (
        _attached(sender_context(delivery.metadata)),
        tracer.start_as_current_span(
            f"run {delivery.task_type}",
            kind=SpanKind.CONSUMER,
            attributes=attributes,
            links=_links_to_senders(items) if items else (),
            record_exception=False,
            set_status_on_exception=False,
        ) as span,
    ):

        def ended(cause: int) -> None:
            outcome = Cause(cause).name.lower()
            span.set_attribute("tq.outcome", outcome)
            if cause in _FAILURES and raised:
                cls, frames = raised[-1]
                _mark_failed(span, cls.__qualname__)
                name = f"{cls.__module__}.{cls.__qualname__}".removeprefix("builtins.")
                span.add_event("exception", {"exception.type": name, "exception.stacktrace": frames()})
            elif cause in _FAILURES:
                _mark_failed(span, outcome)

        raised: list[_Raised] = []
        outer = _RAISED.set(raised)
        try:
            yield ended
        finally:
            with suppress(ValueError):  # closed by the garbage collector, in another context
                _RAISED.reset(outer)


def note_exception(cls: type[BaseException], frames: Callable[[], str]) -> None:
    """Record in the running attempt's span, if any, the exception that has failed it.

    `frames` is the traceback, without any message.
    """
    if (raised := _RAISED.get()) is not None:
        raised.append((cls, frames))


def is_run_traced() -> bool:
    """Whether the calling code is in an attempt that has a span."""
    return _RAISED.get() is not None


@contextmanager
def step_span(function: str, name: str) -> Iterator[Callable[[str], None]]:
    """Open the span of a step's function. The step's name often holds an item, so it does not name the span.

    Yields a function that marks it as failed, given the exception's class.
    """
    from opentelemetry.trace import get_tracer

    with get_tracer(SYSTEM, VERSION).start_as_current_span(
        f"step {function}",
        attributes={"tq.step": name},
        record_exception=False,
        set_status_on_exception=False,
    ) as span:
        yield partial(_mark_failed, span)


def _mark_failed(span: Span, error_type: str) -> None:
    from opentelemetry.trace import StatusCode

    span.set_attribute("error.type", error_type)
    span.set_status(StatusCode.ERROR, error_type)


def _links_to_senders(items: Sequence[Delivery]) -> list[Link]:
    """Return a link for each item that has a valid trace."""
    from opentelemetry.context import Context
    from opentelemetry.trace import Link, get_current_span
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    links, propagator = [], TraceContextTextMapPropagator()
    for item in items:
        sender = get_current_span(propagator.extract(trace_of(item.metadata), Context())).get_span_context()
        if sender.is_valid:
            links.append(Link(sender, {"messaging.message.id": ids.to_text(item.task_id)}))
    return links


@contextmanager
def _attached(context: Context) -> Iterator[None]:
    from opentelemetry.context import attach, detach

    token = attach(context)
    try:
        yield
    finally:
        detach(token)


def _ignore_outcome(_cause: int) -> None:
    """Discard the outcome when tracing is off."""


_NO_SPAN: AbstractContextManager[OutcomeRecorder] = nullcontext(_ignore_outcome)
"""The span of an attempt that is not traced. It is stateless, so all share it."""
