"""The StackDuck server and a tq broker on one Redis and one PostgreSQL."""

import json
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import product
from types import SimpleNamespace
from uuid import uuid4

import grpc
import psycopg
import pytest
import redis

from lab.builds import run
from lab.processes import broker_address, program, start_worker
from lab.servers import PostgresServer, RedisServer
from lab.stackduck import StackDuckServer, start_broker_on_stores
from tests.support.brokers import SHORT_GRACE_S, start_broker
from tests.support.paths import ROOT
from tests.support.waiting import DEADLINE_S, wait_until
from tq import Client
from tq.proto import stackduck_pb2 as pb
from tq.proto.stackduck_pb2_grpc import StackDuckServiceStub

SERVERS = ("stackduck", "tq")
IMMEDIATE = 3
"""The only priority that StackDuck by itself delivers without a delay."""


@contextmanager
def deployment(directory, *, first):
    """Run both servers. The one named `first` creates the schema."""
    with ExitStack() as stack:
        stores = stack.enter_context(RedisServer()), stack.enter_context(PostgresServer(fsync=False))
        stubs = {}
        for name in sorted(SERVERS, key=lambda name: name != first):
            if name == "tq":
                broker = stack.enter_context(start_broker_on_stores(directory, *stores))
                address = broker.wait_for_event("ready")["addresses"]["grpc"]
            else:
                address = stack.enter_context(StackDuckServer(*stores)).url
            stubs[name] = StackDuckServiceStub(stack.enter_context(grpc.insecure_channel(address)))
        yield SimpleNamespace(
            stubs=stubs,
            address=broker_address(broker),
            redis=stack.enter_context(redis.Redis.from_url(stores[0].url)),
            database=stack.enter_context(psycopg.connect(stores[1].url, autocommit=True)),
        )
        assert [line for line in broker.events() if line["level"] in ("error", "critical")] == []


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    with deployment(tmp_path_factory.mktemp("both"), first="stackduck") as started:
        yield started


@pytest.fixture
def job_type():
    return f"type-{uuid4()}"


def enqueue(stub, job_type, **fields):
    request = pb.EnqueueJobRequest(job_type=job_type, **{"payload": "{}", "priority": IMMEDIATE, **fields})
    reply = stub.EnqueueJob(request)
    assert reply.success, reply.error_message
    return reply.job_id


def try_dequeue(stub, job_type):
    reply = stub.DequeueJob(pb.DequeueJobRequest(queue_name=job_type, worker_id="w"))
    assert reply.success, reply.error_message
    return reply.job if reply.HasField("job") else None


def dequeue(stub, job_type):
    return wait_until(lambda: try_dequeue(stub, job_type), what="a job", every=0.05)


def complete(stub, job_id):
    assert stub.CompleteJob(pb.CompleteJobRequest(job_id=job_id)).success


def fail(stub, job_id):
    assert stub.FailJob(pb.FailJobRequest(job_id=job_id, error_message="boom")).success


def statuses(both, job_type):
    return Counter(
        row[0] for row in both.database.execute("SELECT status FROM jobs WHERE job_type = %s", [job_type])
    )


def wait_until_finished(both, job_type, **expected):
    """Wait until the rows have these statuses and Redis holds no job of the type."""

    def state():
        running = [
            each for each in both.redis.zrange("Stackduck:running", 0, -1) if job_type.encode() in each
        ]
        return statuses(both, job_type), running, both.redis.zcard(f"Stackduck:queue:{job_type}")

    wait_until(lambda: state() == (expected, [], 0), what=lambda: str(state()), every=0.05)


@pytest.mark.parametrize(("producer", "consumer", "finisher"), list(product(SERVERS, repeat=3)))
def test_either_server_enqueues_delivers_and_completes(both, job_type, producer, consumer, finisher):
    job_id = enqueue(both.stubs[producer], job_type, payload='{"to": "Zoë"}')
    job = dequeue(both.stubs[consumer], job_type)
    complete(both.stubs[finisher], job.id)

    assert (job.id, job.payload) == (job_id, '{"to":"Zoë"}')
    wait_until_finished(both, job_type, completed=1)


