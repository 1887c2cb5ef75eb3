"""Writes every kind of state that this tree can store. `record` runs it before a release."""

import asyncio
import itertools
import shutil
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from msgpack import packb

from tests.integration.compatibility import frameworks, recordings
from tests.integration.compatibility.alerts import ALERTS, write_alerts
from tests.integration.compatibility.application import Shop
from tests.integration.compatibility.auction import OBJECTS, Auction
from tests.integration.compatibility.broker import (
    NAMESPACE,
    RECORDED_AT_MS,
    address_of,
    named_id,
    read_contents,
    serving,
)
from tests.integration.compatibility.cafe import Cafe
from tests.integration.compatibility.courier import Courier
from tests.integration.compatibility.generations import GENERATIONS, SharedBackup
from tests.integration.compatibility.holds import ERASED, HOLDS, write_erased, write_holds
from tests.integration.compatibility.hotel import Hotel
from tests.integration.compatibility.ledger import DATABASE, Ledger
from tests.integration.compatibility.log_commands import noting_commands, unused_additions
from tests.integration.compatibility.pharmacy import Pharmacy
from tests.integration.compatibility.rental import HISTORIES, Rental
from tests.integration.compatibility.stopped_calls import CALLS, Worker, step, write_calls
from tests.integration.compatibility.travel import Travel
from tests.integration.compatibility.workshop import Workshop
from tests.support.waiting import async_wait_until
from tq import AsyncClient, Cause, OutcomeUnknown, RetryPolicy, State, messages
from tq.broker.engine.handlers.hold_policy import POLICY
from tq.broker.engine.reporting.history.recorder import SAVE_SECONDS
from tq.broker.machine.commands import COMMAND_CODES
from tq.clock import ManualClock
from tq.messages.declared import DeclaredOptions
from tq.messages.requests import QueueOrder
from tq.messages.workflows import CALL, GROUP, SIGNAL
from tq.model.parameters import Parameters
from tq.model.task import (
    OMITS_ALL,
    OMITS_QUEUE,
    BreakerSpec,
    ConcurrencySpec,
    EndedTask,
    FlowSpec,
    RateSpec,
    TaskSpec,
)
from tq.version import CLUSTER_VERSION, VERSION
from tq.workflows.tree import Call, Composite, plan

CONTINUOUS = "continuous"
DIRECTORIES = (
    *("stopped", "crashed", "backup", "interrupted", "application"),
    *(CONTINUOUS, GENERATIONS, HISTORIES, OBJECTS, DATABASE, CALLS, ALERTS, HOLDS, ERASED),
)
APPLICATIONS = (Shop, Travel, Auction, Rental, Cafe, Ledger, Courier, Hotel, Workshop, Pharmacy)
MINUTE_MS, HOUR_MS, DAY_MS = 60_000, 3_600_000, 86_400_000
WORKER_ERROR = "OSError: the disk is full"
BACKLOG = 2_500
"""More dependents and members than two log entries handle."""
LOWERED_THRESHOLDS = {
    "namespace_backend.RETENTION_INTERVAL_SECONDS": 0.2,
    "handlers.staging.KEYED_TASKS_MAX": 2,
    "handlers.tasks.KEYED_TASKS_MAX": 2,
    "handlers.workers.RELEASE_TASKS_MAX": 1,
    "workflows.stopping.STOPPING_MS_MAX": 0,
    "limits.lease_limit.LeaseLimiter._wanted_limit": lambda _: 1_024,
}
"""They make the leader log its rare commands for a small state. The state machine is not patched."""


