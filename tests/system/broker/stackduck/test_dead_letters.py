"""`stackduck.DeadLetterService` on every backend."""

import asyncio
import json

import grpc
import pytest

from tests.integration.broker.api.grpc.serving import refused, serving
from tests.support.waiting import DEADLINE_S, async_wait_until
from tests.system.broker.stackduck import rust
from tests.system.broker.stackduck.backends import ON_EACH_BACKEND, broker_on, dead_letter
from tests.system.broker.stackduck.conditions import redis_outage
from tests.system.broker.stackduck.serving import deployed
from tq.broker.stackduck.grpc import dead_letters
from tq.broker.stackduck.model.dead_letters import Redelivery
from tq.messages import GetTask, Submit
from tq.model.ids import from_text, new_id, to_text
from tq.model.task import TaskSpec
from tq.proto import stackduck_dead_letters_pb2 as pb
from tq.proto import taskqueue_pb2
from tq.proto.stackduck_dead_letters_pb2_grpc import DeadLetterServiceStub

Code = grpc.StatusCode


@pytest.fixture(autouse=True)
def _scan_often(monkeypatch):
    monkeypatch.setattr(dead_letters, "SCAN_INTERVAL_S", 0.02)
    monkeypatch.setattr(dead_letters, "SCAN_BACKOFF_FACTOR", 1)


def poll(broker, job_types=("mail",), **fields):
    request = pb.PollDeadLettersRequest(job_types=job_types, **fields)
    return DeadLetterServiceStub(broker.channel).PollDeadLetters(request, timeout=DEADLINE_S)


def stream(broker, job_types=("mail",)):
    request = pb.StreamDeadLettersRequest(job_types=job_types)
    return DeadLetterServiceStub(broker.channel).StreamDeadLetters(request, timeout=DEADLINE_S)


def mark(broker, job_id, failed_at_ms=0):
    request = pb.MarkDeadLetterHandledRequest(job_id=job_id, failed_at_ms=failed_at_ms)
    return DeadLetterServiceStub(broker.channel).MarkDeadLetterHandled(request, timeout=DEADLINE_S)


async def pages(broker, job_types=("mail",), **fields):
    found = [await poll(broker, job_types, **fields)]
    while found[-1].next_cursor:
        found.append(await poll(broker, job_types, cursor=found[-1].next_cursor, **fields))
    return [list(page.dead_letters) for page in found]


async def ids(broker, job_types=("mail",), **fields):
    return [letter.job.id for page in await pages(broker, job_types, **fields) for letter in page]


@ON_EACH_BACKEND
async def test_a_letter_is_polled_with_its_error_until_it_is_marked(servers, backend):
    async with broker_on(backend, servers) as broker:
        job_id = await dead_letter(broker, "bad", payload='{"b": 1, "a": 2}', priority=1, delay=7)
        other = await dead_letter(broker, job_type="other")
        await broker.enqueue()

        [letter] = (await poll(broker)).dead_letters
        job = letter.job
        assert (job.id, job.job_type, job.payload) == (job_id, "mail", '{"a":2,"b":1}')
        assert (job.status, job.error_message, job.priority, job.delay) == ("Failed", "bad", 1, 7)
        assert 0 < job.created_at <= job.completed_at == letter.failed_at_ms // 1000
        assert list((await poll(broker)).dead_letters) == [letter]

        marks = await asyncio.gather(*(mark(broker, job_id, letter.failed_at_ms) for _ in range(3)))
        assert sum(each.existed for each in marks) == 1
        assert not (await mark(broker, job_id)).existed
        assert await ids(broker, ["mail", "other"]) == [other]


@ON_EACH_BACKEND
async def test_pages_cover_every_letter_of_any_job_type_once(servers, backend):
    job_types = ["", "'; DROP TABLE jobs; --", "100%", "é\n*"]
    async with broker_on(backend, servers) as broker:
        expected = [await dead_letter(broker, job_type=each) for each in job_types for _ in range(2)]
        for limit in (1, 3, 1_000):
            assert await ids(broker, [*job_types, "none\0", "100%"], limit=limit) == expected


@ON_EACH_BACKEND
async def test_large_letters_fit_a_client_with_default_limits(servers, backend):
    async with broker_on(backend, servers) as broker:
        sizes = (1_500_000, 1_500_000, 1_500_000, 4_200_000)
        expected = [await broker.enqueue(payload=json.dumps("x" * size)) for size in sizes]
        for job_id in expected[:-1]:
            await broker.dequeued()
            assert await broker.fail(job_id)
        await refused(broker.dequeue())  # too large for this client
        assert await broker.fail(expected[-1])

        found = await pages(broker)
        assert [[letter.job.id for letter in page] for page in found] == [expected[:2], expected[2:]]
        assert [(each.payload_omitted, len(each.job.payload)) for each in found[1]] == [
            (False, 1_500_002),
            (True, 0),
        ]


@ON_EACH_BACKEND
async def test_a_stream_sends_old_and_new_letters_and_repeats_unmarked_ones(servers, backend, monkeypatch):
    async with broker_on(backend, servers) as broker:
        monkeypatch.setattr(dead_letters, "REDELIVER_S", 2 * DEADLINE_S)
        first = await dead_letter(broker)
        letters = stream(broker, ["mail", "other"])
        assert (await letters.read()).job.id == first
        second = await dead_letter(broker, "worse", job_type="other")
        assert (await letters.read()).job.error_message == "worse"
        letters.cancel()

        await mark(broker, first)
        monkeypatch.setattr(dead_letters, "REDELIVER_S", 0.05)
        letters = stream(broker, ["mail", "other"])
        assert [(await letters.read()).job.id for _ in range(2)] == [second, second]
        broker.server.stop_accepting()
        assert (await refused(drain(letters))).code() == Code.UNAVAILABLE


