"""The programs as Temporal workflows. Its sandbox imports this module again for every workflow."""

from datetime import timedelta

from temporalio import workflow

with workflow.unsafe.imports_passed_through():
    from benchmarks.peers.durable.workloads import STEPS

STEP_TIMEOUT = timedelta(seconds=30)


@workflow.defn
class Steps:
    """Runs each step as a local activity, which needs no round trip to the server."""

    @workflow.run
    async def run(self, number: int) -> int:
        for _ in STEPS:
            number = await workflow.execute_local_activity(
                "increment", number, start_to_close_timeout=STEP_TIMEOUT
            )
        return number


@workflow.defn
class Counter:
    """Answers each update with the new total."""

    def __init__(self) -> None:
        self._total = 0
        self._answered = 0

    @workflow.run
    async def run(self, messages: int) -> None:
        await workflow.wait_condition(lambda: self._answered == messages)

    @workflow.update
    def add(self, number: int) -> int:
        self._answered += 1
        self._total += number
        return self._total
