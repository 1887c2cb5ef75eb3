"""`app.schedules`, and the schedules that `@app.cron` and `@app.every` declare."""

import builtins
from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime
from typing import Any, Protocol, Unpack

from tq.app.hints import warn_once
from tq.app.sending.connection import AppLike
from tq.app.sending.handle import Handle
from tq.app.tasks.cron import Cron
from tq.app.tasks.definition import Definition
from tq.app.tasks.key_templates import key_templates
from tq.app.tasks.options import SubmitOptions
from tq.app.tasks.workflows import Signature, Workflow
from tq.app.values.serialization import pack_arguments
from tq.client.schedule_info import ScheduleInfo, ScheduleOptions, schedule_spec
from tq.client.task import Task
from tq.clock import SystemClock
from tq.errors import BadRequest
from tq.messages import ScheduleSpec, SetSchedule
from tq.model import ids
from tq.protocol.validate import check_request
from tq.schedules.timing import Interval
from tq.workflows.tree import Call, Node


class ScheduleApp(AppLike, Protocol):
    """The part of an App that its schedules use."""

    def handle(self, task_id: str) -> Handle[Any]: ...

    def add_schedule(self, spec: ScheduleSpec) -> None: ...


class AppSchedules:
    """Manages the broker's schedules, as `app.schedules`. Async methods start with `a`."""

    def __init__(self, app: ScheduleApp) -> None:
        self._app = app
        self._connection = app._connection

    def declare(self, name: str, workflow: Workflow[Any], **options: Unpack[ScheduleOptions]) -> None:
        """Schedule `f.s(...)`, a chain or a group for as long as this App's workers run, like `@app.cron`.

        It sends no request, so it can be called at import. Raises BadRequest or PayloadTooLarge.
        """
        options = _with_defaults(workflow, options)
        spec = schedule_spec(name, self._template(name, workflow), **options)
        self._app.add_schedule(check_request(SetSchedule(spec)).schedule)

    def set(self, name: str, call: Workflow[Any], **options: Unpack[ScheduleOptions]) -> ScheduleInfo:
        """Create or replace a schedule that sends `f.s(...)`, a chain or a group. See `ScheduleOptions`."""
        options = _with_defaults(call, options)
        return self._connection.client.schedules.set(name, self._template(name, call), **options)

    async def aset(self, name: str, call: Workflow[Any], **options: Unpack[ScheduleOptions]) -> ScheduleInfo:
        """`set` for async code."""
        options = _with_defaults(call, options)
        return await self._connection.async_client.schedules.set(name, self._template(name, call), **options)

    def get(self, name: str) -> ScheduleInfo:
        """Return a schedule. Raises ScheduleNotFound, as do `pause`, `resume` and `trigger`."""
        return self._connection.client.schedules.get(name)

    async def aget(self, name: str) -> ScheduleInfo:
        """`get` for async code."""
        return await self._connection.async_client.schedules.get(name)

    def list(self) -> builtins.list[ScheduleInfo]:
        """Return all schedules of the broker, ordered by name."""
        return self._connection.client.schedules.list()

    async def alist(self) -> builtins.list[ScheduleInfo]:
        """`list` for async code."""
        return await self._connection.async_client.schedules.list()

    def pause(self, name: str) -> ScheduleInfo:
        """Stop submitting runs."""
        return self._connection.client.schedules.pause(name)

    async def apause(self, name: str) -> ScheduleInfo:
        """`pause` for async code."""
        return await self._connection.async_client.schedules.pause(name)

    def resume(self, name: str) -> ScheduleInfo:
        """Resume at the next due time. Runs that were due during the pause are skipped."""
        return self._connection.client.schedules.resume(name)

    async def aresume(self, name: str) -> ScheduleInfo:
        """`resume` for async code."""
        return await self._connection.async_client.schedules.resume(name)

    def trigger(self, name: str) -> Handle[Any]:
        """Submit one run now, even if the schedule is paused."""
        return self._app.handle(self._connection.client.schedules.trigger(name))

    async def atrigger(self, name: str) -> Handle[Any]:
        """`trigger` for async code."""
        return self._app.handle(await self._connection.async_client.schedules.trigger(name))

    def delete(self, name: str) -> bool:
        """Delete a schedule, and return whether it existed. Tasks that it has already sent are kept."""
        return self._connection.client.schedules.delete(name)

    async def adelete(self, name: str) -> bool:
        """`delete` for async code."""
        return await self._connection.async_client.schedules.delete(name)

    def _template(self, name: str, call: Workflow[Any]) -> Task | Node:
        schedule = f"the schedule {name!r:.80}"
        template = call.to_template(sender=self._app, sent_with=schedule)
        # A Task has an id even if the caller gave none.
        tree = call.to_node(is_template=True) if isinstance(template, Task) else template
        if task_id := next(filter(None, _task_ids(tree)), None):
            warn_once(
                f"{schedule} ignores task_id={ids.to_text(task_id)}: each run gets new ids, so a signal or"
                " lookup with this one finds no task; remove it, and have the task store or send"
                " tq.current().task_id for the code that needs it"
            )
        return template


def periodic_task(definition: Definition, options: SubmitOptions, task_id: bytes) -> Task:
    """Build a run of a periodic task."""
    timing = definition.cron
    label = {"every" if isinstance(timing, Interval) else "cron": str(timing)}
    options = options.merged({"metadata": {**(options.metadata or {}), **label}})
    payload = pack_arguments((), {}, of="a periodic task")
    task = options.spec(definition.name, payload, new_id=task_id, clock=SystemClock())
    keys = key_templates(definition.name, definition.function, options, definition.encryption)
    return Task.from_spec(task if keys is None else keys.apply(task, (), {}))


def declared_spec(definition: Definition) -> ScheduleSpec:
    """Return a periodic task's schedule.

    Raises BadRequest if a broker cannot fire it, as with a `tzinfo` that has no IANA name.
    """
    timing = definition.cron
    assert timing is not None, "the task is periodic"
    options: ScheduleOptions = {"overlap": definition.overlap, "missed": definition.missed}
    if isinstance(timing, Interval):
        options["every"] = timing.every_ms / 1000
    else:
        options |= {"cron": timing.expression, "tz": timing.tz}
    task = periodic_task(definition, replace(definition.options, expires=None), b"")
    return schedule_spec(definition.name, task, **_with_expiry(definition.options.expires, options))


def _task_ids(node: Node) -> Iterator[bytes]:
    """Yield the id of each task, chain, group and error handler. It is empty unless the caller set it."""
    if isinstance(node, Call):
        yield node.task.task_id
        return
    yield node.task_id
    for each in (*node.members, *filter(None, [node.on_error])):
        yield from _task_ids(each)


def _with_defaults(call: Workflow[Any], options: ScheduleOptions) -> ScheduleOptions:
    if not isinstance(call, Workflow):
        raise BadRequest(
            f"a schedule needs a call such as send_report.s(42), a chain or a group, not {call!r:.80}"
        )
    if isinstance(expression := options.get("cron"), str):
        Cron(expression, options.get("tz", "UTC"))  # warns about likely mistakes
    return _with_expiry(call.expires if isinstance(call, Signature) else None, options)


def _with_expiry(expires: Any, options: ScheduleOptions) -> ScheduleOptions:
    if isinstance(expires, datetime):
        raise BadRequest('expires: a schedule needs a duration from each due time, such as "1h"')
    return {"expires": expires, **options}