async def write_tasks(client: AsyncClient, queue: str) -> None:
    """Leave a task in every state."""
    task_id = partial(named_id, queue)

    async def submit(name: str, task_type: str = "idle", **options: Any) -> None:
        spec = TaskSpec(task_id(name), task_type, b"\x00\xff" + name.encode(), queue, **options)
        await client.call(messages.Submit((spec,)))

    async def run(name: str, cause: Cause | None, **options: Any) -> None:
        await submit(name, "run", **options)
        (task,) = (await client.call(messages.Claim(1))).tasks
        if cause is None:
            await client.call(messages.Extend(((task.task_id, task.token, HOUR_MS),)))
            return
        outcome = {"result": b"\xffresult"} if cause is Cause.DONE else {"error": "ValueError: refusé"}
        await client.call(messages.Settle((messages.SettleItem(task.task_id, task.token, cause, **outcome),)))

    await client.call(messages.Register(task_id("left"), f"{queue}-left", (queue,), ("run",), 1))
    await client.call(messages.SetCapacity(0))
    await run("completed", Cause.DONE, metadata={"tenant": "a"})
    await run("dead", Cause.ERROR, max_retries=0)
    await run("retrying", Cause.ERROR, retry=RetryPolicy(base_ms=HOUR_MS, cap_ms=HOUR_MS))
    await client.drain_worker(f"{queue}-left")
    await client.call(messages.Deregister())
    await client.call(messages.Register(task_id("busy"), f"{queue}-busy", (queue,), ("run",), 0))
    await run("running", None)
    await submit("pending", priority=200, unique_key=f"{queue}-key", metadata={"tenant": "b"})
    await submit(
        "scheduled", schedule_at_ms=RECORDED_AT_MS + HOUR_MS, expires_at_ms=RECORDED_AT_MS + 9 * HOUR_MS
    )
    await submit("blocked", dependencies=(task_id("pending"),))
    await submit("expired", expires_at_ms=1)
    for name in ("cancelled", "requeued", "deleted"):
        await submit(name)
        await client.call(messages.Cancel(task_id(name)))
    await client.call(messages.Retry(task_id("requeued"), 7))
    await client.call(messages.ForgetMany((task_id("deleted"),)))
    await client.call(
        messages.Import((EndedTask(task_id("imported"), "idle", State.COMPLETED, b"in", b"out"),))
    )
    await submit("ttl", result_ttl_ms=HOUR_MS, delay_ms=HOUR_MS)
    await client.call(messages.UpdateTask(task_id("ttl"), priority=3))
    await run("short-lived", Cause.DONE, result_ttl_ms=HOUR_MS)
    await client.pause_queue(queue, "upgrade")


async def write_flow_control(client: AsyncClient, name: str) -> None:
    """Leave held, throttled and debounced keys, overrides, and a weighted session that prefetches."""
    queue, task_id = f"{name}-flow", partial(named_id, name)
    flows = {
        "held": FlowSpec(concurrency=1, concurrency_key=name, is_ordered=True),
        "rate": FlowSpec(rate_count=1, rate_period_ms=HOUR_MS, rate_key=name, fair_key="tenant"),
        "plain": None,
    }
    specs = [
        TaskSpec(task_id(f"{kind}{number}"), "limited", b"", queue, flow=flow)
        for kind, flow in flows.items()
        for number in (1, 2)
    ]
    debounced = FlowSpec(debounce_ms=HOUR_MS, debounce_key=name, debounce_max_wait_ms=2 * HOUR_MS)
    await client.call(
        messages.Submit((*specs, TaskSpec(task_id("debounced"), "idle", b"", queue, flow=debounced)))
    )
    await client.call(
        messages.Register(task_id("weighted"), queue, (queue,), ("limited",), 2, queue_weights=((queue, 3),))
    )
    await client.call(messages.SetCapacity(2, type_limits=(("limited", 9),)))
    await client.call(messages.Prefetch(1))
    await client.set_limit(queue=f"{name}-capped", concurrency=9)
    await client.set_limit(task_type=f"{name}-capped", rate="5/m")
    await client.set_limit(name=f"{name}-shared", concurrency=4)