@pytest.mark.parametrize(
    "fields",
    [
        {"payload": '{"b": [1, 2.5, null], "a": {"z": true, "é": "\\u00e9\\n\\ud83e\\udd86"}, "b": 2}'},
        {"payload": "[18446744073709551615, -9223372036854775808, 18446744073709551616, 0.1, 1.0, 1e-7]"},
        {"payload": "[1e2, 1.10, 1e15, 1e22, 1.5e300, 5e-324, 0.00001, 123456.789e3]"},
        {"payload": '"text"', "max_retries": 3, "delay": 3600},
        {"payload": "null", "max_retries": 4, "delay": 3601},
        {"max_retries": -1, "delay": -1, "scheduled_at": " "},
        {"priority": 1, "scheduled_at": "2020-01-01T01:00:00.123456789+01:00"},
        {"priority": 7, "scheduled_at": "2020-01-01t00:00:00z"},
    ],
)
def test_a_job_is_the_same_whichever_server_enqueues_or_delivers_it(both, job_type, fields):
    jobs = {}
    for producer, consumer in product(SERVERS, repeat=2):
        enqueue(both.stubs[producer], job_type, **fields)
        job = jobs[producer, consumer] = dequeue(both.stubs[consumer], job_type)
        complete(both.stubs[consumer], job.id)
        job.id, job.created_at, job.updated_at = "", min(job.created_at, 1), min(job.updated_at, 1)

    assert jobs == dict.fromkeys(jobs, jobs["stackduck", "stackduck"])


def test_only_stackduck_rewrites_large_floats_and_negative_zero(both, job_type):
    payloads = {}
    for name in SERVERS:
        enqueue(both.stubs[name], job_type, payload="[1e16,-0.0]")
        payloads[name] = dequeue(both.stubs["stackduck"], job_type).payload

    assert payloads == {"stackduck": "[10000000000000000,0.0]", "tq": "[1e16,-0.0]"}


@pytest.mark.parametrize(
    "call",
    [
        lambda stub: stub.EnqueueJob(pb.EnqueueJobRequest(job_type="t", payload="")),
        lambda stub: stub.EnqueueJob(pb.EnqueueJobRequest(job_type="t", payload="NaN")),
        lambda stub: stub.EnqueueJob(
            pb.EnqueueJobRequest(job_type="t", payload="1", scheduled_at="2030-01-01")
        ),
        lambda stub: stub.EnqueueJob(pb.EnqueueJobRequest(job_type="t" * 256, payload="1")),
        lambda stub: stub.EnqueueJob(pb.EnqueueJobRequest(job_type="t", payload='"\\u0000"')),
        lambda stub: next(stub.ConsumeJobs(pb.ConsumeJobsRequest(worker_id="w"))),
        lambda stub: stub.CompleteJob(pb.CompleteJobRequest(job_id="no uuid")),
        lambda stub: stub.CompleteJob(pb.CompleteJobRequest(job_id=str(uuid4()))),
        lambda stub: stub.FailJob(pb.FailJobRequest(job_id=str(uuid4()))),
        lambda stub: stub.DequeueRetriedJob(pb.DequeueRetriedJobRequest()),
    ],
)
def test_a_bad_request_fails_in_the_same_way(both, call):
    def failure(stub):
        try:
            reply = call(stub)
        except grpc.RpcError as error:
            return error.code(), error.details().partition(":")[0]
        assert not reply.success
        return grpc.StatusCode.OK, getattr(reply, "error_message", "").partition(":")[0]

    assert failure(both.stubs["tq"]) == failure(both.stubs["stackduck"])


def test_retries_and_dead_letters_are_the_same_whichever_server_fails_the_job(both, job_type):
    for first, second in (SERVERS, SERVERS[::-1]):
        enqueue(both.stubs[first], job_type, max_retries=1, delay=1)
        fail(both.stubs[first], dequeue(both.stubs[second], job_type).id)
        retried = dequeue(both.stubs[second], job_type)
        fail(both.stubs[second], retried.id)

        assert (retried.retry_count, retried.error_message) == (1, "boom")

    wait_until_finished(both, job_type, failed=2)
    wait_until(lambda: both.redis.get(f"Stackduck:dlq:{job_type}:count") == b"2", what="the dead letters")
    entries = [json.loads(each) for each in both.redis.lrange(f"Stackduck:dlq:{job_type}", 0, -1)]
    varying = dict.fromkeys(("job_id", "failed_at", "original_created_at"))
    assert list(entries[0]) == list(entries[1])
    assert entries[0] | varying == entries[1] | varying


