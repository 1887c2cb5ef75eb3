"""A default of a retry policy that overrides a given value stays in force, and is reported once."""

import dataclasses
import json
from uuid import uuid4

import pytest

from tq import App, Retry, Task, ids
from tq.app.hints import warn_once
from tq.broker.api.grpc.decode import submit_of
from tq.broker.api.rest.models.convert import read_task
from tq.integrations.rustq import JobOptions
from tq.proto import taskqueue_pb2 as pb
from tq.retry import DEFAULT_RETRY, LINEAR, delay_ms

HOUR_MS = 3_600_000


def in_seconds(retry):
    return {name if name == "strategy" else f"{name}_seconds": value for name, value in retry.items()}


def through_python(name, retry, **options):
    return Task(name, retry=Retry(**retry), **options).spec_with(ids.new_id()).retry


def through_rest(name, retry, **options):
    body = {"task_type": name, "retry": in_seconds(retry), **options}
    return read_task(json.dumps(body).encode(), ids.new_id, False)[0].retry


def through_grpc(name, retry, **options):
    fields = in_seconds(retry) | {"strategy": retry.get("strategy", "exponential").upper()}
    task = pb.TaskSpec(task_type=name, retry=pb.RetryPolicy(**fields), **options)
    return submit_of([task], new_id=ids.new_id, batch=False).tasks[0].retry


every_api = pytest.mark.parametrize("send", [through_python, through_rest, through_grpc])


@pytest.fixture
def name():
    return f"task-{uuid4()}"


@pytest.fixture
def warnings(name, caplog, capfd):
    """The client logs through `logging`, and the broker writes its own lines."""

    def read():
        written = "".join(capfd.readouterr()).splitlines()
        return [line for line in caplog.messages or written if name in line]

    return read


def test_the_default_cap_is_an_hour():
    assert Retry().cap == 3600
    assert Retry().policy() == DEFAULT_RETRY
    assert Retry(delays=["1s", "1m"]).policy().cap_ms == HOUR_MS


def test_a_changed_copy_knows_whether_its_cap_was_given():
    assert dataclasses.replace(Retry(jitter=0), delays=["2h"]).policy().cap_ms == 2 * HOUR_MS
    assert dataclasses.replace(Retry(jitter=0, cap=3600), delays=["2h"]).policy().cap_ms == HOUR_MS


def test_the_jitter_of_the_longest_delay_stays_within_a_year():
    assert Retry("fixed", base="365d").policy().cap_ms == 365 * 24 * HOUR_MS


@every_api
@pytest.mark.parametrize("strategy", ["exponential", "linear"])
def test_a_growing_delay_stays_under_the_default_cap_with_one_warning(send, strategy, name, warnings):
    for _ in range(2):
        policy = send(name, {"strategy": strategy, "base": 7200})

    assert 0.9 * HOUR_MS <= delay_ms(policy, 2, bytes(16)) <= HOUR_MS
    (warning,) = warnings()
    assert "set cap" in warning


@every_api
def test_more_delays_than_the_default_retries_are_reported(send, name, warnings):
    send(name, {"strategy": "custom", "delays": [1, 2, 3, 4]})

    (warning,) = warnings()
    assert "set max_retries to 4" in warning


@pytest.mark.parametrize("send", [through_rest, through_grpc])
def test_delays_beside_another_strategy_are_reported(send, name, warnings):
    assert send(name, {"strategy": "linear", "delays": [60]}).strategy == LINEAR

    (warning,) = warnings()
    assert "set the strategy to custom" in warning


@every_api
def test_nothing_is_reported_unless_a_default_overrides_a_value(send, name, warnings):
    send(name, {"base": 3600})
    send(name, {"base": 7200, "cap": 3600})
    send(name, {"strategy": "fixed", "base": 7200})
    send(name, {"strategy": "custom", "delays": [1, 2, 86_400]})
    send(name, {"strategy": "custom", "delays": [1, 2, 3, 4]}, max_retries=4)

    assert warnings() == []


def test_a_task_warns_when_it_is_declared(name, warnings):
    App().task(name=name, retry=Retry(base="2h"))(lambda: None)

    assert len(warnings()) == 1


def test_rustq_attempts_beyond_the_default_retries_are_reported(caplog):
    warn_once.cache_clear()

    given = [JobOptions(attempts=5), JobOptions(attempts=4), JobOptions(attempts=9, max_retries=5)]

    assert [each.retries for each in given] == [3, 3, 5]
    assert caplog.messages == [
        "attempts is 5, but max_retries is 3, which allows only 4; set max_retries to 4"
    ]
