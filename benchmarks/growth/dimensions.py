"""Dimensions that each have a state of their own, and the cases that could grow with them.

A dimension's name begins the names of its cases, so that a pattern such as `^readers` fills no other state.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import msgpack

from benchmarks.growth.cases import Case, Prepare, Trial, pending, settle, worker
from benchmarks.growth.rest import get, rest_app
from benchmarks.growth.state import BATCH, DAY_MS, Broker, Peer
from tq import messages as m
from tq.messages.workflows import StepRef, WorkflowNode
from tq.model.ids import to_text
from tq.model.task import LOG_CHARS_MAX, BreakerSpec, Cause, FlowSpec, TaskSpec

DIMENSION_CASES: list[Case] = []


class Dimension:
    """Decorates the function that fills a state."""

    def __init__(self, fill: Callable[[Broker], Awaitable[None]]) -> None:
        self._fill = fill
        self.case(m.Settle, "beside them")(_settle_others)

    def case(self, operation: type[m.Request] | None, detail: str = "") -> Callable[[Prepare], Prepare]:
        def add(prepare: Prepare) -> Prepare:
            DIMENSION_CASES.append(Case(operation, detail, prepare, self._fill))
            return prepare

        return add

    def fixed(self, request: m.Request, detail: str = "", size: str = "") -> None:
        """Add a case whose request is always the same. size: the field of `Sizes` that it is about."""

        @self.case(type(request), detail)
        async def _prepare(broker: Broker) -> Trial:
            return Trial(request, items=getattr(broker.sizes, size) if size else 1)


async def _settle_others(broker: Broker) -> Trial:
    await pending(broker, 2 * broker.batch)
    peer = await worker(broker, broker.batch)
    return Trial(settle(peer.leases), peer)


async def start(broker: Broker, tasks: Sequence[TaskSpec]) -> Peer:
    """Return a worker that stays, and holds the tasks. They must be alone in their queue."""
    await broker.submit(tasks)
    await broker.register(broker.registration([tasks[0].queue], len(tasks)))
    peer = broker.workers.pop()
    assert len(peer.leases) == len(tasks), "the worker has its tasks"
    return peer


async def start_new(broker: Broker, count: int = 1, max_retries: int = 0) -> Peer:
    queue = broker.new_name()
    return await start(broker, [broker.task(queue=queue, max_retries=max_retries) for _ in range(count)])


def fail(leases: Sequence[m.Delivery], logs: str = "", delay_ms: int = 0, pause: str = "") -> m.Settle:
    failure = (Cause.ERROR, b"", "failed", delay_ms, pause, logs)
    return m.Settle(tuple(m.SettleItem(lease.task_id, lease.token, *failure) for lease in leases))


# ---------------------------------------------------------------- stream values

VALUES_PER_EMIT = 30


async def long_stream(broker: Broker) -> Peer:
    peer = await start_new(broker)
    (lease,), values = peer.leases, (msgpack.packb("token"),) * VALUES_PER_EMIT
    offsets = range(0, broker.sizes.values, VALUES_PER_EMIT)
    await broker.call_all((m.Emit(lease.task_id, lease.token, offset, values), peer) for offset in offsets)
    return peer


@Dimension
async def stream_values(broker: Broker) -> None:
    (broker.durable,) = (await long_stream(broker)).leases


@stream_values.case(m.Emit)
async def _emit(broker: Broker) -> Trial:
    lease = broker.durable
    page = await broker.call(m.ReadStream(lease.task_id))
    return Trial(m.Emit(lease.task_id, lease.token, page.total, (msgpack.packb("token"),)))


@stream_values.case(m.ReadStream, "from the middle")
async def _read_middle(broker: Broker) -> Trial:
    return Trial(m.ReadStream(broker.durable.task_id, broker.sizes.values // 2))


@stream_values.case(m.GetTask)
async def _get_emitter(broker: Broker) -> Trial:
    return Trial(m.GetTask(broker.durable.task_id))


@stream_values.case(m.Settle, "their task")
async def _settle_emitter(broker: Broker) -> Trial:
    peer = await long_stream(broker)
    return Trial(settle(peer.leases), peer)


@stream_values.case(m.ForgetMany, "their task")
async def _forget_emitter(broker: Broker) -> Trial:
    peer = await long_stream(broker)
    await broker.call(settle(peer.leases), peer)
    return Trial(m.ForgetMany((peer.leases[0].task_id,)), items=broker.sizes.values)


# ---------------------------------------------------------------- readers

MAPS_PER_BATCH_ITEM = 70
"""The large value is a list of this many small maps for each task of a batch: about 200 kB."""


@Dimension
async def readers(broker: Broker) -> None:
    """Each case connects its own."""


def large_value(broker: Broker, lease: m.Delivery) -> m.Emit:
    """It is a new one each time, because the broker remembers what it has converted."""
    maps = [{"id": number, "of": lease.token} for number in range(MAPS_PER_BATCH_ITEM * broker.batch)]
    return m.Emit(lease.task_id, lease.token, 0, (msgpack.packb(maps),))


async def long_polls(broker: Broker) -> tuple[Peer, Awaitable[object]]:
    """Return the worker of a task that has readers, and what completes when each has its reply."""
    peer = await start_new(broker)
    read = m.ReadStream(peer.leases[0].task_id, wait_ms=60_000)
    return peer, asyncio.gather(*[broker.send(read, broker.connect()) for _ in range(broker.sizes.readers)])


@readers.case(m.Emit, "a large value")
async def _emit_to_polls(broker: Broker) -> Trial:
    peer, replies = await long_polls(broker)
    return Trial(large_value(broker, peer.leases[0]), peer, broker.sizes.readers, paced=replies)


@readers.case(m.Settle, "their task")
async def _settle_for_polls(broker: Broker) -> Trial:
    peer, replies = await long_polls(broker)
    return Trial(settle(peer.leases), peer, broker.sizes.readers, paced=replies)


async def event_streams(broker: Broker) -> tuple[Peer, Awaitable[object]]:
    """Like `long_polls`, with server-sent events."""
    peer, app = await start_new(broker), rest_app(broker)
    path = f"/api/v1/tasks/{to_text(peer.leases[0].task_id)}/stream"
    return peer, asyncio.gather(*[get(app, path, until=b"id: 1\n") for _ in range(broker.sizes.readers)])


@readers.case(m.Emit, "a large value, as server-sent events")
async def _emit_to_event_streams(broker: Broker) -> Trial:
    peer, events = await event_streams(broker)
    return Trial(large_value(broker, peer.leases[0]), peer, broker.sizes.readers, paced=events)


@readers.case(m.Emit, "a small value, as server-sent events")
async def _emit_token_to_event_streams(broker: Broker) -> Trial:
    peer, events = await event_streams(broker)
    emit = m.Emit(peer.leases[0].task_id, peer.leases[0].token, 0, (msgpack.packb("token"),))
    return Trial(emit, peer, broker.sizes.readers, paced=events)


# ---------------------------------------------------------------- stored logs

LOGS = ("a line that a failed attempt logged\n" * LOG_CHARS_MAX)[:LOG_CHARS_MAX]


async def fail_repeatedly(broker: Broker, queue: str, count: int) -> tuple[bytes, ...]:
    """Add dead letters whose every attempt has logs."""
    attempts = broker.sizes.attempts
    peer = await start(broker, [broker.task(queue=queue, max_retries=attempts - 1) for _ in range(count)])
    for _ in range(attempts):
        leases, peer.leases = peer.leases, []
        await broker.call(fail(leases, LOGS), peer)
        await broker.finish_work()
    await broker.call(m.Deregister(), peer)
    return tuple(lease.task_id for lease in leases)


@Dimension
async def stored_logs(broker: Broker) -> None:
    await fail_repeatedly(broker, "logged", broker.batch)


stored_logs.fixed(m.ListTasks(queue="logged", limit=BATCH), "a page of their tasks", "attempts")
stored_logs.fixed(m.SearchTasks(queue="logged", limit=100), "a page of their tasks", "attempts")
stored_logs.fixed(m.GroupDeadLetters(queue="logged"))
stored_logs.fixed(m.ListFailures())


@stored_logs.case(m.Watch, "their tasks")
async def _watch_logged(broker: Broker) -> Trial:
    page = await broker.call(m.ListTasks(queue="logged", limit=BATCH))
    return Trial(m.Watch(tuple(task.task_id for task in page.tasks)), items=broker.sizes.attempts)


@stored_logs.case(m.GetTask)
async def _get_logged(broker: Broker) -> Trial:
    (task_id,) = await fail_repeatedly(broker, broker.new_name(), 1)
    return Trial(m.GetTask(task_id), items=broker.sizes.attempts)


@stored_logs.case(m.GetTimeline)
async def _get_logged_timeline(broker: Broker) -> Trial:
    (task_id,) = await fail_repeatedly(broker, broker.new_name(), 1)
    return Trial(m.GetTimeline(task_id), items=broker.sizes.attempts)


@stored_logs.case(m.Settle, "failures with more")
async def _store_logs(broker: Broker) -> Trial:
    peer = await start_new(broker, broker.batch)
    return Trial(fail(peer.leases, LOGS), peer)


@stored_logs.case(m.ForgetMany, "their tasks")
async def _forget_logged(broker: Broker) -> Trial:
    task_ids = await fail_repeatedly(broker, broker.new_name(), broker.batch)
    return Trial(m.ForgetMany(task_ids), items=broker.sizes.attempts)


# ---------------------------------------------------------------- releases

HISTORY_MINUTES = 30


@Dimension
async def releases(broker: Broker) -> None:
    """Each has a worker, which has completed one task and failed one in every minute."""
    peers = [broker.connect() for _ in range(broker.sizes.releases)]
    await broker.call_all(
        (broker.registration(["released"], 2)._replace(release=f"release-{number}"), peer)
        for number, peer in enumerate(peers)
    )
    for _ in range(HISTORY_MINUTES):
        broker.clock.advance(60_000)
        await broker.submit([broker.task(queue="released", max_retries=0) for _ in range(2 * len(peers))])
        await broker.finish_work()
        await broker.call_all((settle([peer.leases.pop()]), peer) for peer in peers)
        await broker.call_all((fail([peer.leases.pop()]), peer) for peer in peers)


releases.fixed(m.ListReleases(60), size="releases")
releases.fixed(m.GetSeries(), size="releases")
releases.fixed(m.GetTimings(), size="releases")
releases.fixed(m.ListFailures(5, "release-0"))


@releases.case(m.Register, "of a release")
async def _register_release(broker: Broker) -> Trial:
    broker.workers.append(peer := broker.connect())
    return Trial(broker.registration(["released"], 1)._replace(release="release-0"), peer)


# ---------------------------------------------------------------- closed keys


def with_breaker(broker: Broker, task_type: str, key: str, cooldown_ms: int) -> TaskSpec:
    return broker.task(task_type, task_type, flow=FlowSpec(breaker=BreakerSpec(1, cooldown_ms, key)))


async def break_keys(broker: Broker, task_type: str, count: int, cooldown_ms: int = DAY_MS) -> None:
    """Trip the breakers of new keys. The task that failed waits behind each."""
    peer = await broker.register(broker.registration([task_type], BATCH))
    for start_at in range(0, count, BATCH):
        size = min(BATCH, count - start_at)
        await broker.submit(
            [with_breaker(broker, task_type, broker.new_name(), cooldown_ms) for _ in range(size)]
        )
        await broker.finish_work()
        leases, peer.leases = peer.leases, []
        assert len(leases) == size, "only the new keys are open"
        await broker.call(fail(leases), peer)
    await broker.deregister_workers()


@Dimension
async def closed_keys(broker: Broker) -> None:
    await break_keys(broker, "broken", broker.sizes.closed)


closed_keys.fixed(m.ListLimits(10), size="closed")
closed_keys.fixed(m.GetStats())
closed_keys.fixed(m.ListTasks(queue="broken", limit=10))


@closed_keys.case(m.Register, "for an open key among them")
async def _register_among_closed(broker: Broker) -> Trial:
    await broker.submit([with_breaker(broker, "broken", "open", DAY_MS)])
    broker.workers.append(peer := broker.connect())
    return Trial(broker.registration(["broken"], broker.batch), peer)


@closed_keys.case(m.Settle, "closing one more")
async def _close_another(broker: Broker) -> Trial:
    await broker.submit([with_breaker(broker, "broken", broker.new_name(), DAY_MS)])
    peer = await broker.register(broker.registration(["broken"], broker.batch))
    return Trial(fail(peer.leases[-1:]), peer)


@closed_keys.case(m.ReopenLimit, "as many as one request does")
async def _reopen_many(broker: Broker) -> Trial:
    await break_keys(broker, name := broker.new_name(), broker.sizes.closed)
    return Trial(m.ReopenLimit(name))


@closed_keys.case(None, "all cooldowns end")
async def _end_cooldowns(broker: Broker) -> Trial:
    await break_keys(broker, broker.new_name(), broker.sizes.closed, cooldown_ms=1)
    return Trial(partial(broker.clock.advance, 1), items=broker.sizes.closed)


# ---------------------------------------------------------------- compensations


def compensation(broker: Broker, lease: m.Delivery, queue: str = "undo") -> m.SubmitWorkflow:
    task, step = broker.task(queue=queue), StepRef(lease.task_id, lease.token, broker.new_name())
    return m.SubmitWorkflow(task.task_id, (WorkflowNode(task),), 0, 1, step, is_compensation=True)


async def long_saga(broker: Broker, queue: str = "undo") -> Peer:
    peer = await start_new(broker)
    await broker.call_all(
        (compensation(broker, peer.leases[0], queue), peer) for _ in range(broker.sizes.compensations)
    )
    return peer


@Dimension
async def compensations(broker: Broker) -> None:
    (broker.durable,) = (await long_saga(broker)).leases


@compensations.case(m.SubmitWorkflow, "one more")
async def _save_compensation(broker: Broker) -> Trial:
    return Trial(compensation(broker, broker.durable))


@compensations.case(m.Settle, "their task completes")
async def _complete_saga(broker: Broker) -> Trial:
    peer = await long_saga(broker)
    return Trial(settle(peer.leases), peer)


@compensations.case(m.Settle, "their task fails")
async def _fail_saga(broker: Broker) -> Trial:
    peer = await long_saga(broker)
    return Trial(fail(peer.leases), peer)


@compensations.case(m.Settle, "one ends, and the next is sent")
async def _next_compensation(broker: Broker) -> Trial:
    saga = await long_saga(broker, queue := broker.new_name())
    await broker.call(fail(saga.leases), saga)
    peer = await broker.register(broker.registration([queue], 1))
    assert peer.leases, "the first compensation runs"
    return Trial(settle(peer.leases), peer)


@compensations.case(None, "many tasks fail, with one each")
async def _fail_many_sagas(broker: Broker) -> Trial:
    """Three workers hold enough to fill several entries in both states."""
    peers = [await start_new(broker, broker.sizes.compensations) for _ in range(3)]
    for peer in peers:
        await broker.call_all((compensation(broker, lease), peer) for lease in peer.leases)
    settles = [(fail(peer.leases), peer) for peer in peers]
    return Trial(lambda: [broker.send(*each) for each in settles], items=3 * broker.sizes.compensations)


@compensations.case(m.ForgetMany, "their task")
async def _forget_saga(broker: Broker) -> Trial:
    peer = await long_saga(broker)
    await broker.call(settle(peer.leases), peer)
    return Trial(m.ForgetMany((peer.leases[0].task_id,)), items=broker.sizes.compensations)


# ---------------------------------------------------------------- namespaces

TYPES_PER_NAMESPACE = 3


@Dimension
async def namespaces(broker: Broker) -> None:
    """Each has a worker, and has completed tasks of a few types."""
    broker.loop.periodic.clear()
    for _ in range(broker.sizes.namespaces):
        await broker.call(m.CreateNamespace(name := broker.new_name()))
        engine, peer = broker.backend.namespaces[name], broker.connect()
        tasks = tuple(broker.task(f"type-{number}") for number in range(TYPES_PER_NAMESPACE))
        await broker.send(broker.registration(["default"], len(tasks)), peer, engine)
        await broker.send(m.Submit(tasks), peer, engine)
        await broker.finish_work()
        await broker.send(settle(peer.leases), peer, engine)
    broker.periodic_jobs += broker.loop.periodic


namespaces.fixed(m.ListNamespaces(), size="namespaces")
namespaces.fixed(m.GetHealth(), size="namespaces")


@namespaces.case(m.CreateNamespace)
async def _create_namespace(broker: Broker) -> Trial:
    await broker.send(m.DeleteNamespace("added"))
    return Trial(m.CreateNamespace("added"), items=broker.sizes.namespaces)


@namespaces.case(m.DeleteNamespace)
async def _delete_namespace(broker: Broker) -> Trial:
    await broker.call(m.CreateNamespace("added"))
    return Trial(m.DeleteNamespace("added"), items=broker.sizes.namespaces)


@namespaces.case(None, "periodic jobs of all")
async def _periodic_jobs(broker: Broker) -> Trial:
    """After a restart, the timers of all namespaces are due together."""
    for engine in broker.backend.namespaces.values():  # so that each has history to save
        await broker.send(m.Submit((broker.task(queue="backlog"),)), engine=engine)
    jobs = broker.periodic_jobs
    return Trial(
        lambda: [broker.loop.call_soon(job) for job in jobs],
        items=broker.sizes.namespaces,
        paced=asyncio.sleep(0),
    )


@namespaces.case(None, "metrics scrape of all")
async def _scrape(broker: Broker) -> Trial:
    app, scraped = rest_app(broker), broker.loop.create_future()
    await get(app, "/metrics", until=b"tq_build")  # the first request prepares the routes

    def scrape() -> None:
        asyncio.ensure_future(get(app, "/metrics", until=b"tq_build")).add_done_callback(
            lambda done: scraped.set_result(done.result())
        )

    return Trial(scrape, items=broker.sizes.namespaces, paced=scraped)
