"""Shorthand for driving the machine, with numbered tasks and named sessions."""

from typing import Any

from tests.unit.broker.machine.harness import Broker
from tq.broker.machine.commands import (
    CancelTask,
    ChangeTask,
    CloseSession,
    DeleteTasks,
    ImportTasks,
    OpenSession,
    RetryTask,
    SettleTasks,
    SubmitTasks,
    Tick,
)
from tq.broker.machine.effects import ApplyResult, DeliverTasks, RevokeLease
from tq.broker.machine.records import EndedRecord, LiveTask
from tq.messages import Reply, Settled, SettleItem
from tq.model.task import DEAD_LETTER, Cause, EndedTask, TaskSpec


def task_id(number: int) -> bytes:
    return number.to_bytes(16, "big")


def spec(number: int, **fields: Any) -> TaskSpec:
    """fields: those of TaskSpec; dependencies as numbers."""
    fields["dependencies"] = tuple(task_id(one) for one in fields.get("dependencies", ()))
    return TaskSpec(task_id(number), fields.pop("task_type", "send"), b"payload", **fields)


def imported(number: int, **fields: Any) -> EndedTask:
    """A task that ended elsewhere, as a dead letter unless said otherwise; fields: those of EndedTask."""
    return EndedTask(
        task_id(number), fields.pop("task_type", "send"), fields.pop("state", DEAD_LETTER), **fields
    )


class Scenario(Broker):
    def submit(self, *specs: TaskSpec) -> Reply | Exception:
        return self.apply(SubmitTasks(specs)).replies[0]

    def open(
        self,
        name: str = "w1",
        capacity: int = 1,
        *,
        queues: tuple[str, ...] = ("default",),
        task_types: tuple[str, ...] = ("send",),
        holds: tuple[tuple[bytes, int], ...] = (),
    ) -> ApplyResult:
        return self.apply(open_command(name, capacity, queues=queues, task_types=task_types, holds=holds))

    def close(self, name: str = "w1", cause: int = Cause.LEASE_LOST) -> ApplyResult:
        return self.apply(CloseSession(name.encode(), cause))

    def settle(self, *numbers: int, name: str = "", cause: int = Cause.DONE, **fields: Any) -> ApplyResult:
        """Settle running tasks with their current tokens, as their holder unless `name` is given."""
        live_tasks = [self.task(number) for number in numbers]
        holds = [live.lease for live in live_tasks if live.lease]
        assert len(holds) == len(live_tasks), "all of them run"
        items = tuple(
            SettleItem(live.task_id, hold.token, int(cause), **fields)
            for live, hold in zip(live_tasks, holds, strict=True)
        )
        return self.apply(SettleTasks(name.encode() or holds[0].session_id, items))

    def settle_late(self, number: int, token: int, name: str = "w1", cause: int = Cause.DONE) -> ApplyResult:
        return self.apply(SettleTasks(name.encode(), (SettleItem(task_id(number), token, int(cause)),)))

    def cancel(self, number: int, *, force: bool = False) -> ApplyResult:
        return self.apply(CancelTask(task_id(number), force))

    def change(self, number: int, priority: int | None = None, *, run_now: bool = False) -> ApplyResult:
        return self.apply(ChangeTask(task_id(number), priority, run_now))

    def retry(self, number: int, max_retries: int = -1) -> ApplyResult:
        return self.apply(RetryTask(task_id(number), max_retries))

    def forget(self, *numbers: int) -> ApplyResult:
        return self.apply(DeleteTasks(tuple(task_id(number) for number in numbers)))

    def import_tasks(self, *tasks: EndedTask) -> Reply | Exception:
        return self.apply(ImportTasks(tasks)).replies[0]

    def wait(self, ms: int) -> ApplyResult:
        """Let time pass and a tick come."""
        self.now_ms += ms
        return self.apply(Tick())

    # ------------------------------------------------------------ looking

    def task(self, number: int) -> LiveTask:
        return self.machine.state.live_tasks[task_id(number)]

    def record(self, number: int) -> EndedRecord:
        record = self.node.rows.get(task_id(number))
        assert record is not None, f"task {number} has ended"
        return record

    def state(self, number: int) -> int:
        live = self.machine.state.live_tasks.get(task_id(number))
        return self.record(number).state if live is None else live.state

    def token(self, number: int) -> int:
        hold = self.task(number).lease
        assert hold is not None, f"task {number} runs"
        return hold.token

    def wait_reason(self, number: int) -> str:
        return self.machine.wait_reason(self.task(number))


def open_command(
    name: str = "w1",
    capacity: int = 1,
    *,
    queues: tuple[str, ...] = ("default",),
    task_types: tuple[str, ...] = ("send",),
    holds: tuple[tuple[bytes, int], ...] = (),
) -> OpenSession:
    return OpenSession(name.encode(), name, queues, task_types, capacity, holds, "host", 1, "1.0")


def leased(outcome: ApplyResult) -> list[int]:
    """Numbers of the tasks an entry handed out, in order."""
    return [
        int.from_bytes(live.task_id, "big")
        for effect in outcome.effects
        if isinstance(effect, DeliverTasks)
        for live in effect.tasks
    ]


def leased_to(outcome: ApplyResult) -> dict[str, list[int]]:
    return {
        effect.session_id.decode(): [int.from_bytes(live.task_id, "big") for live in effect.tasks]
        for effect in outcome.effects
        if isinstance(effect, DeliverTasks)
    }


def revoked(outcome: ApplyResult) -> list[RevokeLease]:
    return [effect for effect in outcome.effects if isinstance(effect, RevokeLease)]


def codes(outcome: ApplyResult) -> list[int]:
    """Return the per-item codes of an entry's only settle or extension."""
    (reply,) = outcome.replies
    assert isinstance(reply, Settled)
    return list(reply.codes)
