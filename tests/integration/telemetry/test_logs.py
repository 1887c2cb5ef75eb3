"""Broker and worker log events, redaction and throttling."""

from pathlib import Path

import pytest

from lab.processes import broker_address, start_worker
from tests.integration.broker.engine.harness import Engine, FakePeer, running_engine, spec
from tests.integration.worker.harness import running_worker
from tests.support.brokers import start_broker
from tests.support.logged import Logged, logged
from tq import Client, Task
from tq.app.app import App
from tq.app.values.serialization import pack_arguments
from tq.errors import TqError
from tq.messages import Deregister, SetCapacity, Settle, SettleItem, Submit
from tq.model.ids import to_text
from tq.model.task import Cause
from tq.telemetry.logs import KINDS_MAX, LINES_MAX, WINDOW_MS, LogThrottle, get_logger
from tq.worker.runtime import WorkerOptions

SECRET = "s3cret-payload"
LEADING = ["timestamp", "level", "message", "event", "component"]


# Throttling


def test_the_first_lines_of_an_event_are_written_and_the_rest_is_counted() -> None:
    with logged() as kept:
        flood = LogThrottle(get_logger("test"), 0)
        let = [flood.allows("error", "e", f"t{number % 2}") for number in range(LINES_MAX + 5)]
        other = flood.allows("warning", "w", "t0")
        flood.tick(WINDOW_MS - 1)
        assert kept.lines() == []
        flood.tick(WINDOW_MS)

    assert let == [True] * LINES_MAX + [False] * 5
    assert other
    [line] = kept.lines("lines_withheld")
    assert (line["level"], line["withheld"], line["count"]) == ("error", "e", 5)
    assert line["kinds"] == {"t0": 3, "t1": 2}


def test_a_new_window_lets_lines_through_again() -> None:
    flood = LogThrottle(get_logger("test"), 0)
    for _ in range(LINES_MAX):
        flood.allows("warning", "e", "t")
    assert not flood.allows("warning", "e", "t")
    with logged():
        flood.tick(WINDOW_MS)

    assert flood.allows("warning", "e", "t")


def test_excess_kinds_are_counted_as_other() -> None:
    with logged() as kept:
        flood = LogThrottle(get_logger("test"), 0)
        for number in range(LINES_MAX + 10 * KINDS_MAX):
            flood.allows("warning", "e", f"t{number}")
        flood.tick(WINDOW_MS)

    [line] = kept.lines("lines_withheld")
    assert line["count"] == 10 * KINDS_MAX
    assert len(line["kinds"]) == KINDS_MAX + 1
    assert line["kinds"]["other"] == 9 * KINDS_MAX


# Broker


async def settle(engine: Engine, worker: FakePeer, cause: Cause) -> str:
    [delivery] = await worker.delivered(1)
    error = f"ValueError: {SECRET}" if cause is not Cause.DONE else ""
    await engine.call(Settle((SettleItem(delivery.task_id, delivery.token, int(cause), b"", error),)), worker)
    return to_text(delivery.task_id)


def only(kept: Logged, event: str) -> dict[str, object]:
    [line] = kept.lines(event)
    assert list(line)[:5] == LEADING
    return line


async def test_dead_letter_logs_an_error_without_the_payload() -> None:
    with logged() as kept:
        async with running_engine() as engine:
            await engine.submit(spec(payload=SECRET.encode(), max_retries=0))
            worker = await engine.worker()
            engine.clock.advance(70)
            task_id = await settle(engine, worker, Cause.ERROR)

    line = only(kept, "task_failed")
    assert line["level"] == "error"
    assert {name: line[name] for name in ("task_id", "worker_id", "cause", "attempt", "task_type")} == {
        "task_id": task_id,
        "worker_id": "w1",
        "cause": "error",
        "attempt": 1,
        "task_type": "echo",
    }
    assert line["component"] == "broker"
    assert SECRET not in kept.text


async def test_an_attempt_that_is_tried_again_is_a_warning() -> None:
    with logged() as kept:
        async with running_engine() as engine:
            await engine.submit(spec(max_retries=1))
            worker = await engine.worker()
            engine.clock.advance(70)
            await settle(engine, worker, Cause.TIMEOUT)

    line = only(kept, "task_retried")
    assert (line["level"], line["cause"], line["duration_ms"]) == ("warning", "timeout", 70)
    assert isinstance(line["delay_ms"], int)
    assert line["delay_ms"] > 0
    assert kept.lines("task_failed") == []


@pytest.mark.parametrize("cause", [Cause.DONE, Cause.RELEASED, Cause.SNOOZED, Cause.CANCELLED])
async def test_intended_outcomes_log_nothing(cause: Cause) -> None:
    with logged() as kept:
        async with running_engine() as engine:
            worker = await engine.worker()
            await engine.submit(spec())
            await settle(engine, worker, cause)

    assert {line["event"] for line in kept.lines()} == {"worker_registered"}


async def test_a_task_that_took_more_than_ten_seconds_is_a_warning() -> None:
    with logged() as kept:
        async with running_engine() as engine:
            worker = await engine.worker(capacity=2)
            for ms in (10_000, 10_001):
                await engine.submit(spec())
                engine.clock.advance(ms)
                await settle(engine, worker, Cause.DONE)

    line = only(kept, "task_slow")
    assert (line["level"], line["duration_ms"], line["worker_id"]) == ("warning", 10_001, "w1")


