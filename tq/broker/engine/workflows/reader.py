"""Reads workflow trees and steps. Each page is a bounded number of point look-ups, done on the loop."""

from __future__ import annotations

from collections.abc import Container, Iterator
from itertools import islice

from tq.broker.backend import HandlerTable, Peer, ReplyCallback
from tq.broker.engine.component import Component
from tq.broker.engine.workflows.answers import read_answer
from tq.broker.engine.workflows.listing import listed_steps
from tq.broker.machine.machine import Machine
from tq.broker.machine.records import EndedRecord, LiveTask, Member
from tq.broker.machine.workflows import rows
from tq.broker.machine.workflows.inboxes import names_bytes
from tq.broker.machine.workflows.owners import find_leased
from tq.broker.machine.workflows.past_signals import answer_bytes
from tq.broker.machine.workflows.rows import Composite, Durable, Owner, StepRecord
from tq.broker.machine.workflows.steps import running_code, step_view
from tq.errors import TaskNotFound, TqError
from tq.ids import to_text
from tq.limits import PAGE_STEPS_MAX, PAYLOAD_BYTES_MAX
from tq.messages import GetWorkflow, ListSteps, LoadSteps, NodeView, Step, StepPage, WorkflowTree
from tq.messages.workflows import CALL, COMPENSATION, DONE, FAILED, STEP, TASK, TIMED_OUT, WAITING
from tq.task import COMPLETED

PAGE_BYTES_MAX = 2 * 1024 * 1024
"""Value bytes read per page of steps, which the last value may exceed."""


