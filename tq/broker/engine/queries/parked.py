"""Lists parked tasks from their index in memory, however many other tasks are stored."""

from collections.abc import Sequence
from heapq import merge
from itertools import islice

from tq.broker.engine.queries.pagination import SEQ_MAX, IndexPage
from tq.broker.machine.parked_tasks import ListedTasks
from tq.broker.machine.state import MachineState
from tq.messages import ListTasks


def page_of_parked(state: MachineState, request: ListTasks, indexes: Sequence[ListedTasks]) -> IndexPage:
    """This takes a step for each queue type that has a parked task."""
    scans, total = [], 0
    for index in indexes:
        for number, listed in index.listed.items():
            queue_type = state.queue_types_by_number[number]
            if request.queue in ("", queue_type.queue) and request.task_type in ("", queue_type.task_type):
                total += index.counts[number]
                if request.oldest_first:
                    scans.append(listed.ascending_from((request.cursor + 1, b"")))
                else:
                    scans.append(listed.descending_below((request.cursor or SEQ_MAX, b"")))
    rows = list(islice(merge(*scans, reverse=not request.oldest_first), request.limit + 1))
    page = rows[: request.limit]
    return IndexPage(page, page[-1][0] if len(rows) > len(page) else 0, total)
