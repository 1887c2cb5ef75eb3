"""Counts the tasks of each chain and group that ended without a result, and marks the members with one.

So a reader finds three failures among 50,000 members without a scan.
"""

from tq.broker.machine.records import Member
from tq.broker.machine.workflows.rows import Composite
from tq.broker.machine.workflows.table import WorkflowTable
from tq.messages.workflows import TASK


def count_failure(table: WorkflowTable, member: Member | None, change: int) -> None:
    """Update the failure counts of the chains and groups above a member.

    change: 1 when it has ended without a result, and -1 when it is revived.
    """
    if member is None or member.role != TASK or not member.parent_seq:
        return
    parent = table.owner(member.parent_seq)
    if not (isinstance(parent, Composite) and parent.counts_failures):
        return
    position, has_failed = member.position, change > 0
    for owner in table.ancestry(parent):
        bits = int.from_bytes(owner.failed_members, "little") & ~(1 << position) | has_failed << position
        owner.failed_members = bits.to_bytes((bits.bit_length() + 7) // 8, "little")
        owner.failed += change
        position, has_failed = owner.position, owner.failed > 0


def failed_positions(owner: Composite) -> list[int]:
    """Return the numbers of the members that have failed, or have a failed task below them."""
    marked = [(8 * number, byte) for number, byte in enumerate(owner.failed_members) if byte]
    return [first + bit for first, byte in marked for bit in range(8) if byte >> bit & 1]
