"""Stores a task's answers to the signals from `ask`. A signal's first answer is final.

An answer is stored under its signal's id and not with a step, because retries and `continue_as_new` drop
steps. It counts towards the size of the task's values until `past_signals` takes it over.
"""

from tq.broker.machine.commands import RecordAnswer
from tq.broker.machine.effects import AnswerDecided
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.owners import find_saver
from tq.broker.machine.workflows.past_signals import answer_bytes
from tq.broker.machine.workflows.rows import NO_STEP, Durable, StepRecord
from tq.broker.machine.workflows.steps import check_size, record_step
from tq.errors import BadRequest, TqError
from tq.messages import Answer, Step
from tq.messages.answers import REJECTED
from tq.model.ids import to_text

IGNORED_TEXT = "it is ignored, because the message already has an answer"


def record_answer(state: MachineState, command: RecordAnswer) -> Step | TqError:
    """Save a task's answer to a message. A resend finds its step saved, and so gets the first reply."""
    owner = find_saver(state, command.step.step)
    if isinstance(owner, TqError):
        return owner
    table, signal_id = state.workflows, command.answer.signal_id
    number = table.number(rows.signal_id_key(owner.seq, signal_id))
    if number is None or number == NO_STEP or not table.step(owner.seq, number).is_asked:
        return BadRequest(f"the task has no message {to_text(signal_id)} that waits for an answer")
    if table.read(rows.answer_key(owner.seq, signal_id)) is not None:
        return record_step(state, command.step._replace(error=IGNORED_TEXT), is_answer=True)
    answer = Answer(*command.answer[1:])
    saved = check_size(owner, answer_bytes(answer)) or record_step(state, command.step, is_answer=True)
    if isinstance(saved, Step):
        _store(state, owner, signal_id, answer)
    return saved


def reject_unusable(state: MachineState, owner: Durable, signal: StepRecord, reason: str) -> None:
    """Reject a signal that the task cannot use. No limit applies, so a bad value cannot fail the task."""
    if signal.is_asked and state.workflows.read(rows.answer_key(owner.seq, signal.signal_id)) is None:
        _store(state, owner, signal.signal_id, Answer(REJECTED, reason=reason))


def _store(state: MachineState, owner: Durable, signal_id: bytes, answer: Answer) -> None:
    owner.value_bytes += answer_bytes(answer)
    state.workflows.rows[rows.answer_key(owner.seq, signal_id)] = rows.pack(answer)
    state.effects.append(AnswerDecided(owner.task_id, signal_id))


HANDLERS: CommandHandlers = {RecordAnswer: record_answer}