class WorkflowReader(Component):
    def __init__(self, machine: Machine, warm: Container[bytes] = ()) -> None:
        self._warm = warm
        self._machine = machine
        self._state = machine.state
        self._archive = machine.state.archive
        self._rows = machine.state.workflows.stored

    def handlers(self) -> HandlerTable:
        return {GetWorkflow: self._get, ListSteps: self._list_steps, LoadSteps: self._load_steps}

    def _find(self, task_id: bytes) -> LiveTask | EndedRecord | None:
        return self._state.live_tasks.get(task_id) or self._archive.get(task_id)

    def _owner(self, task: LiveTask | EndedRecord) -> Owner | None:
        is_owner = task.is_owner if isinstance(task, EndedRecord) else task.extras and task.extras.is_owner
        return self._rows.owner(task.seq) if is_owner else None

    # ------------------------------------------------------------ trees

    def _get(self, peer: Peer, request: GetWorkflow, on_reply: ReplyCallback) -> None:
        task = self._find(request.task_id)
        if task is None:
            on_reply(_not_found(request.task_id))
            return
        member = _member(task)
        nodes = self._walk(request.task_id, task, request.offset, request.members_max, request.nodes_max)
        on_reply(WorkflowTree(tuple(nodes), member.parent_id or None if member is not None else None))

    def _walk(
        self, task_id: bytes, task: LiveTask | EndedRecord, offset: int, members_max: int, nodes_max: int
    ) -> list[NodeView]:
        """List the tree depth first. Calls can nest without limit, so this keeps its own stack."""
        owner = self._owner(task)
        nodes = [self._view(task_id, task, owner, 0, "")]
        stack = [self._children(owner, offset, members_max)]
        while stack and len(nodes) < nodes_max:
            task_id, step_name = next(stack[-1], (b"", ""))
            found = self._find(task_id) if task_id else None
            if found is None:
                stack.pop()
                continue
            owner = self._owner(found)
            nodes.append(self._view(task_id, found, owner, len(stack), step_name))
            stack.append(self._children(owner, 0, members_max))
        return nodes

    def _children(self, owner: Owner | None, offset: int, limit: int) -> Iterator[tuple[bytes, str]]:
        """Yield (task id, step name)."""
        if owner is None:
            return
        for position in islice(range(offset, _listed_members(owner)), limit):
            child = self._rows.child(owner.seq, position)
            yield child.task_id, self._rows.step(owner.seq, child.step).name if owner.role == TASK else ""

    def _view(
        self, task_id: bytes, task: LiveTask | EndedRecord, owner: Owner | None, depth: int, step_name: str
    ) -> NodeView:
        if isinstance(task, EndedRecord):
            queue_type = self._state.queue_types_by_number[task.queue_type]
            reason = task.reason or "completed"
            started_ms, ended_ms = task.started_ms, task.ended_ms
        else:
            queue_type = task.policy.queue_type
            reason = self._machine.wait_reason(task, is_warm=task_id in self._warm)
            started_ms, ended_ms = task.lease.started_ms if task.lease else 0, 0
        view = NodeView(
            task_id,
            depth,
            TASK if owner is None else owner.role,
            queue_type.task_type,
            task.state,
            reason,
            members=0 if owner is None else _listed_members(owner),
            done=int(task.state == COMPLETED),
            steps=owner.listed_steps if isinstance(owner, Durable) else 0,
            step_name=step_name,
            started_ms=started_ms,
            ended_ms=ended_ms,
        )
        if isinstance(owner, Composite):
            return view._replace(done=owner.done, total=owner.total, failed_id=owner.failed_id or None)
        return view

    # ------------------------------------------------------------ steps

    def _list_steps(self, peer: Peer, request: ListSteps, on_reply: ReplyCallback) -> None:
        task = self._find(request.task_id)
        if task is None:
            on_reply(_not_found(request.task_id))
        elif request.for_replay:
            page = self._replay_page(task, request.offset, replays_failures=True)
            extras = task.extras if isinstance(task, LiveTask) else None
            on_reply(page if extras is None else page._replace(restarts=extras.restarts))
        else:
            on_reply(self._page(task, request.offset, request.value_bytes_max))

    def _load_steps(self, peer: Peer, request: LoadSteps, on_reply: ReplyCallback) -> None:
        task = find_leased(self._state, request.task_id, request.token)
        if isinstance(task, TqError):
            on_reply(task)
            return
        code = running_code(self._state, task)
        page = self._replay_page(task, request.offset, code, replays_failures=request.replays_failures)
        if not request.offset and (entries := self._rows.published(task.seq).entries):
            page = page._replace(published=tuple(entry for entry, _ in entries))
        on_reply(page)

    def _replay_page(
        self, task: LiveTask | EndedRecord, offset: int, code: str = "", *, replays_failures: bool
    ) -> StepPage:
        """code: that of the worker that will replay the steps."""
        page, owner = self._page(task, offset, PAYLOAD_BYTES_MAX), self._owner(task)
        if not isinstance(owner, Durable):
            return page
        steps = tuple([_for_replay(step, replays_failures) for step in page.steps])
        has_code_changed = not (code and code == owner.code)
        return StepPage(
            steps, page.total, owner.highest_depth, owner.failed_steps, has_code_changed, bool(owner.code)
        )

    def _page(self, task: LiveTask | EndedRecord, offset: int, value_bytes_max: int) -> StepPage:
        owner = self._owner(task)
        if not isinstance(owner, Durable):
            return StepPage((), 0)
        steps: list[Step] = []
        budget = PAGE_BYTES_MAX
        for number, record in islice(listed_steps(self._rows, owner, offset), PAGE_STEPS_MAX):
            step = self._step(owner.seq, number, record, value_bytes_max)
            if record.is_asked and value_bytes_max != PAYLOAD_BYTES_MAX:  # a replay needs no answers
                answer = read_answer(self._rows, owner.task_id, task, record.signal_id)
                budget -= answer_bytes(answer)
                is_shown = len(answer.value) <= value_bytes_max
                step = step._replace(answer=answer if is_shown else answer._replace(value=b""))
            budget -= len(step.value or b"") + len(step.emitted) + len(step.emitted_before)
            budget -= names_bytes(step.signals) + len(step.signature)
            steps.append(step if step.value_bytes <= value_bytes_max else step._replace(value=None))
            if budget <= 0:
                break
        return StepPage(tuple(steps), owner.listed_steps)

    def _step(self, seq: int, number: int, step: StepRecord, value_bytes_max: int) -> Step:
        for_replay = value_bytes_max == PAYLOAD_BYTES_MAX
        if step.value_bytes > value_bytes_max:
            view = step_view(step, for_replay=for_replay)
        else:
            view = self._with_value(seq, number, step, for_replay)
        if for_replay:
            return view
        if step.signals and step.state == WAITING:
            view = view._replace(signals=step.signals)
        return view._replace(function=step.function) if step.function else view

    def _with_value(self, seq: int, number: int, step: StepRecord, for_replay: bool) -> Step:
        if step.kind not in (CALL, COMPENSATION):
            return step_view(step, self._rows.read(rows.value_key(seq, number)), for_replay=for_replay)
        view = step_view(step, for_replay=for_replay)
        if step.kind == CALL:
            return view if step.state in (FAILED, TIMED_OUT) else self._with_child(view, step.child_id)
        if not step.child_id:
            return view
        return self._with_child(view, step.child_id)._replace(value=None, value_bytes=-1)

    def _with_child(self, view: Step, child_id: bytes) -> Step:
        """Report the child's present state, which the calling task may not have seen yet."""
        child = self._find(child_id)
        if not isinstance(child, EndedRecord):
            return view
        if child.state != COMPLETED:
            return view._replace(state=FAILED, ended_ms=child.ended_ms, error=child.reason)
        result = self._archive.member_result(child.seq)
        return view._replace(state=DONE, value=result, value_bytes=len(result), ended_ms=child.ended_ms)


def _for_replay(step: Step, replays_failures: bool) -> Step:
    if not step.is_awaited:  # the task must ask for an early signal, so that the broker knows it was read
        return step._replace(state=WAITING, value=None)
    if step.kind == STEP and step.state != DONE and not replays_failures:
        return step._replace(occurrence=0, value=None)
    if step.kind == STEP and step.is_cancelled:  # a worker that does not know the field calls it again
        return step._replace(state=WAITING)
    return step


def _listed_members(owner: Owner) -> int:
    return owner.rewind.members if isinstance(owner, Durable) and owner.rewind else owner.members


def _member(task: LiveTask | EndedRecord) -> Member | None:
    if isinstance(task, EndedRecord):
        return task.member
    return None if task.extras is None else task.extras.member


def _not_found(task_id: bytes) -> TaskNotFound:
    return TaskNotFound(f"no task {to_text(task_id)}; it was never submitted, or it has been purged")
