"""The broker's exported metrics: names, formats and values."""

import math
from collections.abc import Iterator

import pytest

from tests.integration.broker.engine.harness import Engine, FakePeer, running_engine, spec
from tests.integration.telemetry.scrapes import (
    CONTRACT,
    Values,
    exporter_of,
    families,
    run_some,
    value,
    values,
)
from tq.broker.metrics.request_counters import RequestCounters
from tq.broker.metrics.samples import LABELS_MAX, TASK_BOUNDS_MS, Histogram
from tq.broker.replication.memory import MemoryLog
from tq.broker.storage.memory import MemoryStore
from tq.messages import (
    Cancel,
    GetStats,
    GetTask,
    ListQueues,
    PauseQueue,
    Purge,
    Register,
    Retry,
    SetLimit,
    Settle,
    SettleItem,
    Stats,
    Submit,
)
from tq.model.ids import new_id
from tq.model.task import CANCELLED, COMPLETED, DEAD_LETTER, PENDING, Cause, FlowSpec


async def test_required_metrics_have_their_types_and_labels(engine: Engine) -> None:
    await run_some(engine)
    counters = RequestCounters()
    counters.rejections["BAD_REQUEST"] += 2
    found = families(exporter_of(engine, counters))

    for name, (kind, labels) in CONTRACT.items():
        family = found[name]
        assert family.type == kind, name
        assert family.samples, name
        assert {label for sample in family.samples for label in sample.labels} - {"le"} == labels, name


async def test_values_agree_with_the_statistics(engine: Engine) -> None:
    await run_some(engine)
    exporter = exporter_of(engine)
    found = values(families(exporter).values())
    stats = await engine.call(GetStats())
    assert isinstance(stats, Stats)

    assert value(found, "tq_tasks_pending") == stats.pending_count == 1
    assert value(found, "tq_tasks_in_progress") == stats.in_progress_count == 1
    assert value(found, "tq_tasks_stored", status="scheduled") == stats.scheduled_count == 1
    assert value(found, "tq_workers_connected") == stats.worker_count == 1
    depths = [value(found, "tq_broker_queue_depth", priority=tier) for tier in ("high", "normal", "low")]
    assert depths == [stats.depth_high, stats.depth_normal, stats.depth_low] == [1, 0, 0]
    assert value(found, "tq_queue_pending", queue="mail") == 1
    age = value(found, "tq_oldest_pending_age_seconds", queue="mail")
    assert age == stats.oldest_pending_age_ms / 1000 == 2
    assert came(found, "echo") == {
        "submitted": 4,
        "failed": 1,
        "completed": 2,
        "dead_letter": 1,
        "cancelled": 0,
        "expired": 0,
    }
    assert stats.completed_count == 2
    assert came(found, "unserved")["submitted"] == 3
    assert came(found, "unserved")["cancelled"] == 1


async def test_a_task_counts_as_submitted_once_whatever_happens_to_it(engine: Engine) -> None:
    tasks = [spec() for _ in range(3)]
    for _ in range(2):  # a client that got no reply sends them again
        await engine.call(Submit(tuple(tasks)))
    await engine.call(Cancel(tasks[0].task_id))
    await engine.call(Retry(tasks[0].task_id))
    await engine.call(Cancel(tasks[1].task_id))

    found = values(families(exporter_of(engine)).values())
    assert value(found, "tq_tasks_submitted_total") == 3
    assert came(found, "echo")["submitted"] == 4


COUNTED = ("submitted", "failed", "completed", "dead_letter", "cancelled", "expired")


def came(found: Values, task_type: str) -> dict[str, float]:
    return {
        dict(labels)["status"]: number
        for (name, labels), number in found.items()
        if name == "tq_tasks_total" and dict(labels)["task_type"] == task_type
    }


