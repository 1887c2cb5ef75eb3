"""OpenTelemetry spans, and their absence when tracing is off."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from opentelemetry import baggage, propagate, trace
from opentelemetry.context import attach, detach
from opentelemetry.propagators.textmap import TextMapPropagator
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.id_generator import IdGenerator
from opentelemetry.trace import NonRecordingSpan, SpanContext, SpanKind, StatusCode, TraceFlags

from lab.processes import broker_address
from tests.integration.worker.harness import running_worker
from tests.support.brokers import start_broker
from tests.support.logged import logged
from tests.support.traces import PARENT
from tq import AsyncClient, QueueFull, current
from tq.app.app import App
from tq.app.values.serialization import pack_arguments
from tq.broker.stackduck.model.tasks import job_of_task
from tq.dialling.selector import parse_addresses
from tq.messages import Delivery
from tq.model.ids import new_id, to_text
from tq.model.task import METADATA_BYTES_MAX, Cause, TaskSpec
from tq.telemetry import tracing
from tq.telemetry.tracing import is_tracing, run_span, submit_span
from tq.worker.link.connection import ConnectOptions
from tq.worker.runtime import Worker, WorkerOptions

TRACE_ID, SPAN_ID = 0x4BF92F3577B34DA6A3CE929D0E0E4736, 0x00F067AA0BA902B7
SECRET = "s3cret"
NO_ARGUMENTS = pack_arguments((), {}, of="test")


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> Iterator[InMemorySpanExporter]:
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    # The library lets a program set it once only.
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
    yield exporter
    provider.shutdown()


def spec(**fields: object) -> TaskSpec:
    return TaskSpec(new_id(), "mail", SECRET.encode())._replace(**fields)


def delivery(metadata: dict[str, str]) -> Delivery:
    return Delivery(new_id(), 7, "mail", SECRET.encode(), 2, 1_000, "q", 150, 0, 3, metadata)


def only(spans: InMemorySpanExporter) -> ReadableSpan:
    [span] = spans.get_finished_spans()
    return span


# ---------------------------------------------------------------- submitting


def test_import_without_a_provider_creates_no_spans(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """redis-py imports OpenTelemetry, and an unrecorded span costs 28 us per submit."""
    asked: list[str] = []
    monkeypatch.setattr(trace, "get_tracer", lambda name, version: asked.append(name))
    task, delivered = spec(), delivery({})
    with submit_span((task,)) as tasks, run_span(delivered) as ended:
        ended(Cause.DONE)
    assert (tasks, asked) == ((task,), [])


def test_a_workflow_shares_one_trace_and_a_suspension_is_no_error(spans, tq_app) -> None:
    app = App("nowhere.invalid:1")
    child = app.task(name="child")(lambda: 1)
    parent = app.task(name="parent")(lambda: current().call("child", child.s()))
    failing = app.task(name="failing", max_retries=0)(lambda: 1 / 0)

    (parent.s() | failing.si()).on_error(child.si()).send()
    tq_app.drain()

    finished = spans.get_finished_spans()
    runs = [
        (span.attributes["tq.outcome"], span.status.is_ok) for span in finished if span.name[:4] == "run "
    ]
    assert runs == [("snoozed", True), ("done", True), ("done", True), ("error", False), ("done", True)]
    assert len({span.context.trace_id for span in finished}) == 1


def test_a_provider_named_by_the_environment_records_from_the_first_submit_on() -> None:
    """The library creates this provider lazily, so tq must ask for it."""
    code = """
import opentelemetry.trace as trace
from tq.telemetry.tracing import submit_span
from tq.model.task import TaskSpec
with submit_span((TaskSpec(b"0" * 16, "t"),)) as [sent]:
    assert "traceparent" in sent.metadata
