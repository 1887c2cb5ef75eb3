"""Lists parked tasks from their index in memory, however many other tasks are stored."""

from heapq import merge
from itertools import islice

from tq.broker.engine.queries.pagination import SEQ_MAX, IndexPage, Query
from tq.broker.machine.state import MachineState


def page_of_parked(state: MachineState, query: Query, limit: int) -> IndexPage:
    """Return a page of parked tasks. The cost grows with the number of task types that have any."""
    wanted = query.wanted
    scans, total = [], 0
    for index in (state.parked, state.exhausted):
        for number, listed in index.listed.items():
            queue_type = state.queue_types_by_number[number]
            if wanted.queue in ("", queue_type.queue) and wanted.task_type in ("", queue_type.task_type):
                total += index.counts[number]
                if query.oldest_first:
                    scans.append(listed.ascending_from((query.cursor + 1, b"")))
                else:
                    scans.append(listed.descending_below((query.cursor or SEQ_MAX, b"")))
    rows = list(islice(merge(*scans, reverse=not query.oldest_first), limit + 1))
    page = rows[:limit]
    return IndexPage(page, page[-1][0] if len(rows) > len(page) else 0, total)
