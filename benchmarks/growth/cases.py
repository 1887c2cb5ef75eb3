"""The cases: at least one for every operation, and some for work that the broker starts by itself.

A case prepares a trial, which is then measured. It runs several times against one broker, so it must leave
the state about as large as it found it.
"""

import itertools
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from benchmarks.growth.state import DAY_MS, Broker, Peer, own_keys
from tq import messages as m
from tq.errors import TqError, Unsupported
from tq.messages.workflows import SIGNAL
from tq.model.limits import BATCH_ITEMS_MAX
from tq.model.task import (
    COMPLETED,
    DEAD_LETTER,
    EXPIRED,
    IN_PROGRESS,
    PENDING,
    SCHEDULED,
    EndedTask,
    FlowSpec,
)


class Trial(NamedTuple):
    """action: a request, or a job of the broker's own.
    items: what the request is about, if that grows with the state. Otherwise its whole cost must not grow.
    error: what the broker replies, if it refuses.
    is_cached: only the first round does the work.
    is_atomic: it handles all its items at once by design, so its stall may grow in proportion to them.
    paced: completes when clients have the outcome. Until then the broker's clock follows its work, because it
    spreads that work over turns of the loop by the time taken.
    """

    action: m.Request | Callable[[], object]
    peer: Peer | None = None
    items: int = 1
    error: type[TqError] | None = None
    is_cached: bool = False
    is_atomic: bool = False
    paced: Awaitable[object] | None = None


type Prepare = Callable[[Broker], Awaitable[Trial]]


class Case(NamedTuple):
    """operation: None for the broker's own work. fill: builds the state, and names a dimension's."""

    operation: type[m.Request] | None
    detail: str
    prepare: Prepare
    fill: Callable[[Broker], Awaitable[None]] = Broker.fill

    @property
    def name(self) -> str:
        dimension = "" if self.fill is Broker.fill else self.fill.__name__.replace("_", " ")
        return ": ".join(
            filter(None, (dimension, self.operation.__name__ if self.operation else "", self.detail))
        )


CASES: list[Case] = []


def case(operation: type[m.Request] | None, detail: str = "") -> Callable[[Prepare], Prepare]:
    def add(prepare: Prepare) -> Prepare:
        CASES.append(Case(operation, detail, prepare))
        return prepare

    return add


def simple(operation: type[m.Request], trial: Callable[[Broker], Trial], detail: str = "") -> None:
    """Add a case that needs no preparation."""

    async def prepare(broker: Broker) -> Trial:
        return trial(broker)

    case(operation, detail)(prepare)


def fixed(request: m.Request, detail: str = "", items: Callable[[Broker], int] = lambda _: 1) -> None:
    """Add a case whose request is always the same."""
    simple(type(request), lambda broker: Trial(request, items=items(broker)), detail)


def pairs(broker: Broker) -> int:
    return broker.sizes.queues + broker.sizes.types


async def pending(broker: Broker, count: int = 1, queue: str = "backlog") -> tuple[bytes, ...]:
    return await broker.submit([broker.task(queue=queue) for _ in range(count)])


async def dead(broker: Broker, count: int = 1) -> tuple[bytes, ...]:
    return await broker.import_tasks([("plain", "history")] * count, DEAD_LETTER)


async def worker(broker: Broker, capacity: int) -> Peer:
    """Return a worker that holds `capacity` tasks of the backlog."""
    peer = await broker.register(broker.registration(["backlog"], capacity))
    assert len(peer.leases) == capacity, "the worker has its tasks"
    return peer


def settle(leases: Sequence[m.Delivery]) -> m.Settle:
    return m.Settle(tuple(m.SettleItem(lease.task_id, lease.token) for lease in leases))


# ---------------------------------------------------------------- tasks

simple(m.Submit, lambda b: Trial(m.Submit(tuple(b.task(queue="backlog") for _ in range(b.batch)))))
simple(m.Submit, lambda b: Trial(m.Submit((b.task("type-0", "wide"),))), "to a queue of many types")
simple(
    m.Submit,
    lambda b: Trial(m.Submit(tuple(b.task(queue="later", delay_ms=DAY_MS - n) for n in range(b.batch)))),
    "scheduled",
)
simple(
    m.Submit,
    lambda b: Trial(
        m.Submit(tuple(b.task("keyed", "keyed", flow=own_keys(b.new_name())) for _ in range(b.batch)))
    ),
    "keyed",
)
simple(m.GetTask, lambda b: Trial(m.GetTask(b.group_id)))
simple(m.Watch, lambda b: Trial(m.Watch((b.group_id,))))
simple(m.Import, lambda b: Trial(m.Import((EndedTask(b.new_id(), "plain", COMPLETED, queue="history"),))))