async def test_attempts_and_waits_are_timed_by_the_entries_clock(engine: Engine) -> None:
    await engine.submit(spec(max_retries=0))
    engine.clock.advance(2_000)
    worker = await engine.worker()
    [delivery] = await worker.delivered(1)
    engine.clock.advance(40)
    item = SettleItem(delivery.task_id, delivery.token, int(Cause.ERROR), b"", "no")
    await engine.call(Settle((item,)), worker)
    found = values(families(exporter_of(engine)).values())

    wait, run = "tq_task_queue_wait_seconds", "tq_task_processing_duration_seconds"
    assert value(found, f"{wait}_sum", queue="default") == 2
    assert value(found, f"{wait}_bucket", queue="default", le="1.0") == 0
    assert value(found, f"{wait}_bucket", queue="default", le="5.0") == 1
    assert value(found, f"{run}_sum", task_type="echo") == 0.04
    assert value(found, f"{run}_bucket", task_type="echo", le="0.01") == 0
    assert value(found, f"{run}_bucket", task_type="echo", le="0.05") == 1


async def test_one_entry_may_hold_many_types_and_times(engine: Engine) -> None:
    worker = await engine.worker(capacity=6, types=("quick", "slow"))
    held = []
    for task_type in ("slow", "quick", "slow"):
        await engine.submit(spec(task_type))
        held += await worker.delivered(1)
        engine.clock.advance(100)
    await engine.submit(spec("unserved", queue="default"))
    engine.clock.advance(1_000)
    ends = tuple(SettleItem(each.task_id, each.token, int(Cause.DONE)) for each in held)
    await engine.call(Settle(ends), worker)
    both = tuple(spec(task_type, queue=queue) for task_type, queue in (("quick", "a"), ("slow", "b")) * 2)
    await engine.call(Submit(both))
    engine.clock.advance(40)
    await engine.call(Register(new_id(), "w2", ("a", "b"), ("quick", "slow"), 4), FakePeer())
    found = values(families(exporter_of(engine)).values())

    run, wait = "tq_task_processing_duration_seconds", "tq_task_queue_wait_seconds"
    assert value(found, f"{run}_sum", task_type="slow") == 2.4
    assert value(found, f"{run}_sum", task_type="quick") == 1.2
    assert value(found, f"{run}_count", task_type="slow") == 2
    assert came(found, "quick")["completed"] == 1
    assert value(found, f"{wait}_count", queue="a") == value(found, f"{wait}_count", queue="b") == 2
    assert value(found, f"{wait}_sum", queue="a") == 0.08


async def test_times_of_one_entry_fall_into_their_own_buckets(engine: Engine) -> None:
    for _ in range(2):
        await engine.submit(spec())
        engine.clock.advance(700)
    worker = await engine.worker(capacity=3)
    held = await worker.delivered(2)
    engine.clock.advance(700)
    await engine.submit(spec())
    held += await worker.delivered(1)
    engine.clock.advance(700)
    ends = tuple(SettleItem(each.task_id, each.token, int(Cause.DONE)) for each in held)
    await engine.call(Settle(ends), worker)
    found = values(families(exporter_of(engine)).values())

    def buckets(name: str, **labels: str) -> list[float]:
        return [value(found, f"{name}_bucket", le=le, **labels) for le in ("0.001", "0.5", "1.0", "5.0")]

    assert buckets("tq_task_queue_wait_seconds", queue="default") == [1, 1, 2, 3]
    assert buckets("tq_task_processing_duration_seconds", task_type="echo") == [0, 0, 1, 3]


def test_a_histogram_counts_each_value_up_to_its_bound() -> None:
    histogram = Histogram((10, 20))
    for number in (0, 10, 11, 20, 21):
        histogram.observe(number)

    assert (histogram.counts, histogram.total) == ([2, 2, 1], 62)


async def test_bucket_bounds_are_inclusive(engine: Engine) -> None:
    await engine.submit(spec())
    engine.clock.advance(TASK_BOUNDS_MS[3])
    await engine.worker()
    found = values(families(exporter_of(engine)).values())

    bound = str(TASK_BOUNDS_MS[3] / 1000)
    assert value(found, "tq_task_queue_wait_seconds_bucket", queue="default", le=bound) == 1


async def test_commits_are_timed(engine: Engine) -> None:
    before = engine.log.last_index
    await engine.submit(spec())
    await engine.submit(spec())
    found = values(families(exporter_of(engine)).values())

    assert value(found, "tq_commit_seconds_count") - before == engine.log.last_index - before == 2