async def write_declared_options(client: AsyncClient, name: str) -> None:
    """Leave a type's options, a task that was sent before them, and a session with an order of queues."""
    queue, task_id = f"{name}-options", partial(named_id, name)
    payload, omitted = packb([["early"], {}]), OMITS_ALL & ~OMITS_QUEUE
    early = TaskSpec(task_id("undeclared"), f"{name}-declared", payload, f"{name}-early", omitted=omitted)
    await client.call(
        messages.Submit((early, TaskSpec(task_id("brief"), "run", queue=queue, result_ttl_ms=1_000)))
    )
    flow = FlowSpec(concurrency=2, concurrency_key="{tenant}")
    options = DeclaredOptions(
        early.task_type,
        queue,
        priority=9,
        timeout_ms=7 * MINUTE_MS,
        max_retries=8,
        retry=RetryPolicy(base_ms=2_000),
        expires_ms=HOUR_MS,
        result_ttl_ms=HOUR_MS,
        unique="report {tenant}",
        unique_ttl_ms=MINUTE_MS,
        flow=flow._replace(rate_count=9, rate_period_ms=1_000, rate_burst=9),
        costs=("{pages}",),
        parameters=Parameters(("tenant", "pages"), 0),
        defaults=(("pages", "1"),),
    )
    worker = messages.Register(
        task_id("in turn"), queue, (queue, f"{name}-other"), ("run", early.task_type), 0
    )
    await client.call(
        worker._replace(
            task_options=(options,),
            queue_order=QueueOrder.IN_TURN,
            parks_on_deploys=True,
            deploy_exceptions=("run",),
        )
    )
    (task,) = (await client.call(messages.Claim(1))).tasks
    await client.call(
        messages.Settle((messages.SettleItem(task.task_id, task.token),))
    )  # retention deletes it


async def write_late_options(client: AsyncClient, name: str) -> None:
    """Leave a task and a schedule that got their options late, and a task that still awaits its own."""
    queue, task_id = f"{name}-late", partial(named_id, name)
    late, unknown = (
        TaskSpec(task_id(each), f"{name}-{each}", packb([["acme"], {}]), omitted=OMITS_ALL)
        for each in ("late", "unknown")
    )
    await client.call(messages.Submit((late, unknown)))
    await client.call(
        messages.SetSchedule(messages.ScheduleSpec(queue, late._replace(task_id=bytes(16)), every_ms=DAY_MS))
    )
    parameters = Parameters(("tenant", "pages"), 1, defaults=(("pages", "1"),))
    options = DeclaredOptions(
        late.task_type,
        queue,
        priority=9,
        expires_ms=DAY_MS,
        result_ttl_ms=DAY_MS,
        unique=f"{queue} {{tenant}}",
        flow=FlowSpec(concurrency=2, concurrency_key="{tenant}"),
        parameters=parameters,
    )
    worker = messages.Register(task_id("declarer"), queue, (queue,), (late.task_type,), 0)
    await client.call(worker._replace(task_options=(options,), parameters=((late.task_type, parameters),)))


async def write_paused_type(client: AsyncClient, name: str) -> None:
    """Leave a paused task type with a pending task."""
    queue, task_id = f"{name}-halted", partial(named_id, name)
    await client.call(messages.SetLimit("type", queue, paused=True, reason="the vendor is down"))
    await client.call(messages.Submit((TaskSpec(task_id("halted"), queue, queue=queue),)))


async def write_kept_workflow(client: AsyncClient, name: str) -> None:
    """Leave a group that is kept because a task depends on its member."""
    queue, task_id = f"{name}-kept", partial(named_id, name)
    member = TaskSpec(task_id("member"), "idle", queue=queue)
    (part,) = plan(Composite(GROUP, (Call(member),), task_id=task_id("kept")), bytes)
    await client.call(part)
    await client.call(
        messages.Submit((TaskSpec(task_id("keeper"), "idle", queue=queue, dependencies=(member.task_id,)),))
    )


