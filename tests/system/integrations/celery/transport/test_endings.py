"""A task that tq ends does not leave its result pending."""

import signal
from types import SimpleNamespace

import pytest
from billiard.exceptions import WorkerLostError
from celery import chord, group, states
from celery.exceptions import ChordError, TaskError, TaskRevokedError
from kombu import Connection

from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.integrations.celery.shop import make_app
from tests.system.integrations.celery.transport.conftest import extended_worker
from tq.integrations.celery.endpoint import endpoint_of
from tq.integrations.celery.messages.lookup import UNFINISHED
from tq.integrations.celery.messages.revocations import RECENT_KEY, RECENT_SECONDS, Revocations
from tq.integrations.celery.results.recorder import EndingRecorder
from tq.model.task import CRASH_LIMIT

DAY_MS = 86_400_000


def tasks_of(site, app, **filters):
    return site.admin.list_tasks(queue=app.conf.task_default_queue, **filters).tasks


def record_endings(app, until):
    recorder = EndingRecorder(app, lambda: [app.conf.task_default_queue])
    wait_until(lambda: recorder.poll() or until())


def test_a_task_that_kills_its_workers_fails_alone_and_ends_its_chord(site, app):
    queue, add = app.conf.task_default_queue, app.tasks["add"]
    members = [app.signature("poison").on_error(app.signature("errback", queue="errbacks")), add.s(1, 1)]
    joined = chord(members, app.tasks["total"].s(), app=app).delay()
    others = group(add.s(n, n) for n in range(4)).delay()
    poison = joined.parent.results[0]

    for _ in range(2 * CRASH_LIMIT):  # on a busy machine, a start may go unreported
        with extended_worker(site, queue, "-P", "solo") as worker:
            assert worker.wait(DEADLINE_S) == -signal.SIGKILL
        wait_until(lambda: not tasks_of(site, app, status="in_progress"))
        if tasks_of(site, app, status="dead_letter"):
            break

    assert [task.task_id for task in tasks_of(site, app, status="dead_letter")] == [poison.id]
    with pytest.raises(WorkerLostError, match="lost its worker 3 times"):
        poison.get(DEADLINE_S)
    with extended_worker(site, queue, "-P", "solo"):
        assert others.get(DEADLINE_S) == [0, 2, 4, 6]
        with pytest.raises(ChordError, match="WorkerLostError"):
            app.AsyncResult(joined.id).get(DEADLINE_S)
        wait_until(lambda: site.admin.list_tasks(queue="errbacks").total == 1)


def test_a_dead_letter_without_a_result_reads_as_a_failure_until_it_is_forgotten(site, app):
    result = app.tasks["add"].delay(1, 1)
    with Connection(site.url) as connection, connection.SimpleQueue(app.conf.task_default_queue) as queue:
        queue.get(timeout=DEADLINE_S).reject()

    with pytest.raises(TaskError, match="the consumer rejected the message"):
        result.get(DEADLINE_S)
    assert app.AsyncResult(result.id).state == states.FAILURE
    result.forget()
    assert app.AsyncResult(result.id).state == states.PENDING


def test_a_purged_task_is_revoked_for_a_process_that_sent_it_or_saw_it_waiting(site, app):
    sent, seen, unseen = (app.tasks["add"].delay(1, 1) for _ in range(3))
    members = group(app.tasks["add"].s(n, n) for n in range(2)).delay()
    for result in (seen, unseen):  # as if another process had sent them
        UNFINISHED.discard(endpoint_of(site.url).client, result.id)
    assert seen.state == states.PENDING

    site.admin.purge("pending", queue=app.conf.task_default_queue)

    assert [each.state for each in (seen, unseen)] == [states.REVOKED, states.PENDING]
    for result in (sent, members):
        with pytest.raises(TaskRevokedError, match="purged through tq"):
            result.get(DEADLINE_S)


@pytest.mark.parametrize("is_awaited", [True, False])
def test_a_sender_forgets_a_task_whose_result_it_has_read(site, app, is_awaited):
    result, client = app.tasks["add"].delay(1, 1), endpoint_of(site.url).client
    assert UNFINISHED.seen_s(client, result.id)

    app.backend.store_result(result.id, 2, states.SUCCESS)

    assert (result.get(DEADLINE_S) if is_awaited else app.backend.get_result(result.id)) == 2
    assert UNFINISHED.seen_s(client, result.id) is None


@pytest.mark.parametrize("is_tq", [True, False], ids=["tq", "another-backend"])
def test_a_worker_stores_a_cancel_for_the_whole_chain(site, tmp_path, is_tq):
    with make_app(site.url, f"chain-{is_tq}", None if is_tq else f"file://{tmp_path}") as app:
        last = (app.tasks["add"].s(1, 1) | app.tasks["add"].s(1)).delay()
        site.admin.cancel_task(last.parent.id)

        record_endings(app, until=lambda: app.AsyncResult(last.id).state == states.REVOKED)

        assert "cancelled through tq" in str(app.AsyncResult(last.parent.id).result)


def test_a_worker_stores_no_cancel_for_an_id_that_was_sent_again(site, app):
    other, reused = (app.tasks["add"].delay(1, 1).id for _ in range(2))  # the newer one is examined first
    site.admin.cancel_task(reused)
    site.admin.cancel_task(other)
    app.tasks["add"].apply_async((1, 1), task_id=reused)

    record_endings(app, until=lambda: app.backend.stored_meta(other)["status"] == states.REVOKED)

    assert app.AsyncResult(reused).state == states.PENDING


def test_an_old_revocation_covers_only_tasks_sent_before_celery_would_have_forgotten_it(site, app):
    task_id = f"reminder-{app.conf.task_default_queue}"
    app.tasks["add"].apply_async((1, 1), task_id=task_id)
    (sent_ms,) = [task.view.created_ms for task in tasks_of(site, app)]
    app.control.revoke(task_id)
    site.admin.kv.delete(RECENT_KEY, field=task_id)
    revocations = Revocations(site.admin, now_s=lambda: (sent_ms + 20 * DAY_MS) / 1000)

    def covers(created_ms, celery_id=task_id):
        return revocations.covers(celery_id, SimpleNamespace(created_ms=created_ms))

    assert covers(sent_ms) and covers(sent_ms + RECENT_SECONDS * 1000 // 2)
    assert not covers(sent_ms + 10 * DAY_MS) and not covers(sent_ms, "another")
    revocations.close()


def test_revoking_frees_the_places_of_tasks_with_an_eta_when_no_worker_runs(site, app):
    task_ids = [None, f"named-{app.conf.task_default_queue}"]
    results = [app.tasks["add"].apply_async((1, 1), countdown=86_400, task_id=each) for each in task_ids]

    app.control.revoke([each.id for each in results])

    assert [task.status for task in tasks_of(site, app)] == ["cancelled"] * 2
    assert [each.state for each in results] == [states.REVOKED] * 2