assert type(trace.get_tracer_provider()).__module__.startswith("opentelemetry.sdk")
"""
    named = {**os.environ, "OTEL_PYTHON_TRACER_PROVIDER": "sdk_tracer_provider"}
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60, env=named)


def test_provider_is_found_without_the_private_variable(
    spans: InMemorySpanExporter, monkeypatch: pytest.MonkeyPatch
) -> None:
    provider = trace.get_tracer_provider()
    monkeypatch.delattr(trace, "_TRACER_PROVIDER")
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    assert is_tracing()
    monkeypatch.setattr(trace, "get_tracer_provider", trace.ProxyTracerProvider)
    assert not is_tracing()


def test_a_submit_is_a_producer_span_whose_trace_goes_with_the_task(spans: InMemorySpanExporter) -> None:
    task = spec(metadata={"user": "7"})
    with trace.get_tracer("test").start_as_current_span("request") as around, submit_span((task,)) as sent:
        pass

    span = spans.get_finished_spans()[0]
    assert (span.name, span.kind) == ("submit mail", SpanKind.PRODUCER)
    assert span.parent == around.get_span_context()
    assert span.attributes == {
        "messaging.system": "tq",
        "messaging.operation.name": "submit",
        "messaging.operation.type": "send",
        "messaging.destination.name": "default",
        "messaging.message.id": to_text(task.task_id),
        "tq.task_type": "mail",
    }
    context = span.get_span_context()
    assert context is not None
    carried = f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"
    assert sent[0].metadata == {"user": "7", "traceparent": carried}
    assert task.metadata == {"user": "7"}


def test_a_batch_is_one_span(spans: InMemorySpanExporter) -> None:
    with submit_span((spec(), spec())) as sent:
        pass

    attributes = only(spans).attributes
    assert attributes is not None
    assert attributes["messaging.batch.message_count"] == 2
    assert len({task.metadata["traceparent"] for task in sent}) == 1


def test_a_task_with_a_trace_of_its_own_keeps_it(spans: InMemorySpanExporter) -> None:
    with submit_span((spec(metadata={"traceparent": PARENT}),)) as sent:
        pass

    assert sent[0].metadata == {"traceparent": PARENT}


def test_a_trace_never_makes_metadata_too_large(spans: InMemorySpanExporter) -> None:
    task = spec(metadata={"large": "x" * (METADATA_BYTES_MAX - 20)})
    with submit_span((task,)) as sent:
        pass

    assert sent[0] is task


def test_with_the_api_alone_the_callers_context_is_passed_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", trace.NoOpTracerProvider())
    remote = NonRecordingSpan(SpanContext(TRACE_ID, SPAN_ID, is_remote=True, trace_flags=TraceFlags(1)))
    with trace.use_span(remote), submit_span((spec(),)) as sent:
        pass
    with submit_span((spec(),)) as untraced:
        pass

    assert sent[0].metadata == {"traceparent": PARENT}
    assert untraced[0].metadata == {}


# ---------------------------------------------------------------- running


def test_an_attempt_is_a_consumer_span_under_the_one_that_submitted_it(spans: InMemorySpanExporter) -> None:
    task = delivery({"traceparent": PARENT, "tracestate": "a=1"})
    with run_span(task) as ended:
        with trace.get_tracer("test").start_as_current_span("inside"):
            pass
        ended(int(Cause.DONE))

    inside, span = spans.get_finished_spans()
    assert (span.name, span.kind) == ("run mail", SpanKind.CONSUMER)
    assert span.parent is not None
    assert (span.parent.trace_id, span.parent.span_id) == (TRACE_ID, SPAN_ID)
    assert span.parent.trace_state.to_header() == "a=1"
    assert inside.parent == span.get_span_context()
    assert span.status.status_code is StatusCode.UNSET
    assert span.attributes == {
        "messaging.system": "tq",
        "messaging.operation.name": "run",
        "messaging.operation.type": "process",
        "messaging.destination.name": "q",
        "messaging.message.id": to_text(task.task_id),
        "tq.task_type": "mail",
        "tq.attempt": 2,
        "tq.outcome": "done",
    }


@pytest.mark.parametrize("is_async", [False, True])
def test_a_batch_links_to_the_sender_of_each_item(spans, tq_app, is_async):
    async def on_loop(numbers):
        pass

    write = App().batch(name="write")(on_loop if is_async else lambda numbers: None)
    handles = [write.send(number) for number in range(3)]
    write.options(metadata={"traceparent": "garbage"}).send(3)
    tq_app.drain()

    *submits, run = spans.get_finished_spans()
    assert run.attributes["messaging.batch.message_count"] == 4
    assert [(link.context.span_id, link.attributes["messaging.message.id"]) for link in run.links] == [
        (submit.context.span_id, handle.id) for submit, handle in zip(submits[:3], handles, strict=True)
    ]


@pytest.mark.parametrize("metadata", [{}, {"traceparent": "garbage"}], ids=["none", "garbage"])
def test_a_task_without_a_good_trace_begins_one(
    spans: InMemorySpanExporter, metadata: dict[str, str]
) -> None:
    with trace.get_tracer("test").start_as_current_span("around"), run_span(delivery(metadata)):
        pass

    assert spans.get_finished_spans()[0].parent is None


async def test_a_failed_attempt_is_an_error_without_its_text(spans: InMemorySpanExporter) -> None:
    app = App()

    @app.task(name="mail", kind="thread")
    def mail() -> None:
        raise ValueError(SECRET)

    async with running_worker(app) as it:
        outcome = await it.broker.settlement(it.broker.submit("mail", NO_ARGUMENTS))
        assert outcome.cause == Cause.ERROR
    span = only(spans)
    assert span.status.status_code is StatusCode.ERROR
    assert span.attributes is not None
    (event,) = span.events
    assert span.attributes["error.type"] == event.attributes["exception.type"] == "ValueError"
    assert event.name == "exception" and "in mail" in event.attributes["exception.stacktrace"]
    assert SECRET not in span.to_json()


@pytest.mark.parametrize("is_async", [False, True])
def test_a_step_has_a_span_only_when_its_function_runs(spans, tq_app, is_async):
    failures = [dataclass(frozen=True)(type("Frozen", (Exception,), {}))()]

    def charge():
        with trace.get_tracer("test").start_as_current_span("inside"):
            pass
        if failures:
            raise failures.pop()

    def order():
        current().step("charge 7", charge)
        current().sleep("replay", 1)

    async def aorder():
        await current().astep("charge 7", charge)
        await current().asleep("replay", 1)

    tq_app.finish(App().task(name="order")(aorder if is_async else order).send())

    finished = spans.get_finished_spans()
    names = {span.context.span_id: span.name for span in finished}
    steps = [span for span in finished if span.name.startswith("step ")]
    assert [(span.name, span.attributes.get("error.type")) for span in steps] == [
        ("step charge", "Frozen"),
        ("step charge", None),
    ]
    assert {(names[span.parent.span_id], span.attributes["tq.step"]) for span in steps} == {
        ("run order", "charge 7")
    }
    assert {names[span.parent.span_id] for span in finished if span.name == "inside"} == {"step charge"}
    assert not any(SECRET in span.to_json() for span in finished)


def test_escaping_exception_leaves_no_message_in_the_span(spans: InMemorySpanExporter) -> None:
    with pytest.raises(ValueError, match=SECRET), run_span(delivery({})):
        raise ValueError(SECRET)

    assert only(spans).name == "run mail"
    assert SECRET not in only(spans).to_json()


class _Broken(IdGenerator):
    """The SDK catches the errors of a span processor, but not these."""

    def generate_trace_id(self) -> int:
        return 1

    def generate_span_id(self) -> int:
        raise RuntimeError("a tracer that fails")


async def test_a_tracer_that_fails_costs_no_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", TracerProvider(id_generator=_Broken()))

    app = App()

    @app.task(name="mail")
    async def mail() -> None: ...

    async with running_worker(app, WorkerOptions(concurrency=1)) as it:
        for _ in range(2):
            outcome = await it.broker.settlement(it.broker.submit("mail", NO_ARGUMENTS))
            assert "a tracer that fails" in outcome.error


# ---------------------------------------------------------------- from end to end


async def test_one_trace_leads_from_the_caller_through_the_broker_into_the_handler(
    spans: InMemorySpanExporter, tmp_path: Path
) -> None:
    seen: list[dict[str, str]] = []
    app = App()

    @app.handler("mail")
    async def mail(payload: bytes) -> bytes:
        seen.append(current().trace)
        return payload

    with start_broker(tmp_path) as broker:
        address = broker_address(broker)
        worker = Worker(app, WorkerOptions(), ConnectOptions(parse_addresses(address), "", None))
        async with AsyncClient(address) as client:
            working = asyncio.create_task(worker.run())
            with trace.get_tracer("test").start_as_current_span("request"):
                task_id = await client.submit_task("mail", b"x")
            await client.wait_for_result(task_id, timeout=30)
            worker.drain()
            await working
    by_name = {span.name: span for span in spans.get_finished_spans()}
    submit, attempt = by_name["submit mail"], by_name["run mail"]
    assert submit.parent == by_name["request"].get_span_context()
    assert attempt.parent is not None
    context = submit.get_span_context()
    assert context is not None
    assert (attempt.parent.trace_id, attempt.parent.span_id) == (context.trace_id, context.span_id)
    assert seen == [
        {"traceparent": f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"}
    ]


def test_a_program_that_does_not_use_it_does_not_load_it() -> None:
    code = """
