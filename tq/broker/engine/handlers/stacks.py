"""Relays requests for a running task's stack to its worker. Leader only."""

from asyncio import AbstractEventLoop, TimerHandle
from typing import NamedTuple

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.commit.proposer import Proposer
from tq.broker.engine.component import Component
from tq.broker.machine.commands import AmendAttempt
from tq.broker.machine.machine import Machine
from tq.broker.machine.records import RESERVED
from tq.broker.sessions.registry import WorkerRegistry, not_registered_error
from tq.errors import InvalidStatus, QueueFull, TaskNotFound, TqError, Unsupported
from tq.messages import Done, GetStack, Reply, ReportStack, StackWanted, TaskStack
from tq.model.ids import to_text
from tq.model.limits import STACK_REQUESTS_MAX, STACK_WAIT_MS
from tq.model.task import STATUS_OF_STATE


class _Inquiry(NamedTuple):
    """A pending request to a worker for a task's stack, which all clients that ask meanwhile share."""

    session_id: bytes
    worker_id: str
    attempt: int
    timer: TimerHandle
    callers: list[ReplyCallback]


class StackHandlers(Component):
    def __init__(
        self, loop: AbstractEventLoop, machine: Machine, registry: WorkerRegistry, proposer: Proposer
    ) -> None:
        self._loop = loop
        self._machine = machine
        self._registry = registry
        self._proposer = proposer
        self._inquiries: dict[tuple[bytes, int], _Inquiry] = {}
        self._callers = 0

    def handlers(self) -> HandlerTable:
        return {GetStack: self._get, ReportStack: self._report}

    def _get(self, peer: Peer, request: GetStack, on_reply: ReplyCallback) -> None:
        task = self._machine.state.live_tasks.get(request.task_id)
        if task is None or task.lease is None or task.lease.mode == RESERVED:
            on_reply(self._not_running(request.task_id))
            return
        lease, key = task.lease, (task.task_id, task.lease.token)
        if error := self._find_obstacle(lease.session_id, lease.worker_id):
            on_reply(error)
            return
        if key not in self._inquiries:
            timer = self._loop.call_later(STACK_WAIT_MS / 1000, self._give_up, key)
            self._inquiries[key] = _Inquiry(lease.session_id, lease.worker_id, task.attempts, timer, [])
            self._registry.push(lease.session_id, StackWanted(*key))
        self._inquiries[key].callers.append(on_reply)
        self._callers += 1

    def _not_running(self, task_id: bytes) -> TqError:
        name = to_text(task_id)
        if (task := self._machine.state.live_tasks.get(task_id)) is not None:
            return InvalidStatus(
                f"task {name} has no stack, because it is not running: {self._machine.wait_reason(task)}"
            )
        if (record := self._machine.state.archive.get(task_id)) is not None:
            return InvalidStatus(
                f"task {name} has no stack, because it is not running: it ended as"
                f" {STATUS_OF_STATE[record.state]}; a failed attempt's error shows where it was"
            )
        return TaskNotFound(f"no task {name}")

    def _find_obstacle(self, session_id: bytes, worker_id: str) -> TqError | None:
        presence = self._registry.presence(session_id)
        if presence is None or presence.peer is None:
            return InvalidStatus(f"worker {worker_id} is disconnected, so it cannot be asked for a stack")
        if not presence.reports_stacks:
            return Unsupported(f"worker {worker_id} cannot report stacks: it is not tq-worker")
        if self._callers >= STACK_REQUESTS_MAX:
            return QueueFull(f"{STACK_REQUESTS_MAX:,} requests for stacks are waiting; try again shortly")
        return None

    def _report(self, peer: Peer, request: ReportStack, on_reply: ReplyCallback) -> None:
        session_id, key = self._registry.session_of(peer), (request.task_id, request.token)
        if session_id is None:
            on_reply(not_registered_error())
            return
        if (inquiry := self._inquiries.get(key)) is not None and inquiry.session_id == session_id:
            if request.stack:
                self._answer(
                    key, TaskStack(request.task_id, inquiry.worker_id, inquiry.attempt, request.stack)
                )
            else:
                text = "has no stack for the task, which is about to start or has just ended"
                self._answer(key, InvalidStatus(f"worker {inquiry.worker_id} {text}"))
        session = self._machine.state.sessions.get(session_id)
        if request.stack and session is not None and key in session.unreported:
            size = len(request.stack) + len(request.logs)
            self._proposer.add(AmendAttempt(session_id, *request), on_reply, size=size)
        else:
            on_reply(Done())

    def _give_up(self, key: tuple[bytes, int]) -> None:
        text = (
            f"worker {self._inquiries[key].worker_id} did not answer within {STACK_WAIT_MS // 1000} s;"
            " it may be suspended, overloaded or cut off"
        )
        self._answer(key, InvalidStatus(text))

    def _answer(self, key: tuple[bytes, int], reply: Reply | TqError) -> None:
        inquiry = self._inquiries.pop(key)
        inquiry.timer.cancel()
        self._callers -= len(inquiry.callers)
        for on_reply in inquiry.callers:
            on_reply(reply)
