"""Bootsteps under `tq-worker`: their life cycle, their timer, and those that it cannot run."""

import asyncio
import signal
import sys
import threading

import pytest
from celery import bootsteps
from celery.exceptions import ImproperlyConfigured

from tests.support.waiting import DEADLINE_S
from tests.unit.integrations.celery.conftest import FLAGS
from tq.integrations.celery.tq_worker import bootsteps as module
from tq.integrations.celery.tq_worker.bootsteps import Bootsteps
from tq.integrations.celery.tq_worker.node import Node

METHODS = ("create", "start", "close", "stop", "terminate", "shutdown")


@pytest.fixture(autouse=True)
def patient_stop(monkeypatch):
    monkeypatch.setattr(module, "STOP_WAIT_S", DEADLINE_S)


@pytest.fixture
def calls():
    return []


@pytest.fixture
def step(calls):
    def step(name, base=bootsteps.StartStopStep, **members):
        def recorder(method):
            return lambda self, parent: calls.append(f"{name}.{method}")

        return type(base)(
            name, (base,), {"__module__": "shop"} | {each: recorder(each) for each in METHODS} | members
        )

    return step


@pytest.fixture
def create(app):
    def create(worker=(), consumer=()):
        app.steps["worker"].update(worker)
        app.steps["consumer"].update(consumer)
        return Bootsteps(Node(app, FLAGS), {})

    return create


def run(steps, *, until=None, is_cold=False):
    try:
        asyncio.run(steps.start())
        assert until is None or until.wait(DEADLINE_S)
    finally:
        steps.stop(is_cold=is_cold)


@pytest.mark.parametrize(("is_cold", "ending"), [(False, "stop"), (True, "terminate")])
def test_the_life_cycle_follows_requirements(create, step, calls, is_cold, ending):
    first = step("Z", requires=["celery.worker.components:Timer"])
    of_consumer = step("C", requires={"celery.worker.consumer.connection:Connection"})

    run(create([step("A", requires=[first])], [of_consumer]), is_cold=is_cold)

    assert calls == [
        *(f"{name}.{method}" for method in ("create", "start", "close") for name in "ZAC"),
        *("C.stop", f"A.{ending}", f"Z.{ending}", "C.shutdown"),
    ]


def test_disabled_steps_are_neither_created_nor_refused(create, step, calls):
    needs_hub = step("B", include_if=lambda *_: False, requires=["celery.worker.components:Hub"])

    run(create([step("A", enabled=False), needs_hub], [step("C", bootsteps.ConsumerStep, enabled=False)]))

    assert calls == []


def test_a_plain_step_is_created_but_not_started_as_in_celery(create, step, calls):
    run(create([step("A", bootsteps.Step, requires=["celery.worker.components:Pool"])]))

    assert calls == ["A.create"]


def test_the_service_that_a_step_creates_is_started_and_stopped(create, calls):
    class Service(bootsteps.StartStopStep):
        def create(self, parent):
            return type(
                "Service",
                (),
                {"start": lambda _: calls.append("start"), "stop": lambda _: calls.append("stop")},
            )()

    run(create([Service]))

    assert calls == ["start", "stop"]


def test_the_timer_runs_only_between_start_and_stop_and_survives_errors(create, step, calls, caplog):
    repeated = threading.Event()

    def tick():
        calls.append("tick")
        if calls.count("tick") == 3:
            repeated.set()
        raise KeyError("in the timer")

    def schedule(self, parent):
        parent.timer.call_repeatedly(0.001, tick, priority=10)

    run(create([step("A", create=schedule)]), until=repeated)

    assert (calls[0], set(calls[1:-2]), calls[-2:]) == ("A.start", {"tick"}, ["A.close", "A.stop"])
    assert "in the timer" in caplog.text


def test_a_timer_call_that_exits_asks_the_worker_to_drain(create, step, monkeypatch):
    signalled, numbers = threading.Event(), []
    monkeypatch.setattr(module.os, "kill", lambda _pid, number: (numbers.append(number), signalled.set()))

    run(
        create([step("A", start=lambda _, parent: parent.timer.call_repeatedly(0.001, sys.exit))]),
        until=signalled,
    )

    assert numbers == [signal.SIGTERM]


def test_a_step_that_fails_to_start_is_named_and_earlier_ones_are_stopped(create, step, calls):
    steps = create([step("A"), step("B", start=lambda _, parent: parent.hub)])

    with pytest.raises(ImproperlyConfigured, match=r"bootstep shop\.B: .*no attribute 'hub'"):
        run(steps)

    assert calls == ["A.create", "B.create", "A.start", "A.close", "A.stop"]


def test_a_step_that_fails_to_stop_does_not_keep_others_running(create, step, calls, caplog):
    run(create([step("A"), step("B", stop=lambda *_: 1 / 0)]))

    assert calls[-1] == "A.stop" and "shop.B failed in stop()" in caplog.text


def test_a_step_that_hangs_does_not_keep_the_worker_running(create, step, caplog, monkeypatch):
    monkeypatch.setattr(module, "STOP_WAIT_S", 0.01)
    released = threading.Event()

    run(create([step("A", stop=lambda *_: released.wait(DEADLINE_S))]))
    released.set()

    assert "have not stopped" in caplog.text


@pytest.mark.parametrize(
    ("members", "reason"),
    [
        ({"base": bootsteps.ConsumerStep}, "it consumes messages"),
        ({"register_with_event_loop": lambda *_: None}, "it registers with Celery's event loop"),
        ({"requires": ["celery.worker.components:Pool"]}, "it requires Celery's Pool"),
        ({"requires": ["celery.worker.consumer:Gossip"]}, "it requires Celery's Gossip"),
        ({"create": lambda _, parent: parent.hub}, "no attribute 'hub'"),
        ({"__init__": lambda _, parent: parent.connection}, "no attribute 'connection'"),
    ],
)
def test_a_step_that_needs_more_than_a_timer_is_refused_with_the_reason(create, step, members, reason):
    with pytest.raises(ImproperlyConfigured, match=rf"bootstep shop\.A: .*{reason}.*use `celery worker`"):
        create(consumer=[step("A", **members)])
