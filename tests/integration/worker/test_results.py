"""Attempt outcomes and how they are settled."""

import asyncio

import msgpack
import pytest

from tests.integration.worker.harness import running_worker
from tests.support.waiting import async_wait_until
from tq.app.app import App
from tq.app.control import Fatal, RetryLater, Snooze
from tq.app.values.serialization import pack_arguments
from tq.errors import BadRequest, BrokerUnavailable, LeaseLost
from tq.messages import Extend, Settle
from tq.model.task import PAYLOAD_BYTES_MAX, Cause
from tq.worker.runtime import WorkerOptions

NO_ARGUMENTS = pack_arguments((), {}, of="test")
MANY = WorkerOptions(concurrency=100)


class Awkward(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text for you")


def raising(error: BaseException) -> App:
    """An App whose task `async` and `thread` both raise this."""
    app = App()

    @app.task(name="async")
    async def in_loop() -> None:
        raise error

    @app.task(name="thread")
    def in_thread() -> None:
        raise error

    return app


def returning(value: object) -> App:
    app = App()

    @app.task(name="async")
    async def in_loop() -> object:
        return value

    @app.task(name="thread")
    def in_thread() -> object:
        return value

    return app


@pytest.mark.parametrize("executor", ["async", "thread"])
@pytest.mark.parametrize(
    ("error", "cause", "message", "delay_ms"),
    [
        (ValueError("bad address"), Cause.ERROR, "ValueError: bad address", -1),
        (SystemExit(3), Cause.ERROR, "SystemExit: 3", -1),
        (KeyboardInterrupt(), Cause.ERROR, "KeyboardInterrupt", -1),
        (GeneratorExit(), Cause.ERROR, "GeneratorExit", -1),
        (asyncio.CancelledError(), Cause.ERROR, "CancelledError", -1),
        (Awkward(), Cause.ERROR, "Awkward", -1),
        (RetryLater("rate limited", after="2m"), Cause.ERROR, "RetryLater: rate limited", 120_000),
        (Snooze(30), Cause.SNOOZED, "", 30_000),
        (Fatal("no such user"), Cause.FATAL, "Fatal: no such user", -1),
        (ValueError("x" * 100_000), Cause.ERROR, "characters left out", -1),
        (ValueError("lone \ud800 surrogate"), Cause.ERROR, "lone ? surrogate", -1),
    ],
)
async def test_any_exception_fails_only_its_task(
    executor: str, error: BaseException, cause: Cause, message: str, delay_ms: int
) -> None:
    async with running_worker(raising(error)) as it:
        for _ in range(2):  # twice: the worker lives
            outcome = await it.broker.settlement(it.broker.submit(executor, NO_ARGUMENTS))
            assert (outcome.cause, outcome.delay_ms) == (cause, delay_ms)
            assert message in outcome.error


async def test_system_exit_in_a_spawned_asyncio_task_fails_only_its_handler() -> None:
    app = App()
    is_over = asyncio.Event()

    @app.task(name="neighbour")
    async def neighbour() -> None:
        await is_over.wait()

    @app.task(name="exiting")
    async def exiting() -> None:
        try:
            await asyncio.create_task(leave())
        finally:
            is_over.set()

    async def leave() -> None:
        raise SystemExit(3)

    async with running_worker(app) as it:
        beside, key = (it.broker.submit(name, NO_ARGUMENTS) for name in ("neighbour", "exiting"))
        outcome = await it.broker.settlement(key)
        assert (outcome.cause, outcome.error.partition("\n")[0]) == (Cause.ERROR, "SystemExit: 3")
        assert (await it.broker.settlement(beside)).cause == Cause.DONE


@pytest.mark.parametrize("executor", ["async", "thread"])
@pytest.mark.parametrize(
    ("value", "message"),
    [
        (range(2), "cannot serialize the result (range)"),
        ({"a": [object()]}, "the result['a'][0] (object)"),
        ([10**5000], "the result[0] (int)"),
        (b"x" * (PAYLOAD_BYTES_MAX + 1), "the limit is 10,485,760"),
    ],
)
async def test_unserializable_result_fails_with_the_reason(
    executor: str, value: object, message: str
) -> None:
    async with running_worker(returning(value)) as it:
        outcome = await it.broker.settlement(it.broker.submit(executor, NO_ARGUMENTS))
        assert outcome.cause == Cause.FATAL
        assert message in outcome.error


async def test_a_traceback_begins_in_the_handlers_own_code() -> None:
    async with running_worker(raising(ValueError("bad"))) as it:
        outcome = await it.broker.settlement(it.broker.submit("thread", NO_ARGUMENTS))
        first_frame = next(line for line in outcome.error.splitlines() if line.startswith("  File"))
        assert "in in_thread" in first_frame


async def test_returning_a_snooze_means_the_same_as_raising_it() -> None:
    async with running_worker(returning(Snooze("1h"))) as it:
        outcome = await it.broker.settlement(it.broker.submit("async", NO_ARGUMENTS))
        assert (outcome.cause, outcome.delay_ms) == (Cause.SNOOZED, 3_600_000)


async def test_results_are_batched_while_a_settle_is_in_flight() -> None:
    async with running_worker(returning(1), MANY) as it:
        it.broker.settle_gate.clear()
        first = it.broker.submit("async", NO_ARGUMENTS)
        await it.broker.until(lambda: len(it.broker.settle_frames) == 1)
        keys = [it.broker.submit("async", NO_ARGUMENTS) for _ in range(50)]
        await async_wait_until(lambda: it.worker.counts.unsettled == 51)
        assert len(it.broker.settle_frames) == 1
        it.broker.settle_gate.set()
        await it.broker.until(lambda: {first, *keys} <= it.broker.settled.keys())
        assert [len(frame.items) for frame in it.broker.settle_frames] == [1, 50]


async def test_a_settle_answered_lease_lost_is_not_sent_again() -> None:
    async with running_worker(returning(1)) as it:
        it.broker.settle_gate.clear()
        lost = it.broker.submit("async", NO_ARGUMENTS)
        it.broker.lost.add(lost)
        it.broker.settle_gate.set()
        await async_wait_until(lambda: it.worker.counts.lost == 1)
        assert it.worker.counts.unsettled == 0
        await it.broker.settlement(it.broker.submit("async", NO_ARGUMENTS))
        assert sum(item.task_id == lost[0] for frame in it.broker.settle_frames for item in frame.items) == 1


async def test_resent_result_is_not_reported_as_a_lost_lease() -> None:
    async with running_worker(returning(1)) as it:
        it.broker.settle_gate.clear()
        key = it.broker.submit("async", NO_ARGUMENTS)
        await it.broker.until(lambda: len(it.broker.settle_frames) == 1)
        # The broker applied it, but the connection broke before the reply.
        it.broker.lost.add(key)
        it.broker.refuse = lambda _: None
        it.broker.settle_gate.set()
        it.broker.drop_connections()
        await it.broker.settlement(it.broker.submit("async", NO_ARGUMENTS))
        await async_wait_until(lambda: it.worker.counts.unsettled == 0)
        assert it.worker.counts.lost == 0


async def test_settle_is_resent_after_a_temporary_error() -> None:
    async with running_worker(returning(1)) as it:
        refusals = iter([BrokerUnavailable("electing", retry_after_ms=10), BrokerUnavailable("electing")])
        it.broker.refuse = lambda request: next(refusals, None) if isinstance(request, Settle) else None
        outcome = await it.broker.settlement(it.broker.submit("async", NO_ARGUMENTS))
        assert msgpack.unpackb(outcome.result) == 1
        assert len(it.broker.settle_frames) == 3


async def test_lease_is_extended_while_the_broker_has_no_space_for_the_result() -> None:
    seen = []

    def refuse(request: object) -> BrokerUnavailable | None:
        seen.append(request)
        is_first = isinstance(request, Settle) and not any(isinstance(each, Extend) for each in seen)
        return BrokerUnavailable("disk space is low", retry_after_ms=10) if is_first else None

    async with running_worker(returning(1)) as it:
        it.broker.refuse = refuse
        outcome = await it.broker.settlement(it.broker.submit("async", NO_ARGUMENTS))

    ((task_id, token, lease_ms),) = next(each for each in seen if isinstance(each, Extend)).items
    assert (task_id, token) == outcome[:2]
    assert lease_ms > 60_000


async def test_rejected_result_becomes_an_error_without_affecting_its_batch() -> None:
    def refuse(request: object) -> BadRequest | None:
        if isinstance(request, Settle) and any(
            item.task_id == bad[0] and item.result for item in request.items
        ):
            return BadRequest("result is odd")
        return None

    async with running_worker(returning(1), MANY) as it:
        it.broker.settle_gate.clear()
        it.broker.submit("async", NO_ARGUMENTS)
        await it.broker.until(lambda: len(it.broker.settle_frames) == 1)
        bad = it.broker.submit("async", NO_ARGUMENTS)
        good = it.broker.submit("async", NO_ARGUMENTS)
        await async_wait_until(lambda: it.worker.counts.unsettled == 3)
        it.broker.refuse = refuse
        it.broker.settle_gate.set()
        assert (await it.broker.settlement(good)).cause == Cause.DONE
        outcome = await it.broker.settlement(bad)
        assert outcome.cause == Cause.ERROR
        assert "refused the result: result is odd" in outcome.error


async def test_worker_continues_after_its_session_is_closed() -> None:
    async with running_worker(returning(1)) as it:
        refusals = iter([LeaseLost("no such session")])
        it.broker.refuse = lambda request: next(refusals, None) if isinstance(request, Settle) else None
        it.broker.lost.add(it.broker.submit("async", NO_ARGUMENTS))
        await async_wait_until(lambda: it.worker.counts.lost == 1)
        assert it.worker.counts.unsettled == 0
        assert it.broker.registrations == 2


async def test_unknown_type_is_requeued() -> None:
    async with running_worker(returning(1)) as it:
        outcome = await it.broker.settlement(it.broker.submit("never heard of"))
        assert outcome.cause == Cause.RELEASED