@case(m.Submit, "the largest")
async def _submit_most(broker: Broker) -> Trial:
    tasks = tuple(broker.task(queue="backlog") for _ in range(broker.sizes.leases))
    return Trial(m.Submit(tasks), items=len(tasks), is_atomic=True)


@case(m.Cancel)
async def _cancel(broker: Broker) -> Trial:
    return Trial(m.Cancel((await pending(broker))[0]))


@case(m.Cancel, "with dependents")
async def _cancel_dependency(broker: Broker) -> Trial:
    root, count = await pending(broker), 2 * broker.sizes.leases
    await broker.submit([broker.task(queue="dependents", dependencies=root) for _ in range(count)])
    return Trial(m.Cancel(root[0]), items=count)


@case(m.Cancel, "a group")
async def _cancel_group(broker: Broker) -> Trial:
    count = 2 * broker.sizes.leases
    return Trial(m.Cancel(await broker.submit_group(count, "cancelled")), items=count)


@case(m.Retry)
async def _retry(broker: Broker) -> Trial:
    return Trial(m.Retry((await dead(broker))[0]))


@case(m.UpdateTask)
async def _update(broker: Broker) -> Trial:
    return Trial(m.UpdateTask((await pending(broker))[0], priority=0))


@case(m.CancelMany)
async def _cancel_many(broker: Broker) -> Trial:
    await pending(broker, broker.batch)
    return Trial(m.CancelMany(state=PENDING, queue="backlog", limit=broker.batch))


@case(m.ReplayMany)
async def _replay_many(broker: Broker) -> Trial:
    return Trial(m.ReplayMany(await pending(broker, broker.batch)))


simple(m.ListTasks, lambda b: Trial(m.ListTasks(parked=True)), "parked")


@case(m.RetryMany)
async def _retry_many(broker: Broker) -> Trial:
    await dead(broker, broker.batch)
    return Trial(m.RetryMany(state=DEAD_LETTER, queue="history", limit=broker.batch))


@case(m.ForgetMany)
async def _forget_many(broker: Broker) -> Trial:
    await dead(broker, broker.batch)
    return Trial(m.ForgetMany(state=DEAD_LETTER, queue="history", limit=broker.batch))


@case(m.Purge, "history")
async def _purge_history(broker: Broker) -> Trial:
    await broker.import_tasks([("plain", "history")] * broker.batch, COMPLETED)
    return Trial(m.Purge(COMPLETED, queue="history", limit=broker.batch))


@case(m.Purge, "scheduled")
async def _purge_scheduled(broker: Broker) -> Trial:
    await broker.submit([broker.task(queue="later", delay_ms=DAY_MS) for _ in range(broker.batch)])
    return Trial(m.Purge(SCHEDULED, queue="later", limit=broker.batch))


fixed(m.Purge(EXPIRED), "all queues", pairs)

# ---------------------------------------------------------------- reports

fixed(m.ListTasks(queue="history", limit=10), "of a queue")
fixed(m.ListTasks(task_type="keyed", limit=10), "of a type")
fixed(m.ListTasks(IN_PROGRESS), "running", lambda b: b.sizes.subscribers)
fixed(m.ListTasks(limit=10), "of all queues", pairs)
fixed(m.SearchTasks(queue="history", task_type="plain", limit=10))
fixed(m.CountTasks(m.TaskFilter(queue="history", task_type="plain")))
fixed(m.GetStats(), items=pairs)
fixed(m.ListQueues(), items=pairs)
fixed(m.ListQueues("zzz"), "the last page")
simple(m.GroupDeadLetters, lambda b: Trial(m.GroupDeadLetters(), items=pairs(b), is_cached=True))
fixed(m.GroupDeadLetters(queue="queue-0"), "of a queue")
fixed(m.ListWorkers(), items=lambda b: b.sizes.subscribers)
fixed(m.ListLimits(10), items=lambda b: b.sizes.keys)
for _request in (
    m.GetTimings(),
    m.ListReleases(),
    m.GetSeries(),
    m.ListFailures(),
    m.GetCluster(),
    m.GetHealth(),
    m.Ping(),
):
    fixed(_request)


