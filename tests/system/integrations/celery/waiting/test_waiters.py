"""Every waiter for a result gets it. `tests/interop` repeats this with eventlet, Celery 5.6 and Redis."""

import uuid
from contextlib import ExitStack

import pytest
from celery import Celery
from celery.exceptions import TimeoutError as ResultTimeout

from lab.processes import TCP_ONLY, broker_address
from tests.support.brokers import start_broker, start_cluster
from tests.support.waiting import DEADLINE_S
from tests.system.integrations.celery.waiting import orders
from tq.client.sync.watches import Watch
from tq.integrations.celery.endpoint import endpoint_of


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with start_broker(tmp_path_factory.mktemp("waiting"), *TCP_ONLY) as broker:
        url = f"tq://{broker_address(broker)}"
        with endpoint_of(url).client:
            yield url


@pytest.fixture
def app(url):
    with Celery(broker=url, backend=url, set_as_current=False) as app:
        yield app


@pytest.mark.parametrize("style", ["threads", "own-backends", "gevent", "preloaded"])
def test_every_wait_ends_as_it_must_in_generated_orders(tmp_path, url, style):
    orders.assert_every_wait_ends_as_it_must(tmp_path, style, url, 60)


@pytest.mark.parametrize("style", ["threads", "gevent"])
def test_the_first_waiters_of_a_process_may_begin_together(tmp_path, url, style):
    assert orders.outcomes_of(orders.start(tmp_path, style, url, "burst", 20)) == list(range(20))


@pytest.mark.parametrize("style", ["threads", "gevent"])
def test_a_forked_process_gets_results_and_both_free_them(tmp_path, url, style):
    orders.assert_both_processes_get_results_after_a_fork(tmp_path, style, url)


def test_waiters_get_the_results_that_a_new_leader_stores(tmp_path):
    ids = [str(uuid.uuid4()) for _ in range(5)]
    with ExitStack() as stack:
        brokers = start_cluster(tmp_path, stack)
        url = f"tq://{brokers.addresses}"
        stack.enter_context(endpoint_of(url).client)
        programs = [
            stack.enter_context(orders.start(tmp_path, style, url, "failover", ids))
            for style in ("threads", "gevent")
        ]
        for each in programs:
            each.wait_for_event("waiting")

        brokers.kill(brokers.wait_for_leader())
        backend = Celery(broker=url, backend=url, set_as_current=False).backend
        for number, task_id in enumerate(ids):
            backend.mark_as_done(task_id, number)

        assert [orders.outcomes_of(each) for each in programs] == [[0, 1, 2, 3, 4] * 2] * 2


def test_a_callback_that_raises_does_not_cost_another_object_its_result(app):
    first, second = (app.AsyncResult(task_id) for task_id in [str(uuid.uuid4())] * 2)
    first.then(lambda _: 1 / 0)
    calls = []
    second.then(calls.append)
    app.backend.mark_as_done(first.id, 7)

    with pytest.raises(ZeroDivisionError):
        first.get(timeout=DEADLINE_S)
    other = app.AsyncResult(str(uuid.uuid4()))
    app.backend.mark_as_done(other.id, 8)
    assert other.get(timeout=DEADLINE_S) == 8
    app.backend.result_consumer.drain_events(0)

    assert calls == [second]


def test_a_wait_that_is_interrupted_leaves_the_keys_that_it_was_adding_to_the_next(app, monkeypatch):
    interrupted, other = (app.AsyncResult(str(uuid.uuid4())) for _ in range(2))
    calls = []
    interrupted.then(calls.append)
    with pytest.raises(ResultTimeout):
        other.get(timeout=0.001)

    def interrupt(*_, **__):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(Watch, "add", interrupt)
        interrupted.get(timeout=DEADLINE_S)
    app.backend.mark_as_done(interrupted.id, 7)
    app.backend.result_consumer.drain_events(0)

    assert calls == [interrupted]


def test_a_closed_watch_is_replaced_for_those_who_waited(app):
    result, calls = app.AsyncResult(str(uuid.uuid4())), []
    result.then(calls.append)
    with pytest.raises(ResultTimeout):
        result.get(timeout=0.001)

    app.backend.result_consumer.stop()
    app.backend.mark_as_done(result.id, 7)
    app.backend.result_consumer.drain_events(0)

    assert calls == [result]


def test_nested_groups_of_results_that_have_arrived_can_be_joined(app):
    members = [app.AsyncResult(str(uuid.uuid4())) for _ in range(3)]
    for number, member in enumerate(members):
        app.backend.mark_as_done(member.id, number)
        assert member.ready()

    group = app.GroupResult("outer", [members[0], app.GroupResult("inner", members[1:])])

    assert group.results[1].get(timeout=DEADLINE_S) == [1, 2]
    assert [task_id for task_id, _ in group.iter_native(timeout=DEADLINE_S)] == [members[0].id, "inner"]
