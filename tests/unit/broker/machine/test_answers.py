"""Answers to asked signals, and waits that close a task."""

import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows
from tq.broker.engine.workflows.answers import read_answer
from tq.broker.machine.commands import (
    AddSignal,
    CancelTask,
    DeleteTasks,
    RecordAnswer,
    RecordStep,
    RetryTask,
    WaitForStep,
)
from tq.broker.machine.effects import AnswerDecided
from tq.broker.machine.workflows import past_signals, rows, steps
from tq.errors import BadRequest, InvalidStatus, LeaseLost
from tq.messages import TaskRef
from tq.messages.answers import NO_REPLY, REJECTED, REPLIED, UNANSWERED, Answer, NewAnswer
from tq.messages.workflows import DONE, SIGNAL, TIMED_OUT, WAITING
from tq.model.task import Cause

IDLE_MS = 1_000


class Session(Workflows):
    """Task 1 receives messages, which are numbered."""

    def __init__(self):
        super().__init__()
        self.submit(spec(1))

    def ask(self, message):
        return self.reply(AddSignal(task_id(1), "say", task_id(message), b"v", is_asked=True))

    def receive(self, occurrence=1, **fields):
        return self.reply(WaitForStep(self.ref(1, "say", occurrence), SIGNAL, IDLE_MS, **fields))

    def answering(self, message, value, occurrence=1):
        step = RecordStep(self.ref(1, f"answer {message}", occurrence), b"")
        return RecordAnswer(step, NewAnswer(task_id(message), value=value))

    def handle(self, message, value=b"ok", occurrence=1):
        self.ask(message)
        self.receive(occurrence)
        return self.reply(self.answering(message, value))

    def answer(self, message):
        state = self.machine.state
        task = state.live_tasks.get(task_id(1)) or self.record(1)
        return read_answer(state.workflows.stored, task_id(1), task, task_id(message))

    def pass_timeout(self):
        assert self.receive(closes=True).state == WAITING
        self.suspend(1)
        self.wait(IDLE_MS)


@pytest.fixture
def session():
    return Session()


def test_the_first_answer_is_final_and_a_resend_is_no_second_answer(session):
    session.ask(7)
    assert (session.receive()[-6:-3], session.answer(7)) == ((task_id(7), True, None), Answer(UNANSWERED))

    assert session.apply(session.answering(7, b"first")).effects == [AnswerDecided(task_id(1), task_id(7))]
    assert not session.reply(session.answering(7, b"first")).error
    assert "already has an answer" in session.reply(session.answering(7, b"second", occurrence=2)).error
    session.receive(rejection="new code cannot read it")
    session.finish(1)

    assert session.answer(7) == Answer(REPLIED, b"first")
    assert isinstance(session.ask(7), TaskRef) and isinstance(session.ask(8), InvalidStatus)


def test_only_the_lease_holder_answers_and_only_an_asked_signal(session, monkeypatch):
    session.signal(1, "say", signal_id=7)
    session.ask(8)
    stale = session.answering(8, b"")
    stale = stale._replace(step=stale.step._replace(step=stale.step.step._replace(token=0)))
    monkeypatch.setattr(steps, "STEPS_BYTES_MAX", 10)

    refusals = [session.answering(7, b""), session.answering(9, b""), stale, session.answering(8, bytes(10))]

    assert [type(session.reply(each)) for each in refusals] == [
        BadRequest,
        BadRequest,
        LeaseLost,
        LeaseLost,  # it is parked
    ]
    assert (session.answer(8).state, session.owner(1).reached) == (UNANSWERED, 0)


def test_a_value_that_the_task_cannot_use_is_rejected(session):
    session.ask(7)
    session.receive(rejection="not a number")

    assert session.answer(7) == Answer(REJECTED, reason="not a number")


def test_a_cancelled_wait_passes_its_message_on_as_asked(session):
    session.ask(7)
    assert not session.receive(is_cancelled=True).is_asked
    assert session.receive(2).is_asked


