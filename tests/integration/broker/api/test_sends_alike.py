"""The same send through each interface is stored alike, or refused alike."""

import json
from datetime import datetime

import grpc
import pytest
from sqlalchemy import MetaData, create_engine, delete, select
from sqlalchemy.orm import Session

from tests.support import sends
from tests.support.sends import ARGUMENTS, REFUSED
from tq import App, BadRequest, Client
from tq.integrations.sqlalchemy import Outbox
from tq.proto import taskqueue_pb2 as pb
from tq.proto.taskqueue_pb2_grpc import TaskQueueStub

SENDS = sends.generate(seed=134, count=30)
FLAGS = {"timeout": "--timeout-seconds", "dependencies": "--depends-on"} | {
    name: f"--{name.replace('_', '-')}"
    for name in ("queue", "priority", "max_retries", "result_ttl", "unique_key", "schedule_at")
}


@pytest.fixture(scope="module")
def client(addresses):
    with Client(addresses["tcp"]) as connected:
        yield connected


@pytest.fixture(scope="module")
def check(client, addresses):
    """Return a function that compares an interface with `Client`."""
    holder_id = sends.prepare(client, addresses["tcp"])
    expected = [sends.stored(client, sends.through_client(client, each), holder_id) for each in SENDS]
    assert [each != REFUSED for each in expected] == [each.is_valid for each in SENDS]

    def compare(through, can_express=lambda send: True):
        for send, outcome in zip(SENDS, expected, strict=True):
            if can_express(send):
                assert sends.stored(client, through(send), holder_id) == outcome, send

    return compare


@pytest.fixture
def sender(addresses):
    """Return an App, and a function that prepares a send with it."""
    app = App(addresses["tcp"])
    tasks = {name: app.external(name)(lambda customer, pages: None) for name in ("plain", "declared")}

    def call_of(send):
        options = renamed(send.options, fair_key="fair_by", expires_at="expires")
        return tasks[send.task_type].options(**options).prepare(**ARGUMENTS)

    yield app, call_of
    app.close()


def renamed(options, **names):
    return {names.get(name, name): value for name, value in options.items()}


def with_limit(options):
    return options | ({"concurrency": {"limit": options["concurrency"]}} if "concurrency" in options else {})


def test_an_app(check, sender):
    app, call_of = sender

    def through(send):
        try:
            return app.submit_many([call_of(send)])[0].id
        except BadRequest:
            return REFUSED

    check(through)


def test_rest(check, http):
    def through(send):
        body = renamed(with_limit(send.options), timeout="timeout_seconds")
        body |= {"task_type": send.task_type, "payload_json": ARGUMENTS}
        content = json.dumps(body, default=datetime.isoformat)
        response = http.post("/tasks", content=content, headers={"content-type": "application/json"})
        return REFUSED if response.status_code == 400 else response.json()["task_id"]

    check(through)


def test_grpc(check, addresses):
    def through(send):
        fields = renamed(with_limit(send.options), timeout="timeout_seconds", result_ttl="result_ttl_seconds")
        try:
            task = pb.TaskSpec(task_type=send.task_type, payload=json.dumps(ARGUMENTS).encode(), **fields)
            return TaskQueueStub(channel).SubmitTask(pb.SubmitTaskRequest(task=task)).task_id
        except ValueError:  # a negative number for an unsigned field
            return REFUSED
        except grpc.RpcError as error:
            assert error.code() == grpc.StatusCode.INVALID_ARGUMENT
            return REFUSED

    with grpc.insecure_channel(addresses["grpc"]) as channel:
        check(through)


def test_tq_admin(check, admin):
    def through(send):
        flags = [
            f"{FLAGS[name]}={value[0] if isinstance(value, list) else value}"
            for name, value in send.options.items()
        ]
        done = admin.run(
            "submit", "--type", send.task_type, "--payload", json.dumps(ARGUMENTS), *flags, "--format", "json"
        )
        return REFUSED if done.exit_code else json.loads(done.out)["task_id"]

    check(through, lambda send: send.options.keys() <= FLAGS.keys())


def test_the_outbox_which_keeps_a_row_that_the_broker_refuses(check, client, sender):
    app, call_of = sender
    outbox, engine = Outbox(app, MetaData()), create_engine("sqlite://")
    outbox.table.create(engine)

    def through(send):
        try:
            with Session(engine) as session, session.begin():
                handle = outbox.send(session, call_of(send))
        except BadRequest:
            return REFUSED
        outbox.relay(engine, burst=True)
        with engine.begin() as connection:
            errors = connection.scalars(select(outbox.table.c.error)).all()
            connection.execute(delete(outbox.table))
        assert all(errors)
        return REFUSED if errors else handle.id

    check(through, lambda send: send.options.get("unique_key") != "own")  # its handle has no task
    engine.dispose()
