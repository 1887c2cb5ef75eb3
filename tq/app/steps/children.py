"""The workflows that a task starts: the children of `ctx.call`, and compensations."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from operator import methodcaller
from typing import Any

from tq import ids
from tq.app.control import mark_final
from tq.app.namespace_checks import Origin
from tq.app.running import RunningTask
from tq.app.steps import deadlines
from tq.app.steps.deadlines import Deadline
from tq.app.steps.exchanges import REQUEST_SECONDS, BestEffort, Exchange, ask, once, request
from tq.app.steps.failure_tracker import BranchRunner, FailureTracker, Raised
from tq.app.steps.in_progress import UNWIND_SECONDS, StepsInProgress
from tq.app.steps.keys import Key, refusal
from tq.app.steps.operations import Operation
from tq.app.steps.replay import Replay
from tq.app.steps.stream import StreamEvents
from tq.app.steps.transfers import transfer
from tq.app.steps.waits import Waits
from tq.app.workflows import Composition, NeedsUpload, Workflow, check_workflow, converting
from tq.errors import BadRequest, TaskFailed, TqError, Unsupported
from tq.limits import STEP_BYTES_MAX
from tq.messages.workflows import CALL, DONE, FAILED, TIMED_OUT, WAITING, AwaitStep, Step, StepRef
from tq.payloads import OFFLOADED_PREFIX
from tq.task import IN_PROGRESS, FlowSpec
from tq.task_metadata import application_entries, with_entries
from tq.telemetry.trace_context import TRACEPARENT, TRACESTATE
from tq.workflow import Call, Node, map_calls

INHERITED_BYTES_MAX = 32 * 1024 * 1024
"""Metadata that one call copies to its tasks, in total. A compensation copies a quarter of its size limit."""
GRACE_POLLS, GRACE_POLL_SECONDS = 100, 0.1
"""A task that has failed waits this long for its children that are running, before they are cancelled."""


class Children:
    def __init__(
        self,
        context: RunningTask,
        app: Origin,
        replay: Replay,
        tracker: FailureTracker,
        waits: Waits,
        stream: StreamEvents,
        in_progress: StepsInProgress,
    ) -> None:
        self.failed: dict[Key, Raised] = {}
        """The calls that have failed or timed out in this run."""
        self._open: dict[Key, str] = {}
        """The child of each call that has not ended, as far as this run knows."""
        self._polls = GRACE_POLLS
        self._context = context
        self._app = app
        self._replay = replay
        self._tracker = tracker
        self._waits = waits
        self._stream = stream
        self._in_progress = in_progress

    async def call(
        self,
        op: Operation,
        workflow: Workflow[Any],
        timeout: Deadline,
        undo: Workflow[Any] | None,
        is_streamed: bool,
    ) -> Any:
        key = op.key
        _check(key, workflow, "the second argument")
        saved = await self._waits.reach(op)
        self._replay.skip_inside(key)
        step = saved or await self._open_call(op, workflow, timeout, undo, is_streamed)
        self._open[key] = ids.to_text(step.child_id or b"")
        if is_streamed:
            await op.run(self._stream.on_child_streaming(op, step.child_id or b""), must_finish=True)
        if step.is_cancelled:
            await op.await_cancel(step)
        if saved is not None and (step.is_cancelled or step.state not in (DONE, TIMED_OUT)):
            step = await self._ask(op)
        step = await self._waits.watch(op, step)
        if step.state == WAITING and self._in_progress.is_final and not self._context.cancelled:
            await self._await_child(op, key)  # another branch has failed the task
            step = await self._ask(op)
        if step.state == DONE and not op.is_alone:  # saving its position tells the broker not to name it
            self._in_progress.mark_saving(key)
        await self._waits.receive(op, step, is_new=saved is None or saved.state == WAITING)
        del self._open[key]
        if step.state != DONE:
            self._stream.on_failed(op)
            if undo is not None and isinstance(workflow, Composition) and not step.position:
                self._replay.warn(
                    "call_not_compensated",
                    f"{key} did not complete, so its compensation is not registered, even if some of its"
                    " tasks did; to undo those, call each with its own compensate=",
                )
        elif is_streamed:
            await op.run(self._stream.on_child_completed(op), must_finish=True)
        if step.state == TIMED_OUT:
            raise self._failing(key, TimeoutError(f"the {key} did not end {deadlines.describe(timeout)}"))
        if step.state == FAILED:
            raise self._failing(key, await op.run(_failure(step), must_finish=True))
        if step.value and OFFLOADED_PREFIX in step.value:
            step = await op.download(step)
        if workflow.has_raw_result:
            return self._replay.saved_value(key, step, workflow.result_types(), lambda data, _: data) or b""
        return self._replay.saved_value(key, step, workflow.result_types(), workflow.unpacker())

    async def _open_call(
        self,
        op: Operation,
        workflow: Workflow[Any],
        timeout: Deadline,
        undo: Workflow[Any] | None,
        is_streamed: bool,
    ) -> Step:
        """Submit the child, which also opens the wait for it."""
        key = op.key
        options: dict[str, object] = {"timeout_ms": deadlines.timeout_ms(key, timeout, self._context.clock)}
        root = await self._node(op, workflow, INHERITED_BYTES_MAX)
        if is_streamed and not isinstance(root, Call):
            problem = "stream=True needs one task, without an error handler; a chain or group has no stream"
            raise refusal(key, BadRequest(problem))
        if undo is not None:
            _check(key, undo, "compensate")
            compensation = await self._compensation(op, undo, has_input=True)
            options["compensation"] = (
                converting(compensation) if workflow.has_external_result else compensation
            )
        child_id = await op.run(
            self._submit(await self._waits.new_ref(op), root, **options), must_finish=True
        )
        op.cancellation = AwaitStep(self._replay.ref(key), CALL)
        return Step(*key, WAITING, child_id=ids.from_text(child_id))

    async def _ask(self, op: Operation) -> Step:
        step: Step = await op.run(ask(AwaitStep(self._replay.ref(op.key), CALL)), must_finish=True)
        return step

    async def let_finish(self, op: Operation) -> None:
        """Call when the handler has failed, for the children that no branch waits for any more."""
        if not self._in_progress.is_final:
            return
        for key in self._replay.unreached() if self._tracker.branches > 1 else ():
            if key.kind == CALL and (step := self._replay.saved[key]).state == DONE and not step.position:
                self._replay.warn(
                    "call_not_received",
                    f"the task has failed before its code got the result of {key}, so that work may not be"
                    " compensated; pass compensate= to ctx.call",
                )
        for key in list(self._open):
            if not await self._await_child(op, key):
                self._replay.warn(
                    "call_not_finished",
                    f"the task has failed while the child of {key} was running; it is cancelled, and"
                    " whatever it has done is not compensated",
                )

    async def _await_child(self, op: Operation, key: Key) -> bool:
        """Wait while a task of a call is running. Return False if the time is up first."""
        read = BestEffort(methodcaller("get_workflow", self._open[key], call_timeout=REQUEST_SECONDS))
        while (tree := await op.run(once(read))) and any(node.state == IN_PROGRESS for node in tree.nodes):
            self._polls -= 1
            if self._polls <= 0 or self._context.remaining <= 2 * UNWIND_SECONDS:
                return False
            await op.pause(GRACE_POLL_SECONDS)
        return True

    async def compensate(self, op: Operation, workflow: Workflow[Any]) -> None:
        _check(op.key, workflow, "the second argument")
        if self._replay.reach(op.key) is None:
            root, ref = await self._compensation(op, workflow), self._replay.new_ref(op.key)
            await op.run(self._submit(ref, root, is_compensation=True), is_save=True)

    def report_uncaught(self, error: BaseException, handler: BranchRunner) -> Exchange[None]:
        """Keep the failures of calls from becoming final because other branches have saved steps since."""
        for key, raised in list(self.failed.items()):
            is_uncaught = raised.is_in(error) or raised.has_ended_its_branch()
            if is_uncaught and not self._tracker.is_handled(raised, handler):
                with suppress(Unsupported):
                    yield request(AwaitStep(self._replay.ref(key), CALL, is_uncaught=True))

    def _failing(self, key: Key, error: Exception) -> Exception:
        self.failed[key] = self._tracker.raised(error, lists_branches=True)
        return mark_final(error)

    def _submit(self, caller: StepRef, root: Node, **options: object) -> Exchange[str]:
        submit = methodcaller("submit_workflow", root, caller=caller, call_timeout=REQUEST_SECONDS, **options)
        child_id: str = yield submit
        self._replay.on_saved(caller)
        return child_id

    async def _compensation(self, op: Operation, workflow: Workflow[Any], *, has_input: bool = False) -> Node:
        """The work may be done by now, so an option that a workflow cannot have is no reason to refuse it."""

        def without_merging(call: Call) -> Call:
            task, flow = call.task, call.task.flow
            if not task.unique_key and not (flow and flow.debounce_ms):
                return call
            self._replay.warn(
                "compensation_option_ignored",
                f"{op.key}: {task.task_type} is unique or debounced, which a compensation cannot be; it is"
                " sent once without that option",
            )
            flow = flow and flow._replace(debounce_ms=0, debounce_key="", debounce_max_wait_ms=0)
            plain = task._replace(unique_key="", unique_ttl_ms=0, flow=None if flow == FlowSpec() else flow)
            return call._replace(task=plain)

        return map_calls(
            await self._node(op, workflow, STEP_BYTES_MAX // 4, has_input=has_input), without_merging
        )

    async def _node(
        self, op: Operation, workflow: Workflow[Any], bytes_max: int, *, has_input: bool = False
    ) -> Node:
        """bytes_max: the metadata that its tasks may inherit."""
        key, task_type = op.key, self._context.delivery.task_type
        build = partial(workflow.to_node, sender=self._app, sent_with=task_type, has_input=has_input)
        try:
            root = build(may_block=False)
        except NeedsUpload:
            root = await op.run(transfer(key, partial(build, attempt=self._context)), is_save=True)
        except TqError as error:
            raise refusal(key, error) from None
        entries = application_entries(self._context.delivery.metadata)
        for name in (TRACEPARENT, TRACESTATE):  # the submit adds those of its own span
            entries.pop(name, None)
        return self._inheriting(key, root, entries, bytes_max) if entries else root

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

        root = map_calls(root, inherit)
        if left_out:
            self._replay.warn(
                "metadata_not_inherited",
                f"{key}: {left_out:,} of its tasks do not inherit this task's {size:,} bytes of metadata,"
                " which would exceed a size limit",
            )
        return root


def _check(key: Key, workflow: object, what: str) -> None:
    try:
        check_workflow(workflow, what)
    except TqError as error:
        raise refusal(key, error) from None


def _failure(step: Step) -> Exchange[TaskFailed]:
    """The step holds only a summary. The child has the status and traceback, if the API key may read it."""
    child_id = ids.to_text(step.child_id or b"")
    child = yield BestEffort(methodcaller("get_task", child_id, call_timeout=REQUEST_SECONDS))
    if child is not None and child.has_ended and not child.succeeded:
        return child.failure()  # type: ignore[no-any-return]
    return TaskFailed(f"task {child_id} failed: {step.error}", task_id=child_id, error=step.error)