async def write_failing_workers(address: str, name: str, stack: AsyncExitStack) -> None:
    """Leave a blamed worker, a disconnected and a drained peer, and the record of a worker that has gone."""
    queue, task_id = f"{name}-failing", partial(named_id, name)
    numbers = itertools.count()
    retry = RetryPolicy(base_ms=DAY_MS, cap_ms=DAY_MS)

    async def register(client: AsyncClient, role: str, slots: int = 0) -> None:
        await client.call(messages.Register(task_id(role), f"{name}-{role}", (queue,), ("failing",), slots))

    async def fail(client: AsyncClient, cause: Cause = Cause.ERROR, **outcome: Any) -> None:
        spec = TaskSpec(task_id(f"failing{next(numbers)}"), "failing", queue=queue, retry=retry)
        await client.call(messages.Submit((spec,)))
        (task,) = (await client.call(messages.Claim(1))).tasks
        item = messages.SettleItem(task.task_id, task.token, cause, error=WORKER_ERROR, **outcome)
        await client.call(messages.Settle((item,)))

    async with AsyncClient(address) as peer:
        await register(peer, "peer", slots=1)
    broken = await stack.enter_async_context(AsyncClient(address))

    async def is_peer_away() -> bool:
        return any(each.worker_id == f"{name}-peer" and not each.capacity for each in await broken.workers())

    await async_wait_until(is_peer_away)
    healthy = await stack.enter_async_context(AsyncClient(address))
    await register(healthy, "healthy")
    await register(broken, "broken")
    await fail(broken, Cause.RELEASED, awaits_retry=True)
    for _ in range(POLICY.failures_min):
        await fail(broken)
    await healthy.call(messages.UpdateTask(task_id("failing1"), run_now=True))
    (retried,) = (await healthy.call(messages.Claim(1))).tasks
    await healthy.call(messages.Settle((messages.SettleItem(retried.task_id, retried.token),)))
    await healthy.drain_worker(f"{name}-healthy")
    async with AsyncClient(address) as gone:
        await register(gone, "gone")
        await fail(gone)
        await gone.call(messages.Deregister())


async def write_tenants(client: AsyncClient, name: str) -> None:
    """Leave overrides of single keys and values, and a tenant in the middle of its turn."""
    queue, task_id = f"{name}-tenants", partial(named_id, name)
    await client.set_limit(queue=queue, key="acme", weight=3)
    await client.set_limit(queue=queue, key="globex", concurrency=2, rate="9/s")
    await client.set_limit(name=f"{name}-shared", key="acme", burst=5)
    specs = (
        TaskSpec(task_id(f"{key}{number}"), "tenants", b"", queue, flow=FlowSpec(fair_key=key))
        for key, count in (("acme", 4), ("globex", 1))
        for number in range(count)
    )
    await client.call(messages.Submit(tuple(specs)))
    await client.call(messages.Register(task_id("tenants"), queue, (queue,), ("tenants",), 0))
    (task,) = (await client.call(messages.Claim(1))).tasks
    await client.call(messages.Settle((messages.SettleItem(task.task_id, task.token),)))


async def write_keys(client: AsyncClient, name: str) -> None:
    key = f"{name}-fields"
    await client.kv.put(key, b"\xffplain")
    await client.kv.put(key, b"sealed", field="sealed", seal=True, ttl="1d")
    await client.kv.put(key, b"removed", field="removed")
    await client.kv.delete(key, field="removed")
    await client.kv.put(f"{name}-expiring", b"expires before the second start", ttl="1s")
    for number in range(40):
        await client.kv.put(f"{name}-deleted", b"", field=str(number))
    await client.kv.delete(f"{name}-deleted")


async def write_schedules(client: AsyncClient, name: str) -> None:
    queue, session_id = f"{name}-schedules", named_id(name, "declares")

    def spec(suffix: str, **timing: Any) -> messages.ScheduleSpec:
        return messages.ScheduleSpec(
            f"{name}-{suffix}", TaskSpec(bytes(16), "run", b"payload", queue), **timing
        )

    nightly = spec("nightly", cron="0 3 * * *", tz="Europe/Paris", overlap="skip", expires_ms=HOUR_MS)
    for each in (nightly, spec("fired", every_ms=MINUTE_MS, missed="all"), spec("deleted", every_ms=HOUR_MS)):
        await client.call(messages.SetSchedule(each))
    await client.call(messages.TriggerSchedule(nightly.name, named_id(name, "triggered")))
    await client.schedules.pause(nightly.name)
    await client.schedules.delete(f"{name}-deleted")
    declared = spec("declared", every_ms=24 * HOUR_MS), spec("retired", every_ms=24 * HOUR_MS)
    queues = ("one-schedules", "two-schedules")
    await client.call(messages.Register(session_id, queue, queues, ("run",), 0))
    for specs in (declared, declared[:1]):
        await client.call(messages.DeclareSchedules(session_id, 1, specs))


