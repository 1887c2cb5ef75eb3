"""Behaviour that every `Backend` must have.

`test_backend.py` runs CONTRACT on the native backend, and `tests/system/broker/stackduck/test_conformance.py`
on real Redis and PostgreSQL servers.
"""

import asyncio

import pytest

from tests.integration.broker.engine.harness import FakePeer, start_request
from tests.support.samples import SAMPLES
from tests.support.waiting import DEADLINE_S
from tq import messages as m
from tq.broker.stackduck.model.names import QUEUE
from tq.errors import InvalidStatus, Outcome, TaskNotFound, TqError, Unsupported
from tq.model.ids import new_id
from tq.model.task import Cause, State, TaskSpec
from tq.protocol.operations import REPLY_OF

HOUR_MS = 3_600_000
YEAR_2100_MS = 4_102_444_800_000
CONTRACT = []


def contract(check):
    CONTRACT.append(pytest.param(check, id=check.__name__))
    return check


class Connection(FakePeer):
    """A client or worker that uses only the `Backend` interface."""

    def __init__(self, backend):
        super().__init__()
        self.backend = backend
        self.session_id = new_id()

    async def call(self, request):
        return await asyncio.wait_for(start_request(self.backend, self, request), DEADLINE_S)

    async def submit(self, task_type="echo", payload=b"{}", **fields):
        spec = TaskSpec(new_id(), task_type, payload, QUEUE, **fields)
        await self.call(m.Submit((spec,)))
        return spec.task_id

    async def get(self, task_id):
        return await self.call(m.GetTask(task_id, with_payload=True))

    async def register(self, capacity=1, holds=()):
        return await self.call(m.Register(self.session_id, "w", (QUEUE,), ("echo",), capacity, holds))

    async def lease(self):
        """Register a new worker and return it with its first task."""
        worker = Connection(self.backend)
        await worker.register()
        [delivery] = await worker.delivered(1)
        return worker, delivery

    async def settle(self, delivery, **fields):
        item = m.SettleItem(delivery.task_id, delivery.token, **fields)
        [code] = (await self.call(m.Settle((item,)))).codes
        return code


@contract
async def binary_payload_and_result_round_trip(client):
    task_id = await client.submit(payload=b"\x00\xff")
    worker, delivery = await client.lease()
    assert (delivery.task_id, delivery.payload, delivery.attempt) == (task_id, b"\x00\xff", 1)
    assert (await client.get(task_id)).state == State.IN_PROGRESS

    assert await worker.settle(delivery, result=b"\xfe\x00") == m.SETTLED_OK

    task = await client.get(task_id)
    assert (task.state, task.result) == (State.COMPLETED, b"\xfe\x00")


@contract
async def submit_is_idempotent(client):
    task_id = await client.submit(payload=b"1")

    reply = await client.call(m.Submit((TaskSpec(task_id, "echo", b"2", QUEUE),)))

    assert [each.task_id for each in reply.existing] == [task_id]
    assert (await client.get(task_id)).payload == b"1"
    assert (await client.call(m.ListTasks())).total == 1


@contract
async def dispatch_is_by_priority_then_fifo(client):
    low, first, second, high = [await client.submit(priority=each) for each in (50, 150, 150, 200)]
    await client.register()

    for expected in (high, first, second, low):
        [delivery] = await client.delivered(1)
        assert delivery.task_id == expected
        await client.settle(delivery)


@contract
async def only_due_tasks_of_registered_types_are_dispatched(client):
    delayed = await client.submit(priority=200, delay_ms=HOUR_MS)
    await client.submit("other", priority=200)
    due = await client.submit()
    await client.register(capacity=0)

    claimed = await client.call(m.Claim(10, wait_ms=10_000))

    assert [each.task_id for each in claimed.tasks] == [due]
    assert (await client.get(delayed)).state == State.SCHEDULED


@contract
async def errors_use_retries_and_then_dead_letter(client):
    task_id = await client.submit(max_retries=1)
    await client.register()

    for attempt in (1, 2):
        [delivery] = await client.delivered(1)
        assert delivery.attempt == attempt
        await client.settle(delivery, cause=Cause.ERROR, error="boom", delay_ms=0)

    assert (await client.get(task_id)).state == State.DEAD_LETTER


@contract
async def fatal_error_skips_retries_and_can_be_retried_manually(client):
    task_id = await client.submit(max_retries=3)
    worker, delivery = await client.lease()
    await worker.settle(delivery, cause=Cause.FATAL, error="boom")
    assert (await client.get(task_id)).state == State.DEAD_LETTER

    await client.call(m.Retry(task_id))

    assert [each.task_id for each in await worker.delivered(1)] == [task_id]


