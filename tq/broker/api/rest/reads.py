"""Calls that look at tasks: one, with a wait for its end, and lists of them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from typing import Annotated

from fastapi import APIRouter, Query
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from tq import documents
from tq.broker.api.rest.answers import TaskList, TaskShown
from tq.broker.api.rest.errors import json_response, text_response
from tq.broker.api.rest.gate import RestDispatcher
from tq.broker.api.rest.openapi import RESERVED_PATH_ERRORS, route_spec
from tq.broker.api.rest.page_texts import page_text
from tq.broker.api.rest.parameters import TaskIdPath, TaskListQuery, TaskQuery, parse_query, parse_task_id
from tq.errors import BrokerUnavailable, TaskNotFound, TqError
from tq.task import STATE_OF_STATUS, TaskView
from tq.verbs import LOCAL, GetTask, ListTasks, Push, TaskEnded, TaskPage, Watch, Watching


def add_read_routes(
    router: APIRouter, gate: RestDispatcher, pages: TaskListHandler, stopping: asyncio.Event
) -> None:
    """stopping: once it is set nobody is kept waiting any longer."""

    @router.get(
        "/tasks/{task_id}",
        **route_spec(GetTask, TaskNotFound, answer=TaskShown, text="The task", also=RESERVED_PATH_ERRORS),
    )
    async def get_task(
        request: Request, task_id: TaskIdPath, query: Annotated[TaskQuery, Query()]
    ) -> Response:
        """One task, as it is or, with `wait`, as soon as it has ended or the time is up."""
        found = parse_task_id(task_id)
        if query.wait:
            await _ended(gate, request, found, query, stopping)
        verb = GetTask(
            found,
            with_payload=query.with_payload,
            consistency=query.level,
            with_result=query.with_result,
        )
        view = await gate.call(request, verb, TaskView)
        return json_response(documents.of_task(view))

    router.get("/tasks", **route_spec(ListTasks, answer=TaskList, text="A page"))(pages.list_tasks)


class TaskListHandler:
    """The list of tasks: what dashboards and scripts ask again and again."""

    def __init__(self, gate: RestDispatcher) -> None:
        self._gate = gate

    def shortcut(self, request: Request) -> Awaitable[Response] | None:
        """The call without FastAPI; None when its parameters are not right, and FastAPI is to say so."""
        query = parse_query(request, TaskListQuery)
        return None if query is None else self.list_tasks(request, query)

    async def list_tasks(self, request: Request, query: Annotated[TaskListQuery, Query()]) -> Response:
        """A page of tasks, newest first. A cursor's pages show every task that was there once, while tasks move."""
        verb = ListTasks(
            STATE_OF_STATUS[query.status] if query.status else 0,
            query.task_type,
            query.queue,
            query.limit,
            query.offset,
            int(query.cursor or 0),
            consistency=query.level,
            worker_id=query.worker_id,
            fingerprint=query.fingerprint,
            oldest_first=query.order == "oldest",
            with_result=query.with_result,
        )
        return text_response(page_text(await self._gate.call(request, verb, TaskPage)))


class _Waiter:
    """The peer of one call that waits: woken by the push, and nothing else."""

    def __init__(self) -> None:
        self.is_over = asyncio.Event()

    def push(self, push: Push) -> None:
        if isinstance(push, TaskEnded):
            self.is_over.set()

    def dismiss(self, error: TqError) -> None:
        self.is_over.set()


async def _ended(
    gate: RestDispatcher, request: Request, task_id: bytes, query: TaskQuery, stopping: asyncio.Event
) -> None:
    """Return when the task has ended or the time is up.

    Raises BrokerUnavailable for a broker that stops, ClientDisconnect for a client that has hung up.
    """
    waiter = _Waiter()
    try:
        if query.level == LOCAL:
            # A Watch is the leader's, and only needed for a task that may still be on its way here.
            verb = GetTask(task_id, round(query.wait * 1000), consistency=LOCAL, with_result=False)
            with suppress(TaskNotFound):
                await _wait(gate.call(request, verb, TaskView, peer=waiter), request, stopping, seconds=None)
                return
        watching = await gate.call(request, Watch((task_id,)), Watching, peer=waiter)
        if not watching.unknown and not watching.ended:
            await _wait(waiter.is_over.wait(), request, stopping, seconds=query.wait)
    finally:
        gate.disconnect(waiter)


async def _wait(
    end: Awaitable[object], request: Request, stopping: asyncio.Event, *, seconds: float | None
) -> None:
    """Raises what `end` does, and as `_ended`. seconds: None when `end` keeps the time itself."""
    over, gone = asyncio.ensure_future(end), asyncio.ensure_future(_disconnected(request))
    waits = [over, gone, asyncio.ensure_future(stopping.wait())]
    try:
        done, _ = await asyncio.wait(waits, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for wait in waits:
            wait.cancel()
        await asyncio.gather(*waits, return_exceptions=True)
    if gone in done:
        raise ClientDisconnect
    if over in done:
        over.result()
    elif stopping.is_set():
        raise BrokerUnavailable("the broker is stopping; ask again, or another node")


async def _disconnected(request: Request) -> None:
    """Return when the client has hung up: then nobody waits any more."""
    while (await request.receive())["type"] != "http.disconnect":
        continue
