"""The log entry that ends a restored state's leases, so that no attempt from before the restore goes on.

A worker that outlives a restore has done things that the restored state lacks, such as sending tasks or
saving steps. Its tasks must run again from that state. The entry depends on nothing but the state, so every
node of a cluster makes the same one, and its commands are those of cluster version 1.
"""

from tq.broker.machine.commands import CloseSession, Command, SettleTasks
from tq.broker.machine.records import PREFETCHED, RESERVED
from tq.broker.machine.state import MachineState
from tq.messages import SettleItem
from tq.model.task import Cause

SKIPPED_INDEXES = 1_000_000
"""How many log indexes a restore skips after the backup's last entry.

A fencing token is a log index. Without a gap, the first new leases would get the very tokens that workers
still hold from the lost period. This many entries take a broker minutes at least.
"""
REASON = "its lease ended because the broker was restored from a backup"


def closing_commands(state: MachineState) -> list[Command]:
    """Return the commands that close every session of a namespace. No task uses a retry or counts a crash."""
    commands: list[Command] = []
    for session_id, session in sorted(state.sessions.items()):
        # Closing would requeue these too, but their attempts would blame a worker that stopped.
        started = tuple(
            SettleItem(task_id, token, int(Cause.RELEASED), error=REASON)
            for task_id, token in sorted(session.held.items())
            if _has_started(state, task_id)
        )
        commands += [SettleTasks(session_id, started), CloseSession(session_id, int(Cause.RELEASED))]
    return commands


def _has_started(state: MachineState, task_id: bytes) -> bool:
    lease = state.live_tasks[task_id].lease
    return lease is not None and lease.mode not in (PREFETCHED, RESERVED)
