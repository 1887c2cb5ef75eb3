"""Flow control in the simulator: the options of its tasks, and a check of every applied entry."""

from collections import Counter

from tq.broker.machine.flow.selection import has_work
from tq.task import FlowSpec

CONCURRENCY = {"ordered": 1, "pair": 2}
RATE_PER_SECOND, BURST = 8, 2
FLOWS = (
    None,
    FlowSpec(1, "ordered", is_ordered=True),
    FlowSpec(2, "pair", fair_key="a"),
    FlowSpec(2, "pair", fair_key="b", rate_count=RATE_PER_SECOND, rate_burst=BURST),
    FlowSpec(fair_key="b"),
)


class LimitChecker:
    """Counts from the leases rather than from the machine's keys."""

    def __init__(self):
        self._starts_ms = []

    def check(self, state):
        running = Counter()
        for session in state.sessions.values():
            for task in map(state.live_tasks.get, session.held):
                flow = task.extras and task.extras.flow
                if flow and flow.concurrency:
                    running[flow.concurrency_key] += 1
                if flow and flow.rate_count and task.lease.token == state.index:
                    self._check_start(state.clock_ms)
        assert all(count <= CONCURRENCY[key] for key, count in running.items()), "a limit is exceeded"
        for group in state.groups.values():
            assert not (group.free and has_work(group)), "an eligible task waits beside a free slot"

    def _check_start(self, now_ms):
        self._starts_ms.append(now_ms)
        for count, first_ms in enumerate(reversed(self._starts_ms), 1):
            assert (count - BURST) * 1000 <= (now_ms - first_ms) * RATE_PER_SECOND, "a rate is exceeded"