import sys
from tq.telemetry.tracing import is_tracing, run_span, submit_span
from tq.model.task import TaskSpec
task = TaskSpec(b"0" * 16, "t")
with submit_span((task,)) as sent, run_span(None) as ended:
    ended(0)
assert sent == (task,)
import tq.client.sync.client, tq.client.aio.client, tq.worker.runtime
assert not [name for name in sys.modules if name.startswith(("opentelemetry", "prometheus_client"))]
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


def test_a_rejected_submit_has_the_error_type_but_not_the_message(spans: InMemorySpanExporter) -> None:
    with pytest.raises(QueueFull), submit_span((spec(),)):
        raise QueueFull(SECRET)

    span = only(spans)
    assert (span.status.status_code, span.attributes["error.type"]) == (StatusCode.ERROR, "QueueFull")
    assert SECRET not in span.to_json()


# ---------------------------------------------------------------- the global propagator


class OwnPropagator(TextMapPropagator):
    """Carries the span in one header, as B3 does."""

    fields = frozenset({"x-span"})

    def inject(self, carrier, context=None, setter=None):
        span = trace.get_current_span(context).get_span_context()
        carrier["x-span"] = f"{span.trace_id}-{span.span_id}"

    def extract(self, carrier, context=None, getter=None):
        span = SpanContext(*map(int, carrier["x-span"].split("-")), True, TraceFlags(1))
        return trace.set_span_in_context(NonRecordingSpan(span), context)