async def write_closures(client: AsyncClient, name: str) -> None:
    """Leave a broken, a paused, a reopened and a reserved key, each with a pending task."""
    queue, task_id = f"{name}-closed", partial(named_id, f"{name}-key")
    await client.call(messages.Register(task_id("worker"), queue, (queue,), ("closed",), 0))

    async def run(key: str, flow: FlowSpec, cause: Cause, **outcome: Any) -> None:
        specs = (
            TaskSpec(task_id(f"{key}{n}"), "closed", b"", queue, max_retries=0, flow=flow) for n in (1, 2)
        )
        await client.call(messages.Submit(tuple(specs)))
        (task,) = (await client.call(messages.Claim(1))).tasks
        await client.call(messages.Settle((messages.SettleItem(task.task_id, task.token, cause, **outcome),)))

    await run("broken", FlowSpec(breaker=BreakerSpec(1, HOUR_MS, name, "host")), Cause.ERROR, error="down")
    several = FlowSpec().with_limits(
        [ConcurrencySpec(5, name, "vendor"), ConcurrencySpec(2, name, "tenant")],
        [RateSpec(9, 1_000, 9, name, "calls"), RateSpec(10, HOUR_MS, 10, name, "tokens", 8_000)],
    )
    await run("costly", several, Cause.DONE)
    await client.call(messages.Claim(1))  # the second task reserves the key
    for key in ("paused", "opened"):
        flow = FlowSpec(concurrency=3, concurrency_key=name, concurrency_name=key)
        await run(key, flow, Cause.SNOOZED, delay_ms=HOUR_MS, pause=key)
    await client.call(messages.Deregister())
    await client.call(messages.ReopenLimit("opened", name))


async def write_diagnostics(client: AsyncClient, name: str) -> None:
    """Leave releases, parameter names, a stream, logs, a late stack, and a task that has crashed twice."""
    queue, task_id = f"{name}-debug", partial(named_id, name)
    parameters = (("debug", Parameters(("order_id", f"added_in_{name}"), 1)),)
    worker = messages.Register(
        task_id("labelled"), queue, (queue,), ("debug",), 0, release=f"v-{name}", parameters=parameters
    )
    await client.call(worker)

    async def claim(*names: str) -> tuple[messages.Delivery, ...]:
        for each in names:
            await client.call(
                messages.Submit((TaskSpec(task_id(each), "debug", b"\x92\x91\x07\x80", queue),))
            )
        return (await client.call(messages.Claim(len(names) or 1))).tasks

    (task,) = await claim("logged")
    await client.call(messages.Emit(task.task_id, task.token, 0, (packb("first"), packb("second"))))
    wait = messages.StepRef(task.task_id, task.token, "warm")
    await client.call(messages.AwaitStep(wait, SIGNAL))
    await client.call(messages.Signal(task.task_id, "warm", task_id("warm signal")))
    await client.call(messages.SetCapacity(1))  # the leader holds no wait of a session without slots
    await client.call(messages.HoldWait(wait, SIGNAL, MINUTE_MS))
    await client.call(messages.SetCapacity(0))
    failure = messages.SettleItem(task.task_id, task.token, Cause.FATAL, error="Fatal", logs="INFO last line")
    await client.call(messages.Settle((failure,)))
    (task,) = await claim("stalled")
    await cancel_with_compensation(client, task, task_id("undo"))
    await client.call(
        messages.ReportStack(task.task_id, task.token, 'File "shop.py", line 7', "INFO stalled")
    )
    await until_listed(partial(client.list_tasks, task_type="undo", queue=queue, status="pending"))
    await claim("handed1", "handed2")
    await client.call(messages.Deregister())
    await client.call(worker._replace(session_id=task_id("crashing")))
    for each in ("handed1", "handed2"):
        await client.call(messages.Cancel(task_id(each)))
    for names in (["crasher"], []):
        (task,) = await claim(*names)
        crash = messages.SettleItem(task.task_id, task.token, Cause.CRASH, error="killed by SIGKILL")
        await client.call(messages.Settle((crash,)))