@pytest.mark.parametrize("producer", SERVERS)
def test_stackduck_delivers_in_priority_order_next_to_tq(both, job_type, producer):
    for priority in (3, 2, 1):
        enqueue(both.stubs[producer], job_type, priority=priority)

    def queued_priorities():
        return [
            json.loads(each)["priority"] for each in both.redis.zrange(f"Stackduck:queue:{job_type}", 0, -1)
        ]

    wait_until(lambda: queued_priorities() == [1, 2, 3], what="tq to rescore the jobs", every=0.05)
    jobs = [dequeue(both.stubs["stackduck"], job_type) for _ in range(3)]
    for job in jobs:
        complete(both.stubs["stackduck"], job.id)

    assert [job.priority for job in jobs] == [1, 2, 3]


def test_tq_worker_runs_a_job_from_stackduck(both, tmp_path):
    arguments = ("tests.interop.tasks:app", "--queues", "stackduck")
    with start_worker(tmp_path, both.address, *arguments, python_path=ROOT), Client(both.address) as client:
        job_id = enqueue(both.stubs["stackduck"], "greet", payload='{"name": "duck"}', priority=1)

        assert json.loads(client.wait_for_result(job_id, DEADLINE_S)) == {"greeting": "hello duck"}


def test_stackduck_streams_a_task_from_tq(both, job_type):
    with Client(both.address) as client:
        task_id = client.submit_task(job_type, b'{"n": 1}')
        request = pb.ConsumeJobsRequest(worker_id="w", job_types=[job_type])
        stream = both.stubs["stackduck"].ConsumeJobs(request, timeout=DEADLINE_S)
        job = next(stream).job
        stream.cancel()
        complete(both.stubs["stackduck"], job.id)
        (task,) = client.wait_for_tasks([task_id], DEADLINE_S)

    assert (job.id, job.payload, task.status) == (task_id, '{"n":1}', "completed")


def test_competing_consumers_run_every_job_once(both, job_type):
    count, delivered = 400, []

    def consume(name):
        def take_one():
            if job := try_dequeue(both.stubs[name], job_type):
                complete(both.stubs[name], job.id)
                delivered.append((name, job.id))
            return len(delivered) >= count

        wait_until(take_one, 4 * DEADLINE_S, what="every job")

    def produce(number):
        return enqueue(both.stubs[SERVERS[number % 2]], job_type, priority=1 + number % 3)

    with ThreadPoolExecutor(8) as pool:
        consumers = pool.map(consume, SERVERS * 2)
        job_ids = list(pool.map(produce, range(count)))
        list(consumers)

    assert sorted(job_id for _, job_id in delivered) == sorted(job_ids)
    assert {name for name, _ in delivered} == set(SERVERS)
    wait_until_finished(both, job_type, completed=count)


def test_stackduck_starts_on_the_schema_that_tq_created(tmp_path, job_type):
    with deployment(tmp_path, first="tq") as both:
        job_id = enqueue(both.stubs["stackduck"], job_type)

        assert dequeue(both.stubs["stackduck"], job_type).id == job_id


def test_adopt_imports_the_jobs_of_a_stopped_stackduck(tmp_path, job_type):
    with (
        RedisServer() as cache,
        PostgresServer(fsync=False) as postgres,
        start_broker(tmp_path, grace_s=SHORT_GRACE_S) as broker,
    ):
        with StackDuckServer(cache, postgres) as server, grpc.insecure_channel(server.url) as channel:
            stub, job_ids = StackDuckServiceStub(channel), []
            for finish in (complete, fail, lambda *_: None):
                job_ids.append(enqueue(stub, job_type))
                finish(stub, dequeue(stub, job_type).id)
            job_ids.append(enqueue(stub, job_type, priority=1))
            job_ids.append(enqueue(stub, job_type, scheduled_at="2099-01-01T00:00:00Z"))
        stores = ("--redis-url", cache.url, "--database-url", postgres.url)
        run(program("tq-admin"), "stackduck", "check", *stores)
        run(program("tq-admin"), "--broker-addr", broker_address(broker), "stackduck", "adopt", *stores)
        with Client(broker_address(broker)) as client:
            adopted = [client.get_task(job_id).status for job_id in job_ids]

    assert adopted == ["completed", "dead_letter", "pending", "pending", "scheduled"]
