"""Creates and removes groups of worker sessions, and links them to the queues and task types they serve.

A group can serve every queue type there is, so both directions can be spread over several entries. The
links are not stored and change no choice: a group is fully linked before it gets its first free slot.
"""

from collections.abc import Iterator
from itertools import islice

from tq.broker.machine.candidates import Candidates, Source
from tq.broker.machine.ready_queue import ReadyQueue
from tq.broker.machine.sessions import ConsumerGroup, Session
from tq.broker.machine.state import MachineState

LINKS_MAX = 1_000
"""The most pairs of queue and task type to link for a session without slots, or to unlink in one entry."""


def get_or_create_group(
    state: MachineState, queues: tuple[str, ...], task_types: tuple[str, ...]
) -> ConsumerGroup:
    """Return the group for exactly these queues and task types. A new one has yet to be linked."""
    key = (frozenset(queues), frozenset(task_types))
    group = state.groups.get(key)
    if group is None:
        candidates = Candidates(state.flow.caps, state.flow.closed)
        group = state.groups[key] = ConsumerGroup(queues, task_types, state.woken, candidates)
        group.linking = _link(state, group)
    return group


def has_many_unlinked(state: MachineState, queues: tuple[str, ...], task_types: tuple[str, ...]) -> bool:
    """Whether opening a session with slots may link more than LINKS_MAX pairs of queue and task type."""
    group = state.groups.get((frozenset(queues), frozenset(task_types)))
    if group is not None:
        return group.linking is not None
    sizes = [len(state.queue_types_by_queue.get(queue, ())) for queue in queues]
    return sum([min(size, len(task_types) or size) for size in sizes]) > LINKS_MAX


def leave_group(state: MachineState, session: Session) -> None:
    group = session.group
    group.leave(session)
    if not group.members:
        del state.groups[group.queues, group.task_types]
        group.linking = None
        state.unlinking.append(_unlink(state, group))


def unlink_groups(state: MachineState) -> None:
    """Unlink up to LINKS_MAX pairs of queue and task type from the session groups that were removed."""
    budget = LINKS_MAX
    while state.unlinking and (budget := budget - len(list(islice(state.unlinking[0], budget)))):
        state.unlinking.popleft()


def _link(state: MachineState, group: ConsumerGroup) -> Iterator[None]:
    for queue_type in _queue_types_of(state, group):
        # A queue type that is newer than the group is linked already.
        if group not in queue_type.groups:
            queue_type.groups.append(group)
            for source, rank in _ready_sources(state, queue_type):
                group.candidates.offer(source, rank)
        yield


def _unlink(state: MachineState, group: ConsumerGroup) -> Iterator[None]:
    for queue_type in _queue_types_of(state, group):
        if group in queue_type.groups:
            queue_type.groups.remove(group)
            for source, _ in _ready_sources(state, queue_type):
                group.candidates.remove(source)
        yield


def _ready_sources(state: MachineState, queue_type: ReadyQueue) -> list[tuple[Source, int]]:
    found: list[tuple[Source, int]] = [(queue_type, queue_type.next_rank())] if queue_type.mask else []
    for is_fair in (False, True) if queue_type.keyed else ():
        root = state.flow.roots.get((queue_type.number, is_fair))
        if root is not None and root.rank is not None:
            found.append((root, root.rank))
    return found


def _queue_types_of(state: MachineState, group: ConsumerGroup) -> Iterator[ReadyQueue]:
    """Yield the queue types that a consumer group serves.

    Each queue costs its task types or the group's, whichever are fewer. They may change between steps.
    """
    queues, task_types = group.key
    for queue in queues:
        queue_types = state.queue_types_by_queue.get(queue, ())
        if not task_types:
            yield from list(queue_types)
        elif len(queue_types) < len(task_types):
            yield from [each for each in queue_types if each.task_type in group.task_types]
        else:
            yield from [found for name in task_types if (found := state.queue_types.get((queue, name)))]