@pytest.fixture
def use_propagator():
    before = propagate.get_global_textmap()
    yield propagate.set_global_textmap
    propagate.set_global_textmap(before)


@contextmanager
def carrying(**entries):
    context = None
    for name, value in entries.items():
        context = baggage.set_baggage(name, value, context)
    token = attach(context)
    try:
        yield
    finally:
        detach(token)


@pytest.mark.parametrize("is_recorded", [True, False])
def test_baggage_reaches_a_task_and_its_children_but_not_their_metadata(request, tq_app, is_recorded):
    if is_recorded:
        request.getfixturevalue("spans")
    app = App("nowhere.invalid:1")

    @app.task
    def child():
        return dict(baggage.get_all()), current().metadata.keys() <= {"traceparent"}

    @app.task
    def parent():
        with carrying(stage="second"):
            return current().call("child", child.s())

    with carrying(tenant="acme", stage="first"):
        handle = parent.send()

    assert list(tq_app.finish(handle)) == [{"tenant": "acme", "stage": "second"}, True]
    assert not baggage.get_all()


def test_own_propagator_works_beside_the_w3c_trace(spans, use_propagator):
    use_propagator(OwnPropagator())
    with submit_span((spec(),)) as [sent]:
        pass
    own, w3c = ({name: sent.metadata[name]} for name in ("x-span", "traceparent"))

    for metadata in (own, w3c, w3c | {"x-span": "1-1"}):
        with run_span(delivery(metadata)):
            pass

    submitted, *runs = spans.get_finished_spans()
    assert [run.parent.span_id for run in runs] == [submitted.context.span_id] * 3


def test_failing_propagator_costs_a_warning_and_keeps_the_trace(spans, use_propagator):
    use_propagator(None)
    tracing._warn_about_propagator.cache_clear()

    with (
        logged("warning") as log,
        submit_span((spec(metadata={"user": "7"}),)) as [sent],
        run_span(delivery(sent.metadata)),
    ):
        pass

    run, submitted = spans.get_finished_spans()
    assert run.parent.span_id == submitted.context.span_id
    assert log.text.count("check OTEL_PROPAGATORS") == 1


def test_baggage_gives_way_to_the_tasks_own_metadata_and_to_the_trace(spans):
    own, large = {"baggage": "suitcase"}, {"large": "x" * (METADATA_BYTES_MAX - 200)}

    with carrying(tenant="a" * 300), submit_span((spec(metadata=own), spec(metadata=large))) as sent:
        pass

    assert sent[0].metadata["baggage"] == "suitcase"
    assert [task.metadata.keys() - {"traceparent"} for task in sent] == [{"baggage"}, {"large"}]


def test_baggage_needs_neither_a_trace_nor_the_tracing_api(tq_app, monkeypatch):
    app = App("nowhere.invalid:1")
    tenant = app.task(name="tenant")(lambda: baggage.get_baggage("tenant"))
    assert tq_app.finish(tenant.options(metadata={"baggage": "tenant=rest"}).send()) == "rest"

    monkeypatch.setattr(tracing, "_LIBRARY", "not imported")
    with carrying(tenant="acme"):
        handle = tenant.send()
    assert tq_app.finish(handle) == "acme"


def test_stackduck_accepts_a_task_with_baggage(spans):
    task = spec()
    with carrying(tenant="acme"), submit_span((task,)) as [sent]:
        assert sent.metadata["baggage"] == "tenant=acme"
        assert job_of_task(sent, 0) == job_of_task(task, 0)