def test_continuing_keeps_answers_and_unread_messages_and_drops_the_others(session):
    session.handle(7)
    session.ask(8), session.receive(2), session.ask(9)

    outcome = session.continue_as_new(1)

    assert [session.answer(each).state for each in (7, 8, 9)] == [REPLIED, NO_REPLY, UNANSWERED]
    assert AnswerDecided(task_id(1), task_id(8)) in outcome.effects
    assert isinstance(session.reply(session.answering(8, b"")), BadRequest)
    session.ask(7), session.ask(8)
    assert (session.receive().signal_id, session.receive(2).state) == (task_id(9), WAITING)


@pytest.mark.parametrize(("limit", "value"), [("KEPT_ANSWERS_MAX", 2), ("KEPT_ANSWERS_BYTES_MAX", 5)])
def test_the_oldest_answers_are_forgotten_but_their_keys_are_not(session, monkeypatch, limit, value):
    monkeypatch.setattr(past_signals, limit, value)
    for message in (7, 8, 9):
        session.handle(message)
        session.continue_as_new(1)

    assert [session.answer(each).state for each in (7, 8, 9)] == [NO_REPLY, REPLIED, REPLIED]
    session.ask(7)
    assert session.receive().state == WAITING


def test_plain_signals_do_not_displace_an_answer(session, monkeypatch):
    monkeypatch.setattr(rows, "PAST_SIGNALS_MAX", 2)
    session.handle(7)
    for occurrence in range(2, 6):
        session.signal(1, "say", signal_id=100 + occurrence)
        session.receive(occurrence)
    session.continue_as_new(1)

    assert session.answer(7).state == REPLIED


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_restart_or_a_deletion_forgets_every_answer(session, is_deleted):
    session.handle(7)
    session.continue_as_new(1)
    session.handle(8), session.ask(9)
    session.fail(1)
    assert session.answer(9).state == NO_REPLY

    session.reply(DeleteTasks((task_id(1),))) if is_deleted else session.restart(1)
    session.drain_agenda()

    if not is_deleted:
        assert {session.answer(each).state for each in (7, 8, 9)} == {NO_REPLY}
        assert session.handle(7, b"new").error == ""
        session.apply(CancelTask(task_id(1), True), DeleteTasks((task_id(1),)))
        session.free_revoked_slots()
        session.drain_agenda()
    assert session.is_empty()


def test_a_closing_wait_takes_a_signal_that_came_after_its_deadline(session):
    session.pass_timeout()
    assert isinstance(session.ask(7), TaskRef)

    assert session.receive(closes=True).state == DONE
    assert isinstance(session.ask(8), TaskRef)


def test_a_deploy_can_make_an_overdue_wait_close(session):
    session.receive()
    session.suspend(1)
    session.wait(IDLE_MS)
    session.ask(7)

    assert session.receive(closes=True, updates_wait=True).signal_id == task_id(7)


def cancel_wait(session):
    session.receive(is_cancelled=True)


def retry(session):
    session.fail(1)
    session.reply(RetryTask(task_id(1), -1))


def retry_from_wait(session):
    session.save(1, "goodbye")
    session.fail(1)
    session.retry_from(1, "say")


def retry_from_later_step(session):
    session.save(1, "goodbye")
    session.fail(1)
    session.retry_from(1, "goodbye")


def fail_in_later_step_and_retry(session):
    session.settle(1, cause=Cause.FATAL, failed_steps=("archive",))
    assert isinstance(session.retry(1).replies[0], TaskRef)


def time_out_again_and_retry(session):
    session.reply(WaitForStep(session.ref(1, "say", 2), SIGNAL, 0, closes=True))
    retry(session)


@pytest.mark.parametrize(
    ("event", "is_open"),
    [
        (lambda session: session.continue_as_new(1), True),
        (cancel_wait, True),
        (retry, True),
        (retry_from_wait, True),
        (retry_from_later_step, False),
        (fail_in_later_step_and_retry, False),
        (time_out_again_and_retry, False),
    ],
)
def test_a_closed_task_opens_only_if_it_goes_on_without_the_timeout(session, event, is_open):
    session.pass_timeout()
    assert session.receive(closes=True).state == TIMED_OUT
    assert "has closed" in session.ask(7).text
    session.node = session.node.restart()

    event(session)

    assert isinstance(session.ask(7), TaskRef if is_open else InvalidStatus)