async def write_stopped_attempts(client: AsyncClient, name: str) -> None:
    """Leave a rescheduled task, and an abandoned attempt that holds its key, on a worker that drains."""
    queue, task_id = f"{name}-stuck", partial(named_id, name)
    flow = FlowSpec(concurrency=1, concurrency_key=name)
    specs = [TaskSpec(task_id(each), "stuck", b"", queue, flow=flow) for each in ("abandoned", "behind")]
    delayed = TaskSpec(task_id("moved"), "idle", b"", queue, delay_ms=HOUR_MS)
    await client.call(messages.Submit((*specs, delayed)))
    await client.call(messages.UpdateTask(task_id("moved"), schedule_at_ms=RECORDED_AT_MS + 9 * HOUR_MS))
    await client.call(messages.Register(task_id("draining"), queue, (queue,), ("stuck",), 0, code="digest"))
    (task,) = (await client.call(messages.Claim(1))).tasks
    timeout = messages.SettleItem(task.task_id, task.token, Cause.TIMEOUT, error="slow", delay_ms=HOUR_MS)
    await client.call(messages.Settle((timeout,), abandoned=((task.task_id, task.token),)))
    await client.call(messages.SetCapacity(0, is_draining=True))


async def cancel_with_compensation(client: AsyncClient, task: messages.Delivery, undo_id: bytes) -> None:
    """Cancel a running task. Its compensation, of the type `undo`, waits until the attempt has stopped."""
    undo = (messages.WorkflowNode(TaskSpec(undo_id, "undo", queue=task.queue)),)
    step = messages.StepRef(task.task_id, task.token, "undo")
    await client.call(messages.SubmitWorkflow(undo_id, undo, 0, 1, step, is_compensation=True))
    await client.call(messages.Cancel(task.task_id, force=True))


async def until_listed(list_tasks: Callable[[], Awaitable[Any]]) -> None:
    async def count() -> int:
        return (await list_tasks()).total

    await async_wait_until(count)


async def write_namespaces(client: AsyncClient, name: str) -> None:
    if name == "one":
        await client.call(messages.CreateNamespace(NAMESPACE, messages.NamespaceSettings(max_waiting=5_000)))
    else:
        await client.call(messages.UpdateNamespace(NAMESPACE, submit_limit=9_000, retention_ms=48 * HOUR_MS))
    for suffix in ("empty", "deleted"):
        await client.call(messages.CreateNamespace(f"{name}-{suffix}"))
    await client.call(messages.DeleteNamespace(f"{name}-deleted"))


async def write_hold_policy(address: str, name: str) -> None:
    """Register a namespace's first worker, which is the only time that the leader logs its policy."""
    async with AsyncClient(address) as client:
        await client.call(messages.Register(named_id(name, "first"), "first", ("default",), ("run",), 0))
        await client.call(messages.Deregister())


async def write_directories() -> None:
    """Write DIRECTORIES, and check that the log of `stopped` uses every command and every new field.

    `stopped`, `backup`, `continuous` and `crashed` have the same contents. `crashed` is what a power failure
    leaves: the state named `one` is in its store, and `two` only in its journal.
    """
    with noting_commands() as logged, ExitStack() as stack:
        for target, value in LOWERED_THRESHOLDS.items():
            stack.enter_context(patch(f"tq.broker.engine.{target}", value))
        await write_twice(Path("stopped"), Path("crashed"))
    unused = COMMAND_CODES.keys() - set(map(type, logged))
    assert not unused, unused
    unset = unused_additions(logged, CLUSTER_VERSION)
    assert not unset, unset
    await write_calls(Path(CALLS))
    await write_alerts(Path(ALERTS))
    await write_holds(Path(HOLDS))
    await write_erased(Path(ERASED))
    await write_application(Path("application"))
    await write_interrupted(Path("interrupted"))
    await SharedBackup(Path(GENERATIONS)).write_conflict()