async def test_failed_dependency_is_logged() -> None:
    with logged() as kept:
        async with running_engine() as engine:
            [first] = await engine.submit(spec(max_retries=0))
            [second] = await engine.submit(spec(dependencies=(first,)))
            worker = await engine.worker()
            await settle(engine, worker, Cause.ERROR)
            second = to_text(second)

    lines = kept.lines("task_failed")
    assert [line["task_id"] == second for line in lines] == [False, True]
    assert "dependency" in lines[1]["message"]


async def test_worker_lifecycle_is_logged_and_loss_is_an_error() -> None:
    with logged() as kept:
        async with running_engine() as engine:
            worker = await engine.worker()
            await engine.call(SetCapacity(0), worker)
            await engine.call(Deregister(), worker)
            lost = await engine.worker()
            await engine.submit(spec())
            await lost.delivered(1)
            engine.backend.disconnected(lost)
            engine.clock.advance(6_000)
            engine.backend.default._sweep()
            await engine.submit(spec())

    matching = [(line["level"], line["event"]) for line in kept.lines() if line["event"].startswith("worker")]
    assert matching == [
        ("info", "worker_registered"),
        ("info", "worker_draining"),
        ("info", "worker_gone"),
        ("info", "worker_registered"),
        ("warning", "worker_disconnected"),
        ("error", "worker_lost"),
    ]
    assert kept.lines("worker_lost")[0]["tasks"] == 1
    assert only(kept, "task_retried")["cause"] == "lease_lost"


async def test_ten_thousand_failures_are_a_few_lines() -> None:
    count = 10_000

    with logged() as kept:
        async with running_engine() as engine:
            await engine.call(Submit(tuple(spec(max_retries=0) for _ in range(count))))
            worker = await engine.worker(capacity=count)
            deliveries = await worker.delivered(count)
            items = tuple(SettleItem(each.task_id, each.token, int(Cause.ERROR)) for each in deliveries)
            await engine.call(Settle(items), worker)
            engine.clock.advance(1_000)
            engine.backend.default._task_log.flush_suppressed()

    assert len(kept.lines("task_failed")) == LINES_MAX
    [rest] = kept.lines("lines_withheld")
    assert (rest["level"], rest["withheld"], rest["count"]) == ("error", "task_failed", count - LINES_MAX)


# Worker


def failing_app() -> App:
    app = App()

    @app.handler("fail")
    async def fail(payload: bytes) -> bytes:
        raise ValueError(payload.decode())

    return app


@pytest.mark.parametrize(("attempt", "level"), [(1, "warning"), (4, "error")])
async def test_worker_logs_the_exception_type_but_not_its_message(attempt: int, level: str) -> None:
    with logged() as kept:
        async with running_worker(failing_app(), WorkerOptions(worker_id="w7")) as it:
            await it.broker.settlement(it.broker.submit("fail", SECRET.encode(), attempt=attempt))

    line = only(kept, "task_failed")
    assert (line["level"], line["message"], line["worker_id"]) == (level, "fail raised: ValueError", "w7")
    assert {"task_id", "duration_ms", "attempt"} <= line.keys()
    assert SECRET not in kept.text


async def test_a_handler_that_always_fails_does_not_flood_the_workers_log() -> None:
    with logged() as kept:
        async with running_worker(failing_app(), WorkerOptions(concurrency=50)) as it:
            for key in [it.broker.submit("fail", b"x") for _ in range(500)]:
                await it.broker.settlement(key)

    windows = 1 + len(kept.lines("lines_withheld"))
    assert LINES_MAX <= len(kept.lines("task_failed")) <= LINES_MAX * windows


async def test_payloads_that_no_handler_can_read_stay_out_of_the_log() -> None:
    app = App()

    @app.task(name="mail")
    def mail(to: str) -> None: ...

    with logged() as kept:
        async with running_worker(app) as it:
            await it.broker.settlement(it.broker.submit("mail", SECRET.encode()))
            await it.broker.settlement(it.broker.submit("mail", pack_arguments((), {SECRET: 1}, of="mail")))

    assert len(kept.lines("task_failed")) == 2
    assert SECRET not in kept.text


# Real processes


def test_hundreds_of_failures_of_a_real_worker_flood_neither_log_nor_show_a_payload(tmp_path: Path) -> None:
    count = 300
    with start_broker(tmp_path) as broker:
        address = broker_address(broker)
        with start_worker(tmp_path, address) as worker, Client(address) as client:
            tasks = [Task("fail", SECRET.encode(), max_retries=0) for _ in range(count)]
            for task_id in client.submit_tasks(tasks):
                with pytest.raises(TqError):
                    client.wait_for_result(task_id, timeout=60)
        assert worker.stop() == 0
    for process, who in ((broker, "broker"), (worker, "worker")):
        text = process.log_path.read_text()
        assert SECRET not in text
        lines = list(process.events())
        matching = [line for line in lines if line["event"] == "task_failed"]
        assert matching
        assert {line["level"] for line in matching} == {"error"}
        assert all(
            line["component"] == who and {"task_id", "worker_id", "duration_ms"} <= line.keys()
            for line in matching
        )
        assert len(matching) < count / 2
        assert all(list(line)[:5] == LEADING for line in lines)
