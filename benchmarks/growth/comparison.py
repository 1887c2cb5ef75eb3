"""Runs every case against states of two sizes."""

import asyncio
import re
from collections.abc import Sequence
from contextlib import AsyncExitStack
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks.growth.cases import CASES, Case, Trial
from benchmarks.growth.dimensions import DIMENSION_CASES
from benchmarks.growth.meter import Gauge, MeteredLoop, Work
from benchmarks.growth.state import Broker, Sizes
from tq.errors import TqError
from tq.messages import Backup
from tq.protocol.operations import OPERATIONS

FACTOR = 10
GROWTH_MAX = 2


class Cost(NamedTuple):
    """In the gauge's unit. items, is_atomic: see `Trial`."""

    stall: int
    total: int
    items: int
    is_atomic: bool


class Growth(NamedTuple):
    name: str
    usual: Cost
    large: Cost

    def of_stall(self, floor: int) -> float:
        """A stall below the floor counts as the floor. That of an atomic case is compared per item."""
        ratio = max(self.large.stall, floor) / max(self.usual.stall, floor)
        return ratio / FACTOR if self.large.is_atomic else ratio

    def per_item(self, floor: int) -> float:
        """A total below the floor counts as the floor."""
        usual, large = (max(cost.total, floor) / cost.items for cost in (self.usual, self.large))
        return large / usual


def compare(
    directory: Path, gauge: Gauge, usual: Sizes, *, batch: int, rounds: int, pattern: str = ""
) -> list[Growth]:
    """Measure the cases whose name matches `pattern`. Raises LookupError if an operation has no case."""
    if missing := OPERATIONS.keys() - {case.operation for case in CASES}:
        raise LookupError(f"add a case for {', '.join(sorted(one.__name__ for one in missing))} to cases.py")
    cases = [case for case in (*CASES, *DIMENSION_CASES) if re.search(pattern, case.name)]
    results = []
    for fill, group in groupby(cases, lambda case: case.fill):
        with (
            TemporaryDirectory(fill.__name__, dir=directory) as own,
            asyncio.Runner(loop_factory=lambda: MeteredLoop(gauge)) as runner,
        ):
            results += runner.run(_compare_all(Path(own), usual, batch, list(group), rounds))
    return results


async def _compare_all(
    directory: Path, usual: Sizes, batch: int, cases: Sequence[Case], rounds: int
) -> list[Growth]:
    async with AsyncExitStack() as stack:
        brokers = []
        for name, sizes in (("usual", usual), ("large", usual.times(FACTOR))):
            (directory / name).mkdir()
            brokers.append(broker := Broker(directory / name, sizes, batch))
            await broker.start()
            stack.push_async_callback(broker.stop)
            await cases[0].fill(broker)
            # A backup moves the rows to table files. Otherwise only the large state would have any.
            await broker.call(Backup(str(broker.directory / "backup")))
        return [await _compare_case(brokers, case, rounds) for case in cases]


async def _compare_case(brokers: Sequence[Broker], case: Case, rounds: int) -> Growth:
    """The sizes alternate, and the least of the rounds counts, because noise only adds to a cost."""
    costs: dict[Broker, Cost] = {}
    for _ in range(rounds):
        for broker in brokers:
            trial = await case.prepare(broker)
            work = await _measure(broker, case, trial)
            least = costs.get(broker, work)
            stall, total = min(least.stall, work.stall), min(least.total, work.total)
            costs[broker] = Cost(stall, total, trial.items, trial.is_atomic)
        if trial.is_cached:
            break
    return Growth(case.name, *costs.values())


async def _measure(broker: Broker, case: Case, trial: Trial) -> Work:
    assert case.operation in (None, type(trial.action)), f"{case.name} sends its operation"
    await broker.flush()
    broker.start_meter(is_paced=trial.paced is not None)
    try:
        if callable(trial.action):
            trial.action()
        else:
            reply = await broker.send(trial.action, trial.peer)
            assert isinstance(reply, trial.error) if trial.error else not isinstance(reply, TqError), (
                f"{case.name} failed: {reply}"
            )
        if trial.paced is not None:
            await trial.paced
        await broker.finish_work()
    finally:
        work = broker.stop_meter()
    await broker.deregister_workers()
    await broker.finish_work()
    return work