async def test_buckets_are_cumulative_and_end_with_the_count(engine: Engine) -> None:
    await run_some(engine)
    found = families(exporter_of(engine))
    histograms = [family for family in found.values() if family.type == "histogram"]
    assert len(histograms) == 4
    for family in histograms:
        by_labels: dict[frozenset[tuple[str, str]], list[tuple[float, float]]] = {}
        counts: dict[frozenset[tuple[str, str]], float] = {}
        for sample in family.samples:
            labels = frozenset((name, text) for name, text in sample.labels.items() if name != "le")
            if sample.name.endswith("_bucket"):
                by_labels.setdefault(labels, []).append((float(sample.labels["le"]), sample.value))
            elif sample.name.endswith("_count"):
                counts[labels] = sample.value
        for labels, buckets in by_labels.items():
            bounds, numbers = [bound for bound, _ in buckets], [number for _, number in buckets]
            assert bounds == sorted(bounds)
            assert numbers == sorted(numbers)
            assert bounds[-1] == math.inf
            assert numbers[-1] == counts[labels]


async def test_counters_are_monotonic_across_purges_and_retries(engine: Engine) -> None:
    exporter = exporter_of(engine)
    ids = await run_some(engine)
    seen = [counters(exporter)]
    await engine.call(Retry(ids[2]))
    seen.append(counters(exporter))
    await engine.call(Cancel(ids[2], force=True))
    await engine.call(Cancel(ids[4]))
    seen.append(counters(exporter))
    engine.clock.advance(10_000)
    for state in (COMPLETED, CANCELLED, DEAD_LETTER, PENDING):
        await engine.call(Purge(state, 1))
        seen.append(counters(exporter))

    assert (await engine.call(GetStats())).completed_count == 0
    for earlier, later in zip(seen, seen[1:], strict=False):
        assert earlier.keys() <= later.keys()
        assert [key for key in earlier if later[key] < earlier[key]] == []


def counters(exporter: object) -> Values:
    found = families(exporter)
    return values(family for family in found.values() if family.type in ("counter", "histogram"))


async def test_names_beyond_the_cap_share_one_label_and_nothing_is_lost(engine: Engine) -> None:
    kinds = LABELS_MAX + 20
    tasks = [spec(f"type-{number}", queue=f"queue-{number}") for number in range(kinds)]
    await engine.call(Submit(tuple(tasks)))
    found = families(exporter_of(engine))

    types = {sample.labels["task_type"] for sample in found["tq_tasks"].samples}
    assert len(types) == LABELS_MAX + 1
    assert "other" in types
    assert came(values(found.values()), "other")["submitted"] == 20
    queues = [sample.labels["queue"] for sample in found["tq_oldest_pending_age_seconds"].samples]
    assert len(queues) == len(set(queues)) == LABELS_MAX + 1
    assert sum(sample.value for sample in found["tq_queue_pending"].samples) == kinds


@pytest.mark.parametrize("is_replayed", [False, True], ids=["restored", "replayed"])
async def test_a_restarted_broker_counts_only_what_it_did_itself(is_replayed: bool) -> None:
    store, log = MemoryStore(), MemoryLog()

    async with running_engine(store=store, log=log) as engine:
        await run_some(engine)
    async with running_engine(
        store=MemoryStore() if is_replayed else store, log=MemoryLog(log.entries)
    ) as engine:
        exporter = exporter_of(engine)
        found = values(families(exporter).values())
        # Every series must exist from the start, or Prometheus misses its first increase.
        assert came(found, "echo") == dict.fromkeys(COUNTED, 0)
        assert value(found, "tq_tasks_stored", status="completed") == 2
        await engine.submit(spec())
        assert came(values(families(exporter).values()), "echo") == dict.fromkeys(COUNTED, 0) | {
            "submitted": 1
        }


class _Unwalkable(dict[object, object]):
    def __iter__(self) -> Iterator[object]:
        raise AssertionError("a scrape walks over the tasks")

    keys = values = items = __iter__


async def test_scrape_does_not_scan_tasks(engine: Engine) -> None:
    await engine.submit(spec(), spec())
    state = engine.backend.default._state
    state.live_tasks = _Unwalkable(state.live_tasks)
    exporter = exporter_of(engine)
    engine.store.scan = None

    assert value(values(families(exporter).values()), "tq_tasks_pending") == 2


async def test_odd_names_are_escaped(engine: Engine) -> None:
    name = 'a"b\\c\nd'
    await engine.submit(spec(name, queue=name))
    found = values(families(exporter_of(engine)).values())

    assert came(found, name)["submitted"] == 1