@case(None, "metrics scrape")
async def _scrape(broker: Broker) -> Trial:
    return Trial(broker.backend.measures)


@case(None, "periodic jobs")
async def _periodic_jobs(broker: Broker) -> Trial:
    return Trial(lambda: [job() for job in broker.periodic_jobs], items=pairs(broker))


# ---------------------------------------------------------------- administration

simple(m.Backup, lambda b: Trial(m.Backup(str(b.directory / b.new_name())), items=b.sizes.history))
# These are the replies of a single node. A cluster's Raft layer does not read the machine's state.
simple(m.AddNode, lambda _: Trial(m.AddNode("other", "127.0.0.1:1"), error=Unsupported))
simple(m.RemoveNode, lambda _: Trial(m.RemoveNode("other"), error=Unsupported))
simple(m.TransferLeadership, lambda _: Trial(m.TransferLeadership(), error=Unsupported))


@case(m.PauseQueue, "of many types")
async def _pause(broker: Broker) -> Trial:
    await broker.register(broker.registration(["wide"], 0))
    return Trial(m.PauseQueue("wide"))


@case(m.ResumeQueue, "of many types")
async def _resume(broker: Broker) -> Trial:
    await broker.call(m.PauseQueue("wide"))
    await broker.register(broker.registration(["wide"], 1))
    return Trial(m.ResumeQueue("wide"))


@case(m.ResumeQueue, "for many free slots")
async def _resume_for_slots(broker: Broker) -> Trial:
    await broker.call(m.PauseQueue("backlog"))
    for _ in range(2):
        await broker.register(broker.registration(["backlog"], broker.sizes.leases))
    return Trial(m.ResumeQueue("backlog"), items=2 * broker.sizes.leases)


@case(m.SetLimit, "of many keys")
async def _set_limit(broker: Broker) -> Trial:
    size = 3 + int.from_bytes(broker.new_id()) % 1_000
    return Trial(m.SetLimit("limit", "keyed", size, size), items=broker.sizes.keys)


@case(m.SetLimit, "cleared")
async def _clear_limit(broker: Broker) -> Trial:
    await broker.call(m.SetLimit("limit", "keyed", 1))
    return Trial(m.SetLimit("limit", "keyed"), items=broker.sizes.keys)


@case(m.SetLimit, "of one task type")
async def _set_cap(broker: Broker) -> Trial:
    await broker.call(m.SetLimit("type", "type-0"))
    return Trial(m.SetLimit("type", "type-0", 5))


@case(m.ReopenLimit, "of a limit with many open keys")
async def _reopen(broker: Broker) -> Trial:
    return Trial(m.ReopenLimit("keyed"))


# ---------------------------------------------------------------- schedules

simple(m.SetSchedule, lambda b: Trial(m.SetSchedule(b.schedule())))
fixed(m.ListSchedules("name-2", 10))


async def scheduled(broker: Broker) -> str:
    await broker.call(m.SetSchedule(spec := broker.schedule()))
    return spec.name


@case(m.DeclareSchedules)
async def _declare(broker: Broker) -> Trial:
    peer = await broker.register(registration := broker.registration(["idle"], 1))
    return Trial(m.DeclareSchedules(registration.session_id, 0, (broker.schedule(),)), peer)


@case(m.PauseSchedule)
async def _pause_schedule(broker: Broker) -> Trial:
    return Trial(m.PauseSchedule(await scheduled(broker)))


@case(m.TriggerSchedule)
async def _trigger(broker: Broker) -> Trial:
    return Trial(m.TriggerSchedule(await scheduled(broker), broker.new_id()))


@case(m.DeleteSchedule)
async def _delete_schedule(broker: Broker) -> Trial:
    return Trial(m.DeleteSchedule(await scheduled(broker)))


# ---------------------------------------------------------------- namespaces

fixed(m.ListNamespaces())
fixed(m.CreateNamespace("kept"))
fixed(m.UpdateNamespace("default", max_connections=0))


@case(m.DeleteNamespace)
async def _delete_namespace(broker: Broker) -> Trial:
    await broker.call(m.CreateNamespace("deleted"))
    return Trial(m.DeleteNamespace("deleted"))


# ---------------------------------------------------------------- values and topics

