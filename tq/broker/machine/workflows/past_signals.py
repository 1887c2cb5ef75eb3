"""Remembers the signals that a task received before it continued as new, and their answers.

While a task remembers a signal's id, a resend has no effect. There are two rings, so that plain signals
cannot displace answers. An answered signal enters the ring of answers, and moves to the ring of ids when its
answer is forgotten. Any other signal enters the ring of ids at once.
"""

from tq.broker.machine.effects import AnswerDecided
from tq.broker.machine.state import MachineState
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.members import BYTES_PER_WORK
from tq.broker.machine.workflows.rows import NO_STEP, Durable, KeptAnswer, StepRecord
from tq.messages.answers import Answer
from tq.model.limits import KEPT_ANSWERS_BYTES_MAX, KEPT_ANSWERS_MAX


def answer_bytes(answer: Answer) -> int:
    return len(answer.value) + len(answer.reason.encode())


def remember(state: MachineState, owner: Durable, step: StepRecord) -> int:
    """Remember the id of a received signal whose row is removed. Return the further work that this took."""
    table = state.workflows
    table.rows[rows.signal_id_key(owner.seq, step.signal_id)] = rows.pack_small(NO_STEP)
    answer = table.answer(owner.seq, step.signal_id) if step.is_asked else None
    if answer is None:
        _remember_id(state, owner, step.signal_id)
        if step.is_asked:
            state.effects.append(AnswerDecided(owner.task_id, step.signal_id))
        return 0
    size, forgotten = answer_bytes(answer), 0
    while owner.kept_answers >= KEPT_ANSWERS_MAX or owner.kept_answer_bytes + size > KEPT_ANSWERS_BYTES_MAX:
        _forget_oldest_answer(state, owner)
        forgotten += 1
    key = rows.kept_answer_key(owner.seq, owner.first_kept_answer + owner.kept_answers)
    table.rows[key] = rows.pack_small(KeptAnswer(step.signal_id, size))
    owner.kept_answers += 1
    owner.kept_answer_bytes += size
    owner.value_bytes -= size
    return forgotten + size // BYTES_PER_WORK


def forget_one(state: MachineState, owner: Durable) -> None:
    """Forget one of a task's remembered answers or signal ids, as a step towards deleting them all."""
    if owner.kept_answers:
        _forget_oldest_answer(state, owner)
    else:
        owner.past_signals = min(owner.past_signals, rows.PAST_SIGNALS_MAX) - 1
        _empty_next_slot(state, owner)


def _forget_oldest_answer(state: MachineState, owner: Durable) -> None:
    table, key = state.workflows, rows.kept_answer_key(owner.seq, owner.first_kept_answer)
    oldest = KeptAnswer(*rows.unpack(table.require(key)))
    table.rows[key] = table.rows[rows.answer_key(owner.seq, oldest.signal_id)] = None
    owner.first_kept_answer += 1
    owner.kept_answers -= 1
    owner.kept_answer_bytes -= oldest.size
    _remember_id(state, owner, oldest.signal_id)


def _remember_id(state: MachineState, owner: Durable, signal_id: bytes) -> None:
    if owner.past_signals >= rows.PAST_SIGNALS_MAX:
        _empty_next_slot(state, owner)
    state.workflows.rows[rows.past_signal_key(owner.seq, owner.past_signals)] = signal_id
    owner.past_signals += 1


def _empty_next_slot(state: MachineState, owner: Durable) -> None:
    table, key = state.workflows, rows.past_signal_key(owner.seq, owner.past_signals)
    table.rows[rows.signal_id_key(owner.seq, table.require(key))] = table.rows[key] = None