async def write_namespace(address: str, name: str, stack: AsyncExitStack) -> None:
    for write in (
        write_tasks,
        write_flow_control,
        write_closures,
        write_diagnostics,
        write_stopped_attempts,
        write_declared_options,
        write_late_options,
        write_paused_type,
        write_kept_workflow,
        write_tenants,
        write_keys,
        write_schedules,
    ):
        client = await stack.enter_async_context(AsyncClient(address))  # one session each
        await write(client, name)
    await write_failing_workers(address, name, stack)
    await client.submit_task("unused", queue=f"{name}-unused")
    await client.purge(status="pending", queue=f"{name}-unused")
    await client.submit_task("delayed", queue=name, delay="1s")


async def write_twice(stopped: Path, crashed: Path) -> None:
    for name, now_ms in (("one", RECORDED_AT_MS - 2 * MINUTE_MS), ("two", RECORDED_AT_MS)):
        clock = ManualClock(now_ms - 3_000)
        async with serving(stopped, clock, backup=Path(CONTINUOUS)) as at, AsyncExitStack() as stack:
            client = await stack.enter_async_context(AsyncClient(at["tcp"]))
            await write_namespaces(client, name)
            await write_hold_policy(address_of(at, f"{name}-empty"), name)
            for namespace in ("default", NAMESPACE):
                await write_namespace(address_of(at, namespace), name, stack)
            for application in APPLICATIONS:
                with application(at["tcp"], clock) as running:
                    await asyncio.to_thread(running.start_work, name)
            clock.advance(now_ms - clock.now_ms())
            await asyncio.sleep(SAVE_SECONDS + 2)  # for the leader's periodic jobs
            if name == "two":
                shutil.copytree(stopped / "journal", crashed / "journal")
                await client.backup(str(Path.cwd() / "backup"))
                recordings.save(VERSION, "contents", await read_contents(at))
        if name == "one":
            shutil.copytree(stopped, crashed, ignore=shutil.ignore_patterns("journal"))


async def write_application(directory: Path) -> None:
    """Write what the Celery and Django integrations store."""
    async with serving(directory / "data", ManualClock(RECORDED_AT_MS)) as at:
        await frameworks.run("write", directory, at["tcp"])
        await frameworks.run("credit", directory, at["tcp"])


async def write_interrupted(directory: Path) -> None:
    """Stop a broker in the middle of each kind of work that spans several entries, one per namespace."""
    writers = {
        "default": start_group_and_cancel_dependents,
        "collecting": collect_results,
        "resizing": resize_keys,
        "staged": stage_batch,
        "stopping": stop_attempt,
        "marking": handle_failed_group,
    }
    with (
        patch("tq.broker.engine.ticker.Ticker.reschedule"),
        patch("tq.broker.engine.handlers.staging.BatchStager._propose"),
        patch("tq.broker.engine.reporting.history.recorder.HistoryRecorder.save_now"),
    ):
        async with AsyncExitStack() as clients, serving(directory, ManualClock(RECORDED_AT_MS)) as at:
            for namespace, write in writers.items():
                if namespace != "default":
                    async with AsyncClient(at["tcp"]) as admin:
                        await admin.call(messages.CreateNamespace(namespace))
                await write(await clients.enter_async_context(AsyncClient(address_of(at, namespace))))


async def submit_in_parts(client: AsyncClient, specs: list[TaskSpec]) -> None:
    for start in range(0, len(specs), 500):
        await client.call(messages.Submit(tuple(specs[start : start + 500])))