async def test_request_counters_are_exported(engine: Engine) -> None:
    counters = RequestCounters()
    counters.connections_open, counters.connections_total = 2, 5
    counters.connections_closed["idle"] = 3
    counters.requests[GetTask] += 4
    counters.rejections["TASK_NOT_FOUND"] += 1
    found = values(families(exporter_of(engine, counters)).values())

    assert value(found, "tq_connections") == 2
    assert value(found, "tq_connections_opened_total") == 5
    assert value(found, "tq_connections_closed_total", reason="idle") == 3
    assert value(found, "tq_requests_total", verb="GetTask") == 4
    assert value(found, "tq_rejections_total", code="TASK_NOT_FOUND") == 1
    assert value(found, "tq_raft_term") == 3
    assert value(found, "tq_raft_follower_lag_entries", node="node2") == 4


@pytest.mark.parametrize(
    ("flow", "change", "capacity", "expected_s"),
    [
        (None, None, 1, 40),
        (FlowSpec(concurrency=2), None, 1, 40),
        (FlowSpec(fair_key="tenant"), None, 1, 40),
        (FlowSpec(rate_count=1, rate_period_ms=60_000), None, 5, 0),
        (FlowSpec(concurrency=1, is_ordered=True), None, 5, 0),
        (None, SetLimit("queue", "default", 1), 5, 0),
        (None, SetLimit("type", "echo", 1), 5, 0),
        (None, PauseQueue("default"), 5, 0),
    ],
)
async def test_startable_age_counts_only_tasks_that_lack_a_worker(engine, flow, change, capacity, expected_s):
    if change:
        await engine.call(change)
    await engine.submit(*(spec(flow=flow) for _ in range(3)))
    await engine.worker(capacity=capacity, heartbeat_ms=60_000)
    engine.clock.advance(40_000)

    found = values(families(exporter_of(engine)).values())

    assert value(found, "tq_oldest_pending_age_seconds", queue="default") == 40
    assert value(found, "tq_oldest_startable_age_seconds", queue="default") == expected_s


def keyed(total, **fields):
    return [
        FlowSpec(**{name: value(n) if callable(value) else value for name, value in fields.items()})
        for n in range(total)
    ]


@pytest.mark.parametrize(
    ("flows", "change", "capacity", "expected"),
    [
        ([None] * 9, None, 0, 9),
        ([None] * 9, None, 9, 9),
        ([None] * 9, PauseQueue("default"), 0, 0),
        ([None] * 9, SetLimit("queue", "default", 4), 1, 4),
        ([None] * 9, SetLimit("type", "echo", 0, 1, 60_000, 2), 0, 2),
        (keyed(9, rate_count=1, rate_period_ms=60_000), None, 5, 1),
        (keyed(9, rate_count=1, rate_period_ms=60_000, rate_burst=4), None, 1, 4),
        (keyed(9, concurrency=2, concurrency_key=lambda n: str(n % 3)), None, 1, 6),
        (keyed(9, concurrency=1, is_ordered=True), None, 0, 1),
        (keyed(9, concurrency=4, fair_key=lambda n: str(n % 3)), None, 0, 4),
        ([None, *keyed(9, fair_key=lambda n: str(n % 3))], None, 2, 10),
        (keyed(300, concurrency=1, concurrency_key=str), None, 0, 300),
    ],
)
async def test_demand_is_the_running_tasks_and_those_that_could_start(
    engine, flows, change, capacity, expected
):
    if change:
        await engine.call(change)
    await engine.submit(
        *(spec(flow=flow) for flow in flows), spec(schedule_at_ms=engine.clock.now_ms() + 60_000)
    )
    await engine.worker(capacity=capacity)

    (queue,) = (await engine.call(ListQueues())).queues
    assert queue.stats.demand == expected
    assert (
        value(values(families(exporter_of(engine)).values()), "tq_queue_demand", queue="default") == expected
    )


async def test_types_that_share_a_limit_share_its_demand(engine):
    flow = FlowSpec(concurrency=3, concurrency_name="vendor")
    await engine.submit(*(spec(name, flow=flow) for name in "aabb"))

    assert (await engine.call(ListQueues())).queues[0].stats.demand == 3
