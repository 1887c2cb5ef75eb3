"""Adds a worker's stack and logs to an attempt that the broker has already cancelled or timed out.

The machine cannot read attempt rows, so the session keeps a copy of each until its worker has reported.
"""

from tq.broker.machine.commands import AmendAttempt
from tq.broker.machine.old_data import LATE_REPORTS_VERSION
from tq.broker.machine.records import Lease
from tq.broker.machine.sessions import Session
from tq.broker.machine.state import CommandHandlers, MachineState
from tq.broker.tables import Table
from tq.messages import Done
from tq.model.task import ATTEMPTS_SHOWN_MAX

UNREPORTED_MAX = 1_000
"""The most revoked attempts per session that await a late report. Further ones go without a stack."""


def await_report(state: MachineState, lease: Lease) -> None:
    """Keep a revoked lease's recorded attempt for its worker's late report."""
    session = state.sessions[lease.session_id]
    if state.version >= LATE_REPORTS_VERSION and len(session.unreported) < UNREPORTED_MAX:
        task, attempt = state.attempts[-1]
        session.unreported[task.task_id, lease.token] = task.seq, attempt


def add_report(
    state: MachineState, session: Session, lease: tuple[bytes, int], stack: str, logs: str
) -> None:
    """Add a stack and logs to a revoked attempt.

    The first report counts. It is dropped if the task or the attempt has been deleted.
    """
    if (unreported := session.unreported.pop(lease, None)) is None:
        return
    state.changed_sessions[session.session_id] = session
    seq, attempt = unreported
    task = state.live_tasks.get(lease[0]) or state.find_ended(lease[0])
    is_stored = task is not None and task.seq == seq and task.attempts < attempt.number + ATTEMPTS_SHOWN_MAX
    if is_stored and (stack or logs):
        attempt = attempt._replace(error=f"{attempt.error}\n\n{stack}".rstrip(), logs=logs)
        state.write(Table.ATTEMPT, (seq, attempt.number), attempt.record())


def amend_attempt(state: MachineState, command: AmendAttempt) -> Done:
    if (session := state.sessions.get(command.session_id)) is not None:
        add_report(state, session, (command.task_id, command.token), command.stack, command.logs)
    return Done()


HANDLERS: CommandHandlers = {AmendAttempt: amend_attempt}
