"""Cases for both outboxes that a generated history seldom reaches. `program` runs them."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from tests.integration.outboxes.applications import DjangoApplication, app, note
from tests.integration.outboxes.histories import Crash, value_of
from tq import BadRequest, Client, Concurrency, Debounce, PayloadTooLarge
from tq.integrations.outbox import relay as shared_relay

SCENARIOS = []
ORDERED = Concurrency(1, key="key", ordered=True)


def scenario(function):
    SCENARIOS.append(function)
    return function


def new_queue(**options):
    """Return a task function, and a function that returns the arguments in its queue, oldest first."""
    queue = uuid.uuid4().hex

    def submitted():
        tasks = reversed(app.client.list_tasks(queue=queue, limit=1000).tasks)
        return [value_of(app.client.get_task(each.task_id, with_payload=True).payload) for each in tasks]

    return note.options(queue=queue, **options), submitted


def commit(application, *calls):
    writer = application.writer(is_plain=True)
    writer.begin()
    try:
        for call in calls:
            writer.send(call)
        writer.flush()
    except BadRequest:
        writer.rollback()
        raise
    writer.commit()


def elsewhere(application, function, *arguments):
    with ThreadPoolExecutor(1) as thread:
        thread.submit(function, *arguments).result()
        thread.submit(application.close_thread)


def during_first_submit(patch, function):
    submit = Client.submit_tasks

    def submit_late(client, specs, **options):
        patch.setattr(Client, "submit_tasks", submit)
        function()
        submit(client, specs, **options)

    patch.setattr(Client, "submit_tasks", submit_late)


@scenario
def a_slow_relay_does_not_repeat_a_stale_revision(application, url, patch):
    task, submitted = new_queue(debounce=Debounce("1h"))
    task.send(0)
    commit(application, task.prepare(1))

    def overtake():
        commit(application, task.prepare(2))
        application.relay(3)

    during_first_submit(patch, lambda: elsewhere(application, overtake))
    application.burst()

    assert submitted() == [2]


@scenario
def a_crash_after_a_split_batch_does_not_repeat_a_stale_revision(application, url, patch):
    task, submitted = new_queue(debounce=Debounce("1h"))
    waiting, submit = task.send(0), Client.submit_tasks
    commit(application, task.prepare(1), task.prepare(2))

    def submit_singly(client, specs, **options):
        if len(specs) > 1:
            raise PayloadTooLarge("too large")
        submit(client, specs, **options)
        if value_of(specs[0].payload) == 2:
            raise Crash
        waiting.cancel()

    with patch.context() as faults, suppress(Crash):
        faults.setattr(Client, "submit_tasks", submit_singly)
        application.burst()
    application.burst()

    assert submitted() == [1, 2]


@scenario
def a_rejected_row_holds_back_only_its_key(application, url, patch):
    patch.setattr(application.relay_module, "BATCH_ROWS_MAX", 2)
    (task, submitted), missing = new_queue(), str(uuid.uuid4())
    ordered = task.options(concurrency=ORDERED)
    commit(
        application, ordered.options(dependencies=[missing]).prepare(0), *map(ordered.prepare, range(1, 6))
    )
    commit(application, task.options(concurrency=Concurrency(1, key="other", ordered=True)).prepare("other"))

    application.burst()
    assert submitted() == ["other"]

    note.options(task_id=missing).send(0)
    application.retry_now()
    application.burst()
    assert submitted() == ["other", *range(6)]


@scenario
def a_relay_that_hangs_holds_back_only_its_keys(application, url, patch):
    patch.setattr(application.relay_module, "BATCH_ROWS_MAX", 2)
    patch.setattr(shared_relay, "HUNG_S", 0)
    task, submitted = new_queue()
    commit(application, *map(task.options(concurrency=ORDERED).prepare, range(6)))
    commit(application, task.prepare("free"))

    def relay_beside_it():
        application.relay(4)
        assert "free" in submitted()

    during_first_submit(patch, lambda: elsewhere(application, relay_beside_it))
    application.burst()

    assert [each for each in submitted() if each != "free"] == list(range(6))


@scenario
def a_task_stays_behind_the_ordered_one_that_it_depends_on(application, url, patch):
    (task, submitted), first = new_queue(), str(uuid.uuid4())
    ordered = task.options(concurrency=ORDERED, task_id=first)
    commit(application, ordered.prepare(1), task.options(dependencies=[first]).prepare(2))

    application.burst()

    assert submitted() == [1, 2]


@scenario
def a_task_of_nine_mebibytes_is_stored(application, url, patch):
    if url.startswith("mysql"):
        (task, submitted), value = new_queue(concurrency=ORDERED), bytes(range(256)) * 9 * 4096
        commit(application, task.prepare(value))

        application.burst()

        assert [each == value for each in submitted()] == [True]


@scenario
def a_session_and_its_connection_keep_the_order_of_their_sends(application, url, patch):
    if isinstance(application, DjangoApplication):
        return
    from sqlalchemy.orm import Session

    task, submitted = new_queue(concurrency=ORDERED)
    with Session(application.engine) as session, session.begin():
        for value, target in enumerate([session, session.connection()] * 2):
            application.outbox.send(target, task.prepare(value))
    application.burst()

    assert submitted() == [0, 1, 2, 3]


@scenario
def django_sends_or_raises_in_every_state_of_a_connection(application, url, patch):
    if not isinstance(application, DjangoApplication):
        return
    from django.db import connection, transaction

    task, submitted = new_queue(concurrency=ORDERED)
    with transaction.atomic():
        transaction.on_commit(lambda: task.send_on_commit("callback"))
        task.send_on_commit("atomic")
    with transaction.atomic(), pytest.raises(transaction.TransactionManagementError, match="atomic"):
        transaction.set_rollback(True)
        task.send_on_commit("broken")
    transaction.set_autocommit(False)
    task.send_on_commit("rolled back")
    transaction.rollback()
    task.send_on_commit("manual")
    with transaction.atomic():
        task.send_on_commit("atomic in manual")
    transaction.commit()
    transaction.set_autocommit(True)
    application.burst()

    assert submitted() == ["atomic", "callback", "manual", "atomic in manual"]
    assert "commit" not in vars(connection)


@scenario
def django_without_the_outbox_warns_of_a_callback_that_waits_for_autocommit(application, url, patch):
    if not isinstance(application, DjangoApplication):
        return
    from django.db import transaction
    from django.test import modify_settings

    task, submitted = new_queue()
    patch.setattr("tq.integrations.django.transactions.warn_once", (warnings := []).append)
    with modify_settings(INSTALLED_APPS={"remove": "tq.integrations.django.outbox"}):
        with transaction.atomic():
            transaction.on_commit(lambda: task.send_on_commit("callback"))
        transaction.set_autocommit(False)
        with transaction.atomic():
            task.send_on_commit("once autocommit is on")
        transaction.commit()
        transaction.set_autocommit(True)

    assert submitted() == ["callback", "once autocommit is on"]
    assert ["autocommit is off" in each for each in warnings] == [True]
