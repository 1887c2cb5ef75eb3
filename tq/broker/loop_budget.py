"""Spreads work that many clients ask for at once over turns of the event loop."""

from asyncio import get_running_loop
from collections import deque
from collections.abc import Callable

from tq.panics import failures

TURN_NS = 5_000_000
"""How long the jobs of one turn may take before no further one starts."""
RESUMED_JOBS_MAX = 100
"""Waiting jobs per turn, however short they are. Each wakes a client, whose further work is not timed."""


class LoopBudget:
    """Runs a job at once while there is time. Otherwise the namespaces that have jobs take turns."""

    def __init__(self, elapsed_ns: Callable[[], int], turn_ns: int = TURN_NS) -> None:
        self._turn_ns = turn_ns
        self._elapsed_ns = elapsed_ns
        self._spent_ns = 0
        self._is_spent = False
        """Whether the turn's time is used up, which holds exactly while `_resume` is scheduled."""
        self._waiting: dict[str, deque[Callable[[], None]]] = {}

    def run(self, namespace: str, job: Callable[[], None]) -> None:
        if self._is_spent:
            self._waiting.setdefault(namespace, deque()).append(job)
        else:
            self._run_now(job)

    async def call[T](self, namespace: str, job: Callable[[], T]) -> T:
        """Like `run`, but return the job's result or raise its exception."""
        if not self._is_spent:
            return self._run_now(job)
        future = get_running_loop().create_future()

        def complete() -> None:
            if not future.cancelled():
                try:
                    future.set_result(job())
                except failures() as error:  # raised in the caller
                    future.set_exception(error)

        self.run(namespace, complete)
        result: T = await future
        return result

    def _run_now[T](self, job: Callable[[], T]) -> T:
        began_ns = self._elapsed_ns()
        try:
            return job()
        finally:
            self._spent_ns += self._elapsed_ns() - began_ns
            if self._spent_ns >= self._turn_ns:
                self._end_turn()

    def _resume(self) -> None:
        self._spent_ns, self._is_spent = 0, False
        for _ in range(RESUMED_JOBS_MAX):
            if self._is_spent or not self._waiting:
                return
            namespace = next(iter(self._waiting))
            jobs = self._waiting.pop(namespace)
            job = jobs.popleft()
            if jobs:
                self._waiting[namespace] = jobs
            self._run_now(job)
        self._end_turn()

    def _end_turn(self) -> None:
        if not self._is_spent:
            self._is_spent = True
            get_running_loop().call_soon(self._resume)
