"""In every API, the defaults of a retry policy leave what its sender wrote."""

import dataclasses
import json
from uuid import uuid4

import pytest

from tq import App, Retry, Task
from tq.app.hints import warn_once
from tq.broker.api.grpc.decode import submit_of
from tq.broker.api.rest.models.convert import read_task
from tq.integrations.rustq import JobOptions
from tq.model import ids
from tq.model.retry import DEFAULT_RETRY, LINEAR, delay_ms
from tq.proto import taskqueue_pb2 as pb

HOUR_MS = 3_600_000


def in_seconds(retry):
    return {name if name == "strategy" else f"{name}_seconds": value for name, value in retry.items()}


def through_python(name, retry, **options):
    return Task(name, retry=Retry(**retry), **options).spec_with(ids.new_id())


def through_rest(name, retry, **options):
    body = {"task_type": name, "retry": in_seconds(retry), **options}
    return read_task(json.dumps(body).encode(), ids.new_id, False)[0]


def through_grpc(name, retry, **options):
    fields = in_seconds(retry) | {"strategy": retry.get("strategy", "exponential").upper()}
    task = pb.TaskSpec(task_type=name, retry=pb.RetryPolicy(**fields), **options)
    return submit_of([task], new_id=ids.new_id, batch=False).tasks[0]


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
@pytest.mark.parametrize(
    ("retry", "third_ms"),
    [
        ({"base": 86_400}, 96 * HOUR_MS),
        ({"base": 3600}, 4 * HOUR_MS),
        ({"strategy": "linear", "base": 7200}, 6 * HOUR_MS),
        ({"strategy": "fixed", "base": 7200}, 2 * HOUR_MS),
        ({"base": 3599}, HOUR_MS),
        ({"base": 7200, "cap": 3600}, HOUR_MS),
    ],
)
def test_the_default_cap_applies_only_to_a_shorter_base(send, retry, third_ms, name, warnings):
    policy = send(name, retry).retry

    assert delay_ms(policy._replace(jitter_permille=0), 3, bytes(16)) == third_ms
    assert warnings() == []


@every_api
@pytest.mark.parametrize(
    ("delays", "options", "max_retries"),
    [
        (5, {}, 5),
        (2, {}, 3),
        (5, {"max_retries": 3}, 3),
        (5, {"max_retries": 0}, 0),
        (2, {"max_retries": 9}, 9),
    ],
)
def test_an_omitted_max_retries_uses_every_listed_delay(send, delays, options, max_retries, name, warnings):
    assert send(name, {"strategy": "custom", "delays": [1] * delays}, **options).max_retries == max_retries
    assert warnings() == []


@pytest.mark.parametrize("send", [through_rest, through_grpc])
def test_delays_beside_another_strategy_are_reported(send, name, warnings):
    spec = send(name, {"strategy": "linear", "delays": [60] * 5})

    assert (spec.retry.strategy, spec.max_retries) == (LINEAR, 3)
    (warning,) = warnings()
    assert "set the strategy to custom" in warning


def test_a_send_uses_the_delays_that_are_in_force():
    task = App().task(retry=[1] * 5)(lambda: None)
    senders = [task, task.options(retry=[1] * 7), task.options(max_retries=3), task.options(retry=Retry())]

    assert [each.prepare().task.spec_with(b"").max_retries for each in senders] == [5, 7, 3, 3]


def test_rustq_attempts_beyond_the_default_retries_are_reported(caplog):
    warn_once.cache_clear()

    given = [JobOptions(attempts=5), JobOptions(attempts=4), JobOptions(attempts=9, max_retries=5)]

    assert [each.retries for each in given] == [3, 3, 5]
    assert caplog.messages == [
        "attempts is 5, but max_retries is 3, which allows only 4; set max_retries to 4"
    ]
