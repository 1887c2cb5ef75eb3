"""Serves the callers that wait for the answers to their signals."""

from asyncio import AbstractEventLoop
from collections.abc import Callable

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.component import Component
from tq.broker.engine.waiting_reads import WaitingReads
from tq.broker.machine.effects import AnswerDecided, ApplyResult
from tq.broker.machine.records import EndedRecord, LiveTask
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.rows import NO_STEP, WorkflowRows
from tq.broker.sessions.registry import stepped_down_error
from tq.broker.sessions.waiters import Waiters
from tq.errors import BrokerUnavailable
from tq.messages.answers import NO_REPLY, UNANSWERED, Answer, ReadAnswer
from tq.model.ids import to_text
from tq.model.limits import WAITING_CALLERS_MAX
from tq.model.task import STATUS_OF_STATE

FULL_RETRY_MS = 500


class Answers(Component):
    def __init__(
        self,
        loop: AbstractEventLoop,
        state: MachineState,
        waiters: Waiters,
        pace: Callable[[Callable[[], None]], None],
    ) -> None:
        """Create the handler. `pace` runs a job once the event loop has time for it."""
        self._state = state
        self._waiting = WaitingReads(loop, waiters, self._answer, pace)

    def handlers(self) -> HandlerTable:
        return {ReadAnswer: self._read}

    def disconnected(self, peer: Peer) -> None:
        self._waiting.release(peer)

    def on_effects(self, outcome: ApplyResult) -> None:
        for effect in outcome.effects if self._waiting.count else ():
            if isinstance(effect, AnswerDecided):
                self._waiting.notify(effect)

    def on_step_down(self) -> None:
        self._waiting.end_all(stepped_down_error())

    def stop(self) -> None:
        self._waiting.end_all(BrokerUnavailable("the broker is stopping; try again"))

    def _read(self, peer: Peer, request: ReadAnswer, on_reply: ReplyCallback) -> None:
        answer = self._answer(request)
        if answer.state != UNANSWERED or not request.wait_ms:
            on_reply(answer)
        elif self._waiting.count >= WAITING_CALLERS_MAX:
            text = f"{WAITING_CALLERS_MAX:,} callers wait for answers in this namespace, which is the limit"
            on_reply(BrokerUnavailable(f"{text}; add workers", retry_after_ms=FULL_RETRY_MS))
        else:
            self._waiting.add(peer, AnswerDecided(request.task_id, request.signal_id), request, on_reply)

    def _answer(self, request: ReadAnswer) -> Answer:
        task_id = request.task_id
        task = self._state.live_tasks.get(task_id) or self._state.archive.get(task_id)
        if task is None:
            return Answer(NO_REPLY, reason=f"task {to_text(task_id)} does not exist, or has been deleted")
        return read_answer(self._state.workflows.stored, task_id, task, request.signal_id)


def read_answer(
    stored: WorkflowRows, task_id: bytes, task: LiveTask | EndedRecord, signal_id: bytes
) -> Answer:
    if (answer := stored.answer(task.seq, signal_id)) is not None:
        return answer
    number = stored.number(rows.signal_id_key(task.seq, signal_id))
    if number is None:
        problem = "does not know the message, because it was restarted or has since received many others"
    elif number == NO_STEP:
        problem = "has continued as new, and has no answer to the message"
    elif isinstance(task, EndedRecord):
        problem = f"ended as {STATUS_OF_STATE[task.state]} without answering"
    else:
        return Answer(UNANSWERED)
    return Answer(NO_REPLY, reason=f"task {to_text(task_id)} {problem}")
