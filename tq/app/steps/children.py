"""The workflows that a task starts: the children of `ctx.call`, and compensations."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from operator import methodcaller
from typing import Any

from tq import ids
from tq.app.control import mark_final
from tq.app.mixing import Origin
from tq.app.running import RunningTask
from tq.app.steps import deadlines
from tq.app.steps.deadlines import Deadline
from tq.app.steps.exchanges import REQUEST_SECONDS, BestEffort, Exchange, request, waiting_for
from tq.app.steps.handling import Handling, Owner, Raised
from tq.app.steps.history import History
from tq.app.steps.keys import Key, refusal
from tq.app.workflows import Workflow, check_workflow
from tq.errors import TaskFailed, TqError, Unsupported
from tq.limits import STEP_BYTES_MAX
from tq.messages.workflows import CALL, DONE, FAILED, TIMED_OUT, WAITING, AwaitStep, Step
from tq.task_metadata import application_entries, with_entries
from tq.telemetry.trace_context import TRACEPARENT, TRACESTATE
from tq.workflow import Call, Node

INHERITED_BYTES_MAX = 32 * 1024 * 1024
"""Metadata that one call copies to its tasks, in total. A compensation copies a quarter of its size limit."""


class Children:
    def __init__(self, context: RunningTask, app: Origin, history: History, handling: Handling) -> None:
        self.failed: dict[Key, Raised] = {}
        """The calls that have failed or timed out in this run."""
        self._context = context
        self._app = app
        self._history = history
        self._handling = handling

    def call(self, key: Key, workflow: Workflow[Any], timeout: Deadline) -> Exchange[Any]:
        _check(key, workflow)
        step = self._history.reach(key)
        if step is None:
            timeout_ms = deadlines.timeout_ms(key, timeout, self._context.clock)
            yield from self._submit(key, workflow, INHERITED_BYTES_MAX, timeout_ms=timeout_ms)
            raise waiting_for(key)  # the submit also opens the wait
        if step.state not in (DONE, TIMED_OUT):
            step = yield request(AwaitStep(self._history.ref(key), CALL))
        if step.state == WAITING:
            raise waiting_for(key)
        if step.state == TIMED_OUT:
            raise self._failing(key, TimeoutError(f"the {key} did not end {deadlines.describe(timeout)}"))
        if step.state == FAILED:
            raise self._failing(key, (yield from _failure(step)))
        if workflow.has_raw_result:
            return self._history.replay(key, step, workflow.result_types(), lambda data, _: data) or b""
        return self._history.replay(key, step, workflow.result_types())

    def compensate(self, key: Key, workflow: Workflow[Any]) -> Exchange[None]:
        _check(key, workflow)
        if self._history.reach(key) is None:
            yield from self._submit(key, workflow, STEP_BYTES_MAX // 4, is_compensation=True)

    def report_uncaught(self, error: BaseException, handler: Owner) -> Exchange[None]:
        """Keep the failures of calls from becoming final because other branches have saved steps since."""
        for key, raised in list(self.failed.items()):
            is_uncaught = raised.is_in(error) or raised.has_ended_its_branch()
            if is_uncaught and not self._handling.is_handled(raised, handler):
                with suppress(Unsupported):
                    yield request(AwaitStep(self._history.ref(key), CALL, is_uncaught=True))

    def _failing(self, key: Key, error: Exception) -> Exception:
        self.failed[key] = self._handling.raised(error)
        return mark_final(error)

    def _submit(self, key: Key, workflow: Workflow[Any], bytes_max: int, **options: object) -> Exchange[None]:
        try:
            root = workflow.to_node(sender=self._app, sent_with=self._context.delivery.task_type)
        except TqError as error:
            raise refusal(key, error) from None
        entries = application_entries(self._context.delivery.metadata)
        for name in (TRACEPARENT, TRACESTATE):  # the submit adds those of its own span
            entries.pop(name, None)
        if entries:
            root = self._inheriting(key, root, entries, bytes_max)
        caller = self._history.ref(key)
        yield methodcaller("submit_workflow", root, caller=caller, call_timeout=REQUEST_SECONDS, **options)
        self._context.mark_progress()

    def _inheriting(self, key: Key, root: Node, entries: Mapping[str, str], bytes_max: int) -> Node:
        """Give each task the entries that it does not set itself, as far as the limits allow."""
        size = sum(len(name.encode()) + len(text.encode()) for name, text in entries.items())
        copies_left, left_out = bytes_max // max(size, 1), 0

        def inherit(call: Call) -> Call:
            nonlocal copies_left, left_out
            own, copies_left = call.task, copies_left - 1
            task = own if copies_left < 0 else with_entries(own, {**entries, **own.metadata})
            left_out += task is own
            return call._replace(task=task)

        root = _map_calls(root, inherit)
        if left_out:
            self._history.warn(
                "metadata_not_inherited",
                f"{key}: {left_out:,} of its tasks do not inherit this task's {size:,} bytes of metadata,"
                " which would exceed a size limit",
            )
        return root


def _check(key: Key, workflow: object) -> None:
    try:
        check_workflow(workflow, "the second argument")
    except TqError as error:
        raise refusal(key, error) from None


def _failure(step: Step) -> Exchange[TaskFailed]:
    """The step holds only a summary. The child has the status and traceback, if the API key may read it."""
    child_id = ids.to_text(step.child_id or b"")
    child = yield BestEffort(methodcaller("get_task", child_id, call_timeout=REQUEST_SECONDS))
    if child is not None and child.has_ended and not child.succeeded:
        return child.failure()  # type: ignore[no-any-return]
    return TaskFailed(f"task {child_id} failed: {step.error}", task_id=child_id, error=step.error)


def _map_calls(node: Node, change: Callable[[Call], Call]) -> Node:
    if isinstance(node, Call):
        return change(node)
    members = tuple(_map_calls(member, change) for member in node.members)
    return node._replace(members=members, on_error=node.on_error and change(node.on_error))