simple(m.KvPut, lambda b: Trial(m.KvPut("key-0", b.new_name(), b"value")))
fixed(m.KvGet(("key-0",), limit=2))
fixed(m.KvList("key-", limit=1))
fixed(m.KvWatch(("key-1",)))
fixed(m.KvUnwatch(("key-1",)))
fixed(m.Subscribe(("other",)))
fixed(m.Unsubscribe(("other",)))
fixed(m.Publish("other", b"message"), "to none")
fixed(m.Publish("all", b"message"), "to all", lambda b: b.sizes.subscribers)


@case(m.KvDelete)
async def _delete_value(broker: Broker) -> Trial:
    await broker.call(m.KvPut("key-0", "field", b"value"))
    return Trial(m.KvDelete("key-0", "field"))


# ---------------------------------------------------------------- workflows

simple(m.SubmitWorkflow, lambda b: Trial(b.group(b.batch, "members")[0]))
simple(m.GetWorkflow, lambda b: Trial(m.GetWorkflow(b.group_id, members_max=2)))
simple(m.ReadResults, lambda b: Trial(m.ReadResults(b.durable.task_id, is_input=True)))
simple(m.LoadResults, lambda b: Trial(m.LoadResults(*b.durable[:2], b.durable.task_id, is_input=True)))
simple(m.SaveStep, lambda b: Trial(m.SaveStep(b.step(), b"value")))
simple(m.AwaitStep, lambda b: Trial(m.AwaitStep(b.step(), SIGNAL)))
simple(m.LoadSteps, lambda b: Trial(m.LoadSteps(b.durable.task_id, b.durable.token, b.sizes.steps - 10)))
simple(m.Emit, lambda b: Trial(m.Emit(b.durable.task_id, b.durable.token, 0, (b"value",), b"checkpoint")))
simple(m.ReadStream, lambda b: Trial(m.ReadStream(b.durable.task_id)))
simple(m.ListSteps, lambda b: Trial(m.ListSteps(b.durable.task_id, b.sizes.steps - 10)))
simple(m.GetTimeline, lambda b: Trial(m.GetTimeline(b.group_id)))  # a task's steps count up to a limit
simple(m.FindTask, lambda b: Trial(m.FindTask(b.new_name())))
simple(m.ReadAnswer, lambda b: Trial(m.ReadAnswer(b.durable.task_id, b.new_id())))
STAGE = m.NewValue(m.PublishedEntry("stage", b"digest"), b"value")
PUBLISHES = itertools.count(1)
simple(m.PublishValues, lambda b: Trial(m.PublishValues(*b.durable[:2], next(PUBLISHES), (STAGE,))))
simple(m.ReadPublished, lambda b: Trial(m.ReadPublished(b.durable.task_id, "stage")))
simple(m.Signal, lambda b: Trial(m.Signal(b.durable.task_id, b.new_name(), b.new_id())))


@case(m.HoldWait)
async def _hold_wait(broker: Broker) -> Trial:
    step = broker.step()
    await broker.call(m.AwaitStep(step, SIGNAL, 0))
    return Trial(m.HoldWait(step, SIGNAL))


# ---------------------------------------------------------------- workers


def registering(broker: Broker, queue: str, capacity: int) -> Trial:
    broker.workers.append(peer := broker.connect())
    return Trial(broker.registration([queue], capacity), peer)


simple(m.Register, lambda b: registering(b, "backlog", b.batch))
simple(
    m.Register,
    lambda b: registering(b, "wide", 1)._replace(items=b.sizes.types),
    "the first for many types",
)


@case(m.Register, "another for many types")
async def _register_another(broker: Broker) -> Trial:
    await broker.register(broker.registration(["wide"], 1))
    return registering(broker, "wide", 1)


@case(m.Register, "for one of many types")
async def _register_for_one_type(broker: Broker) -> Trial:
    broker.workers.append(peer := broker.connect())
    return Trial(broker.registration(["wide"], 1)._replace(task_types=("type-1",), any_type=False), peer)


@case(m.Deregister, "with many leases")
async def _deregister(broker: Broker) -> Trial:
    return Trial(m.Deregister(), await worker(broker, broker.sizes.leases), broker.sizes.leases)


@case(m.Deregister, "the last for many types")
async def _deregister_last(broker: Broker) -> Trial:
    return Trial(m.Deregister(), await broker.register(broker.registration(["wide"], 1)), broker.sizes.types)