async def submit_group(client: AsyncClient) -> None:
    group = named_id("one", "group")
    nodes = [messages.WorkflowNode(TaskSpec(group, "tq.group", queue="tq.workflows"), role=2)] + [
        messages.WorkflowNode(TaskSpec(named_id("member", str(number)), "member"), parent_id=group)
        for number in range(BACKLOG)
    ]
    for offset in range(0, len(nodes), 1000):
        await client.call(
            messages.SubmitWorkflow(group, tuple(nodes[offset : offset + 1000]), offset, len(nodes))
        )


def keyed_tasks(count: int) -> list[TaskSpec]:
    return [
        TaskSpec(named_id("keyed", str(n)), "keyed", flow=FlowSpec(concurrency=1, concurrency_key=str(n)))
        for n in range(count)
    ]


async def start_group_and_cancel_dependents(client: AsyncClient) -> None:
    root = named_id("one", "root")
    dependents = [
        TaskSpec(named_id("dependent", str(number)), "dependent", dependencies=(root,))
        for number in range(BACKLOG)
    ]
    await submit_in_parts(client, [TaskSpec(root, "root"), *dependents])
    await submit_group(client)
    await client.call(messages.Cancel(root))
    for task_type in ("dependent", "member"):
        assert (await client.list_tasks(task_type=task_type, status="blocked")).total, task_type


async def collect_results(client: AsyncClient) -> None:
    """Each member's result is its number."""
    await submit_group(client)
    await client.call(messages.Register(named_id("one", "worker"), "worker", ("default",), ("member",), 0))
    for _ in range(0, BACKLOG, 100):
        items = (
            messages.SettleItem(task.task_id, task.token, result=packb(int(task.task_id[7:].rstrip(b"."))))
            for task in (await client.call(messages.Claim(100))).tasks
        )
        await client.call(messages.Settle(tuple(items)))


async def resize_keys(client: AsyncClient) -> None:
    await submit_in_parts(client, keyed_tasks(2 * BACKLOG))
    await client.set_limit(name="keyed", concurrency=2)


async def stage_batch(client: AsyncClient) -> None:
    """The batch is accepted, but gets no reply because its parts are not proposed."""
    with suppress(OutcomeUnknown):
        await client.call(messages.Submit(tuple(keyed_tasks(600))), call_timeout=2)


async def stop_attempt(client: AsyncClient) -> None:
    await client.call(messages.Submit((TaskSpec(named_id("one", "stopping"), "run"),)))
    await client.call(messages.Register(named_id("one", "worker"), "worker", ("default",), ("run",), 0))
    (task,) = (await client.call(messages.Claim(1))).tasks
    await cancel_with_compensation(client, task, named_id("one", "undo"))


async def handle_failed_group(client: AsyncClient) -> None:
    """A task goes on after its group has failed. The failed member is the last, and is not marked yet."""
    worker = Worker(client)
    await worker.register("first")
    await client.call(messages.SetCapacity(0, type_limits=(("run", 200),)))  # a disconnect would clear them
    caller = await worker.start("caller")
    members = tuple(Call(TaskSpec(named_id("member", str(n)), "run", max_retries=0)) for n in range(BACKLOG))
    for part in plan(Composite(GROUP, members, task_id=named_id("one", "group")), bytes, step(caller, "all")):
        await client.call(part)
    last_id = named_id("member", str(BACKLOG - 1))
    for _ in range(0, BACKLOG, 100):
        items = (
            messages.SettleItem(
                task.task_id, task.token, Cause.ERROR if task.task_id == last_id else Cause.DONE
            )
            for task in (await client.call(messages.Claim(100))).tasks
        )
        await client.call(messages.Settle(tuple(items)))
    for _ in range(10):  # without ticks, only other entries continue the group's passes
        await client.call(messages.AwaitStep(step(caller, "all"), CALL))
    await client.call(messages.SaveStep(step(caller, "go on")))
    assert (await client.call(messages.GetTask(last_id))).activity != "handled"