async def drain(letters):
    while await letters.read() is not grpc.aio.EOF:
        pass


def test_a_consumer_that_marks_in_order_gets_no_copies_however_slow_it_is():
    skipped, first, second = ((bytes([n]), n) for n in range(3))
    redelivery = Redelivery(30)
    for failure in redelivery.due([skipped, first, second], 0):
        redelivery.record_sent(failure, 0)

    assert redelivery.due([skipped, second], 29) == []
    assert redelivery.due([skipped, second], 58) == [skipped]
    assert redelivery.due([skipped, second], 59) == [skipped, second]


@ON_EACH_BACKEND
async def test_bad_input_gets_a_status_and_loses_nothing(servers, backend):
    async with broker_on(backend, servers) as broker:
        job_id = await dead_letter(broker)
        for field, call in (
            ("job_types", poll(broker, [])),
            ("job_types", poll(broker, ["a"] * 101)),
            ("job_types", poll(broker, ["a" * 256])),
            ("job_types", stream(broker, []).read()),
            ("job_types", stream(broker, ["%" * 1_000_000]).read()),
            ("limit", poll(broker, limit=-1)),
            ("limit", poll(broker, limit=1_001)),
            ("cursor", poll(broker, cursor="x")),
            ("cursor", poll(broker, cursor="1.0")),
            ("cursor", poll(broker, cursor="0." + "9" * 19)),
            ("job_id", mark(broker, "")),
            ("job_id", mark(broker, job_id + "' OR 1=1")),
            ("failed_at_ms", mark(broker, job_id, -1)),
        ):
            error = await refused(call)
            assert (error.code(), error.details().partition(":")[0]) == (Code.INVALID_ARGUMENT, field)
        assert not (await poll(broker, cursor="0." + "9" * 18)).dead_letters
        assert await ids(broker) == [job_id]


@ON_EACH_BACKEND
async def test_only_the_letter_that_was_read_can_be_marked(servers, backend):
    async def assert_not_marked(failed_at_ms=0):
        assert (await refused(mark(broker, job_id, failed_at_ms))).code() == Code.FAILED_PRECONDITION
        await broker.ask(GetTask(from_text(job_id)))

    async with broker_on(backend, servers) as broker:
        job_id = await dead_letter(broker)
        [letter] = (await poll(broker)).dead_letters
        await assert_not_marked(letter.failed_at_ms - 1)
        assert await broker.retry(job_id)
        await assert_not_marked()
        await broker.dequeued()
        await assert_not_marked()
        assert await broker.complete(job_id)
        await assert_not_marked()


async def test_dead_letters_of_other_queues_are_out_of_reach():
    async with serving() as api:
        worker = await api.client.worker("mail")
        task_id = await api.client.submit(task_type="mail")
        await worker.settle(await worker.delivery(), cause=taskqueue_pb2.Settlement.FATAL)

        assert await ids(api.client) == []
        assert not (await mark(api.client, task_id)).existed
        assert (await api.client.status(task_id)).status == taskqueue_pb2.TASK_STATUS_DEAD_LETTER


@ON_EACH_BACKEND
async def test_a_payload_that_is_not_json_is_wrapped(servers, backend):
    async with broker_on(backend, servers) as broker:
        spec = TaskSpec(new_id(), "mail", b"\xff", "stackduck")
        await broker.ask(Submit((spec,)))
        letters = stream(broker)
        consumer = broker.client.consume("mail")
        job = (await letters.read()).job
        assert (job.id, job.payload) == (to_text(spec.task_id), '{"tq:bytes":"/w=="}')
        assert "not JSON" in job.error_message
        consumer.cancel()


async def test_a_letter_of_a_stackduck_server_is_read_and_marked_at_any_broker(servers):
    async with deployed(servers) as deployment:
        one, other = await deployment.broker(), await deployment.broker()
        letters = stream(one)
        job_id = await rust.enqueue(deployment, priority=3, max_retries=0)
        await rust.dequeue(deployment)
        await rust.dead_letter(deployment, job_id, "bad")

        letter = await letters.read()
        assert (letter.job.id, letter.job.error_message) == (job_id, "bad")
        assert (await mark(other, job_id, letter.failed_at_ms)).existed
        assert await ids(one) == []
        assert await deployment.redis.llen("Stackduck:dlq:mail") == 0


async def test_a_letter_is_read_while_redis_is_down_and_marked_afterwards(servers):
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = await dead_letter(broker)
        async with redis_outage(servers, broker):
            assert (await refused(mark(broker, job_id))).code() == Code.UNAVAILABLE
            assert await ids(broker) == [job_id]
        assert (await mark(broker, job_id)).existed


async def test_marking_removes_the_queue_entry_of_a_job_that_failed_while_redis_was_down(servers):
    """Without its row, the entry would run again."""
    async with deployed(servers) as deployment:
        broker = await deployment.broker()
        job_id = await broker.enqueue()
        await async_wait_until(deployment.queue)
        await deployment.sql(  # as left by a broker that claimed the row and has died since
            "UPDATE jobs SET status = 'failed', completed_at = now(),"
            " started_at = date_trunc('second', now()) + INTERVAL '2 microseconds'"
        )
        assert (await mark(broker, job_id)).existed
        assert await deployment.queue() == []


@pytest.mark.parametrize(("scan_s", "interval_s"), [(0.01, 1), (0.25, 2.5), (4, 7), (60, 63)])
def test_a_slow_scan_delays_the_next_by_a_few_seconds_at_most(scan_s, interval_s, monkeypatch):
    monkeypatch.undo()

    assert dead_letters.scan_interval_s(scan_s) == interval_s