@case(m.Heartbeat)
async def _heartbeat(broker: Broker) -> Trial:
    return Trial(m.Heartbeat(), await worker(broker, 1))


@case(m.SetCapacity)
async def _set_capacity(broker: Broker) -> Trial:
    return Trial(m.SetCapacity(broker.batch), await worker(broker, 1))


@case(m.Prefetch)
async def _prefetch(broker: Broker) -> Trial:
    return Trial(m.Prefetch(broker.batch), await worker(broker, 1))


@case(m.Claim)
async def _claim(broker: Broker) -> Trial:
    return Trial(m.Claim(broker.batch), await worker(broker, 0))


@case(m.Extend)
async def _extend(broker: Broker) -> Trial:
    peer = await worker(broker, broker.batch)
    return Trial(m.Extend(tuple((lease.task_id, lease.token, 1_000) for lease in peer.leases)), peer)


@case(m.GetStack)
async def _get_stack(broker: Broker) -> Trial:
    peer = await worker(broker, 1)
    return Trial(m.GetStack(peer.leases[0].task_id), error=Unsupported)


@case(m.GetProfile)
async def _get_profile(broker: Broker) -> Trial:
    await worker(broker, 1)
    return Trial(m.GetProfile(is_memory=True), items=broker.sizes.subscribers, error=Unsupported)


@case(m.ReportProfile)
async def _report_profile(broker: Broker) -> Trial:
    return Trial(m.ReportProfile(1), await worker(broker, 1))


@case(m.ReportStack)
async def _report_stack(broker: Broker) -> Trial:
    peer = await worker(broker, 1)
    return Trial(m.ReportStack(peer.leases[0].task_id, peer.leases[0].token, "Stack"), peer)


@case(m.DrainWorker)
async def _drain(broker: Broker) -> Trial:
    await broker.register(registration := broker.registration(["idle"], 1))
    return Trial(m.DrainWorker(registration.worker_id), items=broker.sizes.subscribers)


@case(m.Settle)
async def _settle(broker: Broker) -> Trial:
    await pending(broker, broker.batch)
    peer = await worker(broker, broker.batch)
    return Trial(settle(peer.leases), peer)


@case(m.Settle, "the largest")
async def _settle_all(broker: Broker) -> Trial:
    count = min(2 * broker.sizes.leases, BATCH_ITEMS_MAX)  # several entries in both states
    await pending(broker, count)
    peer = await worker(broker, count)
    await broker.call(m.SetCapacity(0), peer)
    return Trial(settle(peer.leases), peer, count)


@case(m.Settle, "among many keys")
async def _settle_keyed(broker: Broker) -> Trial:
    peer = await broker.register(broker.registration(["keyed"], broker.batch))
    return Trial(settle(peer.leases), peer)


def dispatch(detail: str, *, is_keyed: bool = False, is_capped: bool = False, weight: int = 0) -> None:
    """Add a case in which a settle frees slots for the tasks of many queues."""

    @case(m.Settle, f"over many queues, {detail}")
    async def _prepare(broker: Broker) -> Trial:
        queues, task_type = broker.queues[: broker.sizes.served], broker.new_name()
        tasks = [
            broker.task(task_type, queue, priority=255, flow=FlowSpec(9, queue) if is_keyed else None)
            for _ in range(1 + 2 * broker.batch // len(queues))
            for queue in queues
        ]
        await broker.submit(tasks)
        broker.dispatched.append(task_type)
        if is_capped:
            await broker.call(m.SetLimit("type", task_type, broker.batch))
        registration = broker.registration(queues, broker.batch + is_capped)._replace(
            task_types=(task_type,), any_type=False, queue_weights=((queues[0], weight),) if weight else ()
        )
        peer = await broker.register(registration)
        return Trial(settle(peer.leases), peer)


dispatch("beside overrides")
dispatch("keyed", is_keyed=True)
dispatch("under an override", is_capped=True)
dispatch("weighted", weight=3)

# ---------------------------------------------------------------- last, because it empties the state


@case(m.GetStats, "after a purge of many queues")
async def _stats_after_purge(broker: Broker) -> Trial:
    for state in (PENDING, DEAD_LETTER, COMPLETED):
        await broker.purge(state, queue="wide")
        for task_type in ("spread", *broker.dispatched):
            await broker.purge(state, task_type=task_type)
    return Trial(m.GetStats())
