"""A backlog in one queue does not hold up the worker's other queues."""

import pytest
from kombu import Connection, Consumer, Queue

from tests.support.waiting import DEADLINE_S
from tests.system.integrations.celery.conftest import SHOP
from tq.integrations.celery.settings import check_settings


@pytest.mark.parametrize(
    "command",
    [
        ("celery", "-A", SHOP, "worker", "-P", "solo", "--prefetch-multiplier", "1"),
        ("tq-worker", f"{SHOP}:app", "--kind", "thread", "--concurrency", "1", "--prefetch", "0"),
    ],
    ids=["celery", "tq-worker"],
)
def test_the_queues_of_a_worker_take_turns(site, app, command):
    name = app.conf.task_default_queue
    reports = [app.send_task("add", (1, 1)).id for _ in range(20)]
    mails = [app.send_task("add", (1, 1), queue=f"{name}.orders").id for _ in range(3)]

    with site.start(name, *command):
        ended = site.admin.wait_for_tasks(reports + mails, DEADLINE_S)

    tokens = [each.attempts[-1].token for each in ended]
    assert max(tokens[20:]) < tokens[10]


@pytest.mark.parametrize(
    ("strategy", "expected"), [(None, "abcabc"), ("priority", "bbccaa"), ("sorted", "aabbcc")]
)
def test_a_consumer_follows_the_queue_order_strategy(site, app, strategy, expected):
    prefix, received = app.conf.task_default_queue, []
    for name in "ccbbaa":
        app.send_task("add", queue=prefix + name)

    def receive(body, message):
        received.append(message.delivery_info["routing_key"][-1])
        message.ack()

    options = {"queue_order_strategy": strategy} if strategy else {}
    queues = [Queue(prefix + name) for name in "bca"]
    with (
        Connection(site.url, transport_options=options) as connection,
        Consumer(connection, queues, callbacks=[receive], prefetch_count=1),
    ):
        while len(received) < len(expected):
            connection.drain_events(timeout=DEADLINE_S)

    assert "".join(received) == expected


@pytest.mark.parametrize(("strategy", "is_warned"), [("priority", False), ("shop.Cycle", True)])
def test_only_an_unknown_strategy_is_warned_of(app, caplog, strategy, is_warned):
    app.conf.broker_transport_options = {"queue_order_strategy": strategy}

    check_settings(app)

    assert ["the queues take turns" in each for each in caplog.messages if "strategy" in each] == [
        True
    ] * is_warned
