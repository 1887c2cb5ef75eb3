"""However a retry policy is stated, its delays are used as written, apart from jitter and a given cap."""

import json
import time
from copy import deepcopy
from typing import NamedTuple

import pytest
from celery import Celery

from tests.conformance.node import evaluate
from tq import App, Client, Retry, RetryPolicy, Task
from tq.broker.api.grpc.decode import submit_of
from tq.broker.api.rest.models.convert import read_task
from tq.model import ids
from tq.model.retry import CUSTOM, FIXED, delay_ms
from tq.proto import taskqueue_pb2 as pb

HOUR_S, DAY_S = 3600, 86_400


class Case(NamedTuple):
    """One delay is stated as a fixed delay, and several as a list. None leaves a value out."""

    delays_s: tuple[int, ...]
    cap_s: int | None = None
    jitter: float | None = None

    @property
    def is_fixed(self):
        return len(self.delays_s) == 1

    def fields(self, base="base", delays="delays", cap="cap"):
        if self.is_fixed:
            fields = {"strategy": "fixed", base: self.delays_s[0]}
        else:
            fields = {"strategy": "custom", delays: list(self.delays_s)}
        fields |= {cap: self.cap_s, "jitter": self.jitter}
        return {name: value for name, value in fields.items() if value is not None}

    def api_fields(self):
        return self.fields("base_seconds", "delays_seconds", "cap_seconds")


CASES = [
    Case(delays_s, cap_s, jitter)
    for delays_s in ((60,), (HOUR_S,), (6 * HOUR_S,), (300 * DAY_S,), (HOUR_S, DAY_S), (7 * DAY_S, 60, DAY_S))
    for cap_s in (None, HOUR_S, 2 * HOUR_S)
    for jitter in (None, 0)
]
WITHOUT_OPTIONS = [case for case in CASES if case.cap_s is None and case.jitter == 0]


def nothing():
    pass


def policy_of(retry):
    return Task("t", retry=retry).spec_with(ids.new_id()).retry


def through_retry(address):
    return {case: policy_of(Retry(**case.fields())) for case in CASES}


def through_copied_retry(address):
    return {case: policy_of(deepcopy(Retry(**case.fields()))) for case in CASES}


def through_list(address):
    return {case: policy_of(list(case.delays_s)) for case in WITHOUT_OPTIONS}


def through_retry_policy(address):
    def stated(case):
        delays_ms = tuple(delay_s * 1000 for delay_s in case.delays_s)
        fields = {"base_ms": delays_ms[0]} if case.is_fixed else {"delays_ms": delays_ms}
        if case.cap_s is not None:
            fields["cap_ms"] = case.cap_s * 1000
        if case.jitter is not None:
            fields["jitter_permille"] = case.jitter * 1000
        return RetryPolicy(FIXED if case.is_fixed else CUSTOM, **fields)

    return {case: policy_of(stated(case)) for case in CASES}


def through_decorator(address):
    app = App(address)
    try:
        return {
            case: app.task(name=str(case), retry=Retry(**case.fields()))(nothing).send().info().view.retry
            for case in CASES
        }
    finally:
        app.close()


def through_rest(address):
    def read(case):
        body = {"task_type": "t", "retry": {"cap_seconds": None} | case.api_fields()}
        return read_task(json.dumps(body).encode(), ids.new_id, False)[0].retry

    return {case: read(case) for case in CASES}


def through_grpc(address):
    def read(case):
        fields = case.api_fields()
        retry = pb.RetryPolicy(**fields | {"strategy": fields["strategy"].upper()})
        return (
            submit_of([pb.TaskSpec(task_type="t", retry=retry)], new_id=ids.new_id, batch=False)
            .tasks[0]
            .retry
        )

    return {case: read(case) for case in CASES}


def through_typescript(address):
    source = f"""
        const app = new tq.App(), sent = [];
        for (const retry of {json.dumps([in_milliseconds(case.fields()) for case in CASES])})
            sent.push((await app.external(`t${{sent.length}}`, {{ retry }}).send({{}})).id);
        await app.close();
        return sent;"""
    task_ids = evaluate(source, {"TQ_BROKER_ADDR": address})
    with Client(address) as client:
        return {case: client.get_task(each).view.retry for case, each in zip(CASES, task_ids, strict=True)}


def in_milliseconds(fields):
    """The TypeScript SDK takes durations with a unit."""
    durations = {name: f"{fields[name] * 1000}ms" for name in ("base", "cap") if name in fields}
    if "delays" in fields:
        durations["delays"] = [f"{each * 1000}ms" for each in fields["delays"]]
    return fields | durations


@pytest.mark.parametrize(
    "state",
    [
        *(through_retry, through_copied_retry, through_list, through_retry_policy, through_decorator),
        *(through_rest, through_grpc, through_typescript),
    ],
)
def test_delays_are_used_as_written(state, tq_broker):
    for case, policy in state(tq_broker.address).items():
        for failures in (1, 2, 3):
            written_ms = 1000 * case.delays_s[min(failures, len(case.delays_s)) - 1]
            cap_ms = 1000 * case.cap_s if case.cap_s else 2 * written_ms
            capped_ms = min(written_ms, cap_ms)
            spread_ms = capped_ms // 10 if case.jitter is None else 0
            delays_ms = [delay_ms(policy, failures, bytes([number]) * 16) for number in range(20)]

            assert capped_ms - spread_ms <= min(delays_ms), case
            assert max(delays_ms) <= min(capped_ms + spread_ms, cap_ms), case
            if spread_ms and case.cap_s is None:
                assert min(delays_ms) < written_ms < max(delays_ms), case


@pytest.mark.parametrize("delay_s", [6 * HOUR_S, 300 * DAY_S])
@pytest.mark.parametrize("option", ["default_retry_delay", "countdown"])
def test_celery_delays_are_used_as_written(option, delay_s, tq_broker):
    """Celery has no policy in tq. It sends each retry as a new task."""
    with Celery(broker=f"tq://{tq_broker.address}", set_as_current=False) as app:
        declared = {} if option == "countdown" else {option: delay_s}
        task = app.task(name="t", shared=False, **declared)(nothing)
        task.push_request(id=ids.to_text(ids.new_id()), called_directly=False, args=(), kwargs={})
        before_s = time.time()
        task.retry(throw=False, countdown=None if declared else delay_s)
        after_s = time.time()

    with Client(tq_broker.address) as client:
        (sent,) = client.list_tasks().tasks
    # The broker's virtual clock has stood still since before the retry.
    earliest_s = min(before_s, tq_broker.clock.now_ms() / 1000) - (after_s - before_s)
    assert earliest_s - 1 <= sent.view.schedule_at_ms / 1000 - delay_s <= after_s + 1


@pytest.mark.parametrize(
    ("others", "is_used"), [({}, True), ({"jitter": 0}, True), ({"base_seconds": 1}, False)]
)
def test_a_list_of_delays_needs_no_strategy(others, is_used):
    fields = {"delays_seconds": [HOUR_S, DAY_S], **others}
    (in_rest,) = read_task(json.dumps({"task_type": "t", "retry": fields}).encode(), ids.new_id, False)
    sent = pb.TaskSpec(task_type="t", retry=pb.RetryPolicy(**fields))
    (in_grpc,) = submit_of([sent], new_id=ids.new_id, batch=False).tasks

    assert [each.retry.strategy == CUSTOM for each in (in_rest, in_grpc)] == [is_used] * 2