@contract
async def stale_fencing_token_changes_nothing(client):
    task_id = await client.submit()
    worker, stale = await client.lease()
    await worker.settle(stale, cause=Cause.RELEASED)
    [current] = await worker.delivered(1)

    assert current.token > stale.token
    assert await worker.settle(stale, result=b"stale") == m.SETTLED_LEASE_LOST
    assert await worker.settle(current, result=b"current") == m.SETTLED_OK
    assert (await client.get(task_id)).result == b"current"


@contract
async def deregister_requeues_without_using_a_retry(client):
    task_id = await client.submit(max_retries=0)
    worker, _ = await client.lease()

    await worker.call(m.Deregister())

    _, delivery = await client.lease()
    assert delivery.task_id == task_id
    assert (await client.get(task_id)).retry_count == 0


@contract
async def reconnecting_worker_keeps_its_leases(client):
    task_id = await client.submit()
    worker, delivery = await client.lease()
    resumed = Connection(client.backend)
    resumed.session_id = worker.session_id

    client.backend.disconnected(worker)

    assert (await resumed.register(holds=((task_id, delivery.token),))).lost == ()
    assert await resumed.settle(delivery) == m.SETTLED_OK


@contract
async def running_task_is_cancelled_only_with_force(client):
    task_id = await client.submit()
    worker, delivery = await client.lease()
    with pytest.raises(InvalidStatus):
        await client.call(m.Cancel(task_id))

    await client.call(m.Cancel(task_id, force=True))

    assert [item[:2] for item in (await worker.next()).items] == [(task_id, delivery.token)]
    await worker.settle(delivery, cause=Cause.CANCELLED)
    assert (await client.get(task_id)).state == State.CANCELLED


@contract
async def watch_reports_finished_unknown_and_later_results(client):
    cancelled, pending, unknown = await client.submit(), await client.submit(), new_id()
    await client.call(m.Cancel(cancelled))

    reply = await client.call(m.Watch((cancelled, pending, unknown)))
    worker, delivery = await client.lease()
    await worker.settle(delivery, result=b"out")

    assert ([task.task_id for task in reply.ended], reply.unknown) == ([cancelled], (unknown,))
    assert [(task.task_id, task.result) for task in (await client.next()).tasks] == [(pending, b"out")]


@contract
async def unknown_task_is_not_found(client):
    for request in (m.GetTask, m.Cancel, m.Retry):
        with pytest.raises(TaskNotFound):
            await client.call(request(new_id()))


@contract
async def cursor_visits_every_task_once(client):
    task_ids = [await client.submit() for _ in range(5)]

    first = await client.call(m.ListTasks(limit=2))
    rest = await client.call(m.ListTasks(cursor=first.next_cursor))

    assert sorted(task.task_id for task in first.tasks + rest.tasks) == sorted(task_ids)
    assert (len(first.tasks), rest.next_cursor) == (2, 0)


@contract
async def features_are_accepted_or_unsupported_as_declared(client):
    parent = await client.submit()
    features = {
        "dependencies": lambda: client.submit(dependencies=(parent,)),
        "unique_keys": lambda: client.submit(unique_key="k"),
        "expiry": lambda: client.submit(expires_at_ms=YEAR_2100_MS),
        "pause": lambda: client.call(m.PauseQueue(QUEUE)),
    }
    for name, use in features.items():
        if getattr(client.backend.capabilities, name):
            await use()
        else:
            with pytest.raises(Unsupported):
                await use()


@contract
async def every_request_gets_its_reply_type_or_is_rejected(client):
    for request_type, (request, *_) in SAMPLES.items():
        if request_type is m.Backup and client.backend.capabilities.backup:
            continue  # would write to the working directory
        future = start_request(client.backend, client, request)  # must not raise
        [reply] = await asyncio.wait_for(asyncio.gather(future, return_exceptions=True), DEADLINE_S)
        if isinstance(reply, TqError):
            assert reply.outcome is Outcome.REJECTED, request
        else:
            assert type(reply) is REPLY_OF[request_type]


@contract
async def stop_completes_submits_in_flight_and_is_idempotent(client):
    submit = start_request(client.backend, client, m.Submit((TaskSpec(new_id(), "echo", b"{}", QUEUE),)))

    await client.backend.stop()

    assert isinstance(submit.result(), m.Submitted)
    await client.backend.stop()
