"""Settles a dead worker's tasks with what is known of its death.

The sessions are then left to time out, so the broker still counts the worker as lost, and requeues whatever
was not settled here.
"""

import asyncio
from contextlib import suppress
from itertools import batched
from typing import Any

from tq.client.aio.connection import ClientConnection
from tq.errors import Outcome, TqError
from tq.messages import SetCapacity, Settle, SettleItem
from tq.model.task import Cause
from tq.telemetry.logs import get_logger
from tq.worker.diagnostics.crash_file import CrashFile
from tq.worker.diagnostics.exits import OomWatch, describe_exit
from tq.worker.diagnostics.stacks import format_stack
from tq.worker.diagnostics.task_logs import join_lines
from tq.worker.lease_keeper.attribution import Snapshot, blame
from tq.worker.lease_keeper.sessions import RETRY_S, KeptSession, KeptSessions

log = get_logger("worker")

REPORT_TIMEOUT_S = 5.0
"""How long the report of a crash is tried. By then the broker has requeued the tasks anyway."""
SETTLE_ITEMS_MAX = 100
"""The most items in one Settle, which keeps long stacks and logs well within a frame."""


def report_crash(settings: dict[str, Any], code: int | None, oom: OomWatch) -> None:
    """Tell the broker which tasks the worker's crash has ended. code: its return code, if known."""
    file = CrashFile(settings["fds"]["crash_file"]) if "crash_file" in settings["fds"] else None
    snapshot, sessions = Snapshot.read(file, settings), KeptSessions(settings)
    how = _describe_death(code, snapshot.dump.signal, oom)
    stack = format_stack(snapshot.dump.current_frames) if snapshot.dump.signal else ""
    fields = {"exception": stack} if stack else {}
    log.error(
        "worker_died", f"the worker process {how}", worker_id=sessions.all[0].register.worker_id, **fields
    )
    is_killed = not snapshot.dump.signal and (code is None or code < 0) and not oom.has_killed()
    with suppress(TqError, TimeoutError):
        asyncio.run(asyncio.wait_for(_settle_all(sessions, snapshot, how, file, is_killed), REPORT_TIMEOUT_S))


def _describe_death(code: int | None, fatal_signal: int, oom: OomWatch) -> str:
    if code is not None or fatal_signal:
        return describe_exit(-fatal_signal if code is None else code, oom)
    if oom.has_killed():
        return describe_exit(-9, oom)
    return "ended abruptly, as after SIGKILL or os._exit"


async def _settle_all(
    sessions: KeptSessions, snapshot: Snapshot, how: str, file: CrashFile | None, is_killed: bool
) -> None:
    """Settle the tasks of a crashed worker.

    The sessions are judged together, because a task of one may have crashed those of the others.

    is_killed: nothing suggests that a task ended the process. During a drain, that is then not a crash.
    """
    connections = await asyncio.gather(*(_take_over(sessions, session) for session in sessions.all))
    leases = [task for session in sessions.all for task in session.leases.values()]
    outcomes = [_with_logs(item, file) for item in blame(snapshot, how, leases, sessions.batch_types)]
    for session, connection in zip(sessions.all, connections, strict=True):
        items = [item for item in outcomes if item.task_id in session.leases]
        if is_killed and session.is_draining:
            error = f"The worker process {how}."
            items = [item._replace(cause=Cause.LEASE_LOST, error=error) for item in items]
        for part in batched(items, SETTLE_ITEMS_MAX):
            await connection.request(Settle(part))
        connection.close()
        await connection.wait_closed()


def _with_logs(item: SettleItem, file: CrashFile | None) -> SettleItem:
    if file is None or item.cause == Cause.RELEASED:
        return item
    return item._replace(logs=join_lines(file.read_lines(item.task_id, item.token)))


async def _take_over(sessions: KeptSessions, session: KeptSession) -> ClientConnection:
    """Register the session, and wait until its tasks have been redelivered."""
    while True:
        dial = session.rotation.next_dial()
        connection = None
        try:
            connection = await sessions.connect(session, dial, session.note_push)
            await connection.request(session.register)
            count = -1
            while count != len(session.leases):  # large payloads arrive in several pushes
                count = len(session.leases)
                await connection.request(SetCapacity(0))
            return connection
        except TqError as error:
            if connection is not None:
                connection.close()
            if session.note_failure(dial, error).outcome is Outcome.REJECTED:
                raise
        await asyncio.sleep(RETRY_S)
