"""A seeded mix of commands."""

import random

from tests.unit.broker.machine.scenario import Scenario, imported, open_command, spec, task_id
from tq.broker.machine.commands import (
    ApplyOptions,
    CancelTask,
    ChangeCapacity,
    ChangeTask,
    ClaimTasks,
    CloseSession,
    Command,
    DeclareOptions,
    DeleteTasks,
    ExtendLeases,
    FreeQueueTypes,
    ImportTasks,
    LimitLeases,
    OpenSession,
    RaiseVersion,
    RetryTask,
    SetPause,
    SettleTasks,
    SubmitTasks,
    Tick,
    UpdatePrefetch,
)
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.messages import SettleItem
from tq.messages.declared import DeclaredOptions
from tq.model.task import ENDED_STATES, OMITS_ALL, Cause, FlowSpec, TaskSpec


def random_workload(seed: int, entries: int = 150, version: int = SUPPORTED_VERSION) -> Scenario:
    """Run a seeded mix of commands. `test_versions` pins its output in versions 1 and 3; keep that."""
    rng = random.Random(seed)
    scenario = Scenario()
    scenario.node.check_each = False
    for entry in range(entries):
        if version > 1 and entry == entries // 3:
            scenario.apply(RaiseVersion(version))
        scenario.now_ms += rng.choice((0, 1, 30, 900, 8_000, -500))
        scenario.apply(*[_command(rng, scenario) for _ in range(rng.choice((1, 1, 2, 4)))])
    return scenario


def _command(rng: random.Random, scenario: Scenario) -> Command:
    state = scenario.machine.state
    number, name = rng.randrange(60), rng.choice("abcdef")
    running = [live for live in state.live_tasks.values() if live.lease]
    if state.version > 1 and state.live_tasks and rng.random() < 0.2:
        return ChangeTask(
            rng.choice(list(state.live_tasks)), rng.choice((None, 0, 150, 255)), rng.random() < 0.5
        )
    if state.version > 1 and rng.random() < 0.1:
        return FreeQueueTypes(tuple(state.queue_types_by_number))
    if state.version > 1 and state.sessions and rng.random() < 0.2:
        session = rng.choice(list(state.sessions.values()))
        started, returned = (tuple(one for one in session.held.items() if rng.random() < 0.2) for _ in "ab")
        waiting = tuple(session.held.items())[:1] if state.version > 2 else ()
        return UpdatePrefetch(session.session_id, rng.choice((None, 0, 3, 5)), started, returned, waiting)
    if state.version > 2 and rng.random() < 0.05:
        return LimitLeases(rng.choice((0, 2, 1_000, 1_000)))
    if state.version > 7 and rng.random() < 0.05:
        return DeclareOptions((DeclaredOptions("send", max_retries=rng.randrange(-1, 2)),))
    if state.version > 8 and rng.random() < 0.1:
        return _apply_options(rng, scenario)
    roll = rng.randrange(20)
    if roll < 7:
        depend = [rng.randrange(60)] if rng.random() < 0.3 else []
        fields = {
            "queue": rng.choice("xyz"),
            "priority": rng.choice((0, 150, 255)),
            "delay_ms": rng.choice((0, 0, 50)),
        }
        fields |= {"timeout_ms": rng.choice((1_000, 60_000)), "unique_key": rng.choice(("", "", "k"))}
        if state.version > 1:
            fields["result_ttl_ms"] = rng.choice((0, 2_000))
        if state.version > 7:
            fields["omitted"] = rng.choice((0, OMITS_ALL))
            fields["expires_at_ms"] = rng.choice((0, 0, scenario.now_ms + 500))
            fields["unique_ttl_ms"] = rng.choice((0, 5_000)) if fields["unique_key"] else 0
        return SubmitTasks((spec(number, dependencies=depend, **fields), spec(number + 100, **fields)))
    if roll < 13 and running:
        live = rng.choice(running)
        assert live.lease is not None
        if roll == 7:
            return ExtendLeases(live.lease.session_id, ((live.task_id, live.lease.token, 500),))
        cause = rng.choice((0, 0, *map(int, Cause)))
        progress = rng.choice((None, (roll, name))) if state.version > 3 else None
        item = SettleItem(live.task_id, live.lease.token, cause, progress=progress)
        if state.version > 4 and rng.random() < 0.4:
            item = item._replace(park_reason="it does not fit")
        is_abandoned = state.version > 4 and rng.random() < 0.3
        return SettleTasks(live.lease.session_id, (item,), (item[:2],) * is_abandoned)
    others: list[Command] = [
        open_command(name, rng.randrange(4), queues=tuple(rng.sample("xyz", 2))),
        open_command(name, rng.randrange(4), queues=("x", "y", "z")),
        CloseSession(name.encode(), rng.choice((Cause.RELEASED, Cause.LEASE_LOST))),
        ChangeCapacity(name.encode(), rng.randrange(3)),
        ClaimTasks(name.encode(), rng.randrange(3)),
        CancelTask(task_id(number), True),
        RetryTask(task_id(number), -1, state.version > 3 and rng.random() < 0.5),
        DeleteTasks((task_id(number), task_id(number + 100))),
        ImportTasks(
            (imported(number, state=rng.choice(ENDED_STATES), queue=rng.choice("xyz"), failures=number % 3),)
        ),
        SetPause(rng.choice("xyz"), rng.random() < 0.3, "why"),
        Tick(),
        Tick(),
    ]
    return _with_later_fields(rng, state, rng.choice(others))


def _with_later_fields(rng: random.Random, state, command: Command) -> Command:
    if state.version > 7 and isinstance(command, OpenSession):
        command = command._replace(parks_on_deploys=rng.random() < 0.5, queue_order=rng.randrange(3))
    if state.version > 8 and isinstance(command, ChangeCapacity):
        limits = rng.choice(((), (("*", 1),), (("send", 1),), (("send", 2), ("*", 1))))
        command = command._replace(capacity=rng.randrange(5), type_limits=limits)
    if state.version > 4 and isinstance(command, OpenSession):
        return command._replace(code=rng.choice(("", "old", "new")), is_draining=rng.random() < 0.3)
    return command


def _apply_options(rng: random.Random, scenario: Scenario) -> ApplyOptions:
    declared = {
        "queue": rng.choice("xyz"),
        "priority": rng.choice((0, 150, 255)),
        "flow": rng.choice((None, FlowSpec(1), FlowSpec(debounce_ms=50))),
        "unique_key": rng.choice(("", "k", "late")),
        "expires_at_ms": rng.choice((0, scenario.now_ms + 500)),
    }
    task_ids = list(scenario.machine.state.live_tasks)
    return ApplyOptions(tuple(TaskSpec(each, "send", b"", **declared) for each in task_ids))
