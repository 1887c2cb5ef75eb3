"""The parts that divide a limit, the event loop's time and the history between namespaces."""

import asyncio
from random import Random

import pytest

from tq.broker.engine.admin.history_limit import ROW_OVERHEAD_BYTES, excess_of, sample_bytes
from tq.broker.engine.queries.batcher import ReadBatcher, ReadTurns
from tq.broker.loop_budget import TURN_NS, LoopBudget
from tq.broker.shares import Shares
from tq.broker.storage.memory import MemoryStore
from tq.broker.tables import Table


def fill(shares, namespace):
    """Add one at a time, and return how many were admitted."""
    before = shares.total
    shares.add(namespace, 1)
    while not shares.is_full_for(namespace, 1):
        shares.add(namespace, 1)
    shares.add(namespace, -1)
    return shares.total - before


def test_a_namespace_alone_gets_exactly_the_limit_and_each_later_one_a_share():
    shares = Shares(1_000)

    admitted = [fill(shares, f"n{number}") for number in range(100)]

    assert admitted[:3] == [1_000, 126, 84]
    assert min(admitted) == 3
    assert shares.total < 2_100


def test_a_namespace_that_has_left_is_no_neighbour():
    shares = Shares(8)
    shares.add("gone", 8)
    assert shares.is_within_share("shop")
    shares.add("gone", -8)
    assert not shares.is_within_share("shop")


async def test_jobs_beyond_a_turn_wait_and_namespaces_take_turns():
    done = []
    budget = LoopBudget(lambda: len(done) * TURN_NS // 2)

    for name in ["loud"] * 6 + ["quiet"]:
        budget.run(name, lambda name=name: done.append(name))

    assert done == ["loud"] * 2
    await asyncio.sleep(0)
    assert done[2:] == ["loud", "quiet"]
    assert await budget.call("loud", lambda: len(done)) == 7


async def test_a_job_that_waited_raises_in_its_caller_and_a_cancelled_one_does_not_run():
    done = []
    budget = LoopBudget(lambda: len(done) * TURN_NS)
    cancelled = asyncio.ensure_future(budget.call("a", lambda: done.append("cancelled")))
    asyncio.get_running_loop().call_soon(cancelled.cancel)
    budget.run("a", lambda: done.append("first"))

    with pytest.raises(ZeroDivisionError):
        await budget.call("a", lambda: 1 / 0)

    assert done == ["first"]


async def test_a_namespaces_read_follows_one_batch_of_a_flood():
    class Disk:
        def call(self, job, done):
            asyncio.get_running_loop().call_soon(lambda: done(job()))

    read, turns = [], ReadTurns(Disk(), lambda: None)
    loud, quiet = ReadBatcher(turns, lambda: 0), ReadBatcher(turns, lambda: 0)
    for requester in range(1_000):
        loud.call(lambda: "loud", read.append, requester)
    quiet.call(lambda: "quiet", read.append)

    await asyncio.gather(loud.close(), quiet.close())

    assert read.index("quiet") == 1


@pytest.mark.parametrize(
    ("sizes", "excess"),
    [
        ([50, 50], {}),
        ([400], {0: 0.75}),
        ([10, 180], {1: 0.5}),
        ([20, 80, 160], {1: 0.5, 2: 0.75}),
    ],
)
def test_history_is_taken_from_the_largest_until_they_are_equal(sizes, excess):
    assert excess_of(dict(enumerate(sizes)), 100) == excess


@pytest.mark.parametrize("rows", [0, 1, 300, 20_000])
def test_sampling_estimates_a_table_with_clustered_keys(rows):
    store, random = MemoryStore(), Random(1)
    keys = [bytes([number % 3 * 100]) + number.to_bytes(8, "big") for number in range(rows)]
    written = [(Table.EXTRA, key, bytes(random.randrange(200))) for key in keys]
    store.write(written)
    size = sum(len(key) + len(value) + ROW_OVERHEAD_BYTES for _, key, value in written)

    terms = list(sample_bytes(store, Table.EXTRA, random))

    assert sum(terms) == pytest.approx(size, rel=0.3 if rows > 300 else 0)
    assert len(terms) < 200
