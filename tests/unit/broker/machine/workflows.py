"""Shorthand for driving workflows in the machine, and a check of their rows."""

from itertools import count

import msgpack

from tests.unit.broker.machine.scenario import Scenario, spec, task_id
from tq.broker.engine.workflows.inputs import delivered_payload
from tq.broker.engine.workflows.listing import listed_steps
from tq.broker.machine.commands import (
    AddSignal,
    AddWorkflowPart,
    RaiseVersion,
    RecordStep,
    RetryTask,
    SaveCompensation,
    SettleTasks,
    WaitForStep,
)
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.broker.machine.workflows import rows as layout
from tq.broker.machine.workflows.failure_counts import failed_positions
from tq.broker.machine.workflows.past_signals import answer_bytes
from tq.broker.machine.workflows.rows import COLLECTING, RUNNING, Composite, Durable, Inbox
from tq.broker.storage import keys
from tq.broker.tables import KV_TABLE, Table
from tq.messages import SettleItem, StepRef
from tq.messages.workflows import AS_ARGUMENT, CHAIN, GROUP, SIGNAL, TASK, WAITING
from tq.model.task import COMPLETED, IN_PROGRESS, Cause
from tq.workflows.tree import Call, plan, plan_compensation
from tq.workflows.tree import Composite as Tree

NO_ARGUMENTS = msgpack.packb([[], {}])


def call(number, *, input_mode=AS_ARGUMENT, is_raw=False, payload=NO_ARGUMENTS, **fields):
    return Call(spec(number, **fields)._replace(payload=payload), input_mode, is_raw)


def chain(number, *members, **fields):
    return Tree(CHAIN, members, task_id=task_id(number), **fields)


def group(number, *members, **fields):
    return Tree(GROUP, members, task_id=task_id(number), **fields)


def command_of(request):
    return AddWorkflowPart(*(getattr(request, name) for name in AddWorkflowPart._fields))


def parts(root, caller=None):
    return [command_of(part) for part in plan(root, lambda: b"", caller)]


class Workflows(Scenario):
    """A scenario with one worker."""

    def __init__(self, capacity=100, version=SUPPORTED_VERSION):
        super().__init__()
        self._signal_ids = count(1)
        self.apply(RaiseVersion(version))
        self.open(capacity=capacity)

    def apply(self, *commands):
        outcome = super().apply(*commands)
        if self.node.check_each:
            check_workflows(self.node)
        return outcome

    def reply(self, command):
        return self.apply(command).replies[0]

    def send(self, root, caller=None):
        return [self.reply(part) for part in parts(root, caller)][-1]

    def finish(self, number, value=None):
        self.settle(number, result=msgpack.packb(value))

    def fail(self, number):
        self.settle(number, cause=Cause.FATAL, error="ValueError: broken")

    def suspend(self, number):
        self.settle(number, cause=Cause.SNOOZED, delay_ms=0)

    def drain_agenda(self):
        """Tick until no pass is left, and return how many entries that took."""
        entries = 0
        while self.machine.state.workflows.agenda:
            self.wait(1)
            entries += 1
        return entries

    def free_revoked_slots(self):
        if revoked := self.machine.state.sessions[b"w1"].revoked:
            self.apply(SettleTasks(b"w1", tuple(SettleItem(*lease) for lease in revoked)))

    def ref(self, number, name, occurrence=1):
        return StepRef(task_id(number), self.token(number), name, occurrence)

    def save(self, number, name, value=b"", occurrence=1):
        return self.reply(RecordStep(self.ref(number, name, occurrence), value))

    def compensate(self, number, name, root):
        (part,) = parts(root)
        return self.reply(SaveCompensation(self.ref(number, name), part.nodes))

    def call_and_wait(self, number, root, timeout_ms=-1):
        for part in parts(root, self.ref(number, "child")):
            self.reply(part._replace(timeout_ms=timeout_ms))
        self.suspend(number)

    def continue_as_new(self, number, payload=b"next"):
        self.reply(RecordStep(self.ref(number, "continue"), payload, continues=True))
        return self.settle(number, cause=Cause.SNOOZED, delay_ms=0)

    def retry_from(self, number, name, max_retries=-1):
        return self.reply(RetryTask(task_id(number), max_retries, False, name))

    def call_with_undo(self, number, name, root, undo):
        (part,) = parts(root, self.ref(number, name))
        return self.reply(part._replace(compensation=plan_compensation(undo, bytes, root)))

    def listed(self, number):
        """The steps that a reader sees."""
        owner = self.owner(number)
        steps = [step for _, step in listed_steps(self.machine.state.workflows.stored, owner, 0)]
        assert len(steps) == owner.listed_steps
        return steps

    def restart(self, number):
        return self.reply(RetryTask(task_id(number), -1, True))

    def wait_for(self, number, kind, name, timeout_ms=-1, occurrence=1):
        return self.reply(WaitForStep(self.ref(number, name, occurrence), kind, timeout_ms))

    def signal(self, number, name, value=b"", signal_id=None):
        return self.reply(
            AddSignal(task_id(number), name, task_id(signal_id or next(self._signal_ids)), value)
        )

    def running(self):
        tasks = self.machine.state.live_tasks.values()
        return sorted(int.from_bytes(task.task_id) for task in tasks if task.state == IN_PROGRESS)

    def payload(self, number):
        """What a worker would receive."""
        task, rows = self.task(number), self.node.rows
        stored = rows.tables[Table.PAYLOAD][keys.seq_key(task.seq)]
        member = task.extras and task.extras.member
        return delivered_payload(task.task_id, member, stored, rows.member_result) if member else stored

    def arguments(self, number):
        return msgpack.unpackb(self.payload(number))[0]

    def result(self, number):
        assert self.state(number) == COMPLETED
        return msgpack.unpackb(self.node.rows.member_result(self.record(number).seq))

    def owner(self, number):
        task = self.machine.state.live_tasks.get(task_id(number)) or self.record(number)
        return self.machine.state.workflows.stored.owner(task.seq)

    def is_empty(self):
        """Whether nothing is stored about any task."""
        tables = self.node.rows.tables
        stored = (Table.LIVE, Table.ENDED, Table.PAYLOAD, Table.RESULT, Table.ATTEMPT, Table.INDEX, KV_TABLE)
        return not any(tables[table] for table in stored) and list(tables[Table.META]) == [b"machine"]


def check_workflows(node):
    """Assert that each unfinished chain and group counts its members correctly and is not stuck.

    Also check the steps of each unfinished task that has some.
    """
    state = node.machine.state
    stored = state.workflows.stored
    for task in state.live_tasks.values():
        owner = stored.owner(task.seq) if task.extras and task.extras.is_owner else None
        if isinstance(owner, Durable) and not owner.is_discarding:
            _check_steps(stored, owner)
        if not isinstance(owner, Composite):
            continue
        children = [stored.child(owner.seq, position) for position in range(owner.members)]
        assert (owner.done, owner.total) == _progress(node, owner)
        if owner.counts_failures:
            failed = [_failed(node, child) for child in children]
            assert owner.failed == sum(failed)
            assert failed_positions(owner) == [position for position, count in enumerate(failed) if count]
        if owner.phase == RUNNING:
            assert owner.active == sum(
                child.task_id in state.live_tasks for child in children[: owner.cursor]
            )
        is_waiting = owner.active or not task.extras.member.is_started or task.extras.missing > 1
        if owner.phase == COLLECTING and owner.cursor < owner.members:
            is_waiting = stored.is_winding_down(node.rows.get(children[owner.cursor].task_id))
        assert is_waiting or owner.seq in state.workflows.agenda, "it waits for something or has work to do"


def _check_steps(stored, owner):
    steps = [stored.step(owner.seq, number) for number in range(owner.steps)]
    assert owner.unread_signals == sum(not step.is_awaited for step in steps)
    received = {step.signal_id: number for number, step in enumerate(steps) if step.signal_id}
    assert len(received) == sum(bool(step.signal_id) for step in steps)
    assert len(received) == owner.signals - owner.earlier_signals
    assert all(stored.number(layout.signal_id_key(owner.seq, one)) == received[one] for one in received)
    values = [stored.read(layout.value_key(owner.seq, number)) or b"" for number in range(owner.steps)]
    notes = [step.emitted + step.emitted_before + "".join(step.signals).encode() for step in steps]
    answers = filter(None, (stored.answer(owner.seq, step.signal_id) for step in steps if step.is_asked))
    assert owner.value_bytes == sum(map(len, values + notes)) + sum(map(answer_bytes, answers))
    for name in {name for step in steps if step.kind == SIGNAL for name in step.signals or (step.name,)}:
        _check_inbox(stored, owner, steps, name)


def _check_inbox(stored, owner, steps, name):
    if (row := stored.read(layout.inbox_key(owner.seq, name))) is None:
        unread = [step for step in steps if step.name == name and not step.is_awaited]
        assert not (owner.has_inboxes and unread)
        return
    inbox = Inbox(*layout.unpack(row))
    accepting = {
        number: step
        for number, step in enumerate(steps)
        if step.kind == SIGNAL and name in (step.signals or (step.name,))
    }
    waiting = {number for number, step in accepting.items() if step.state == WAITING}
    assert {number for number in waiting if not steps[number].due_ms} <= set(inbox.waiting) <= waiting
    assert len(set(inbox.waiting)) == len(inbox.waiting)
    unread, signal_id = list(inbox.unread), inbox.first
    while signal_id:
        unread.append(stored.number(layout.signal_id_key(owner.seq, signal_id)))
        signal_id = steps[unread[-1]].next_signal
    assert not inbox.first or inbox.last == steps[unread[-1]].signal_id
    assert sorted(unread) == [number for number, step in accepting.items() if not step.is_awaited]
    ages = [(steps[number].ended_ms, steps[number].arrival) for number in unread]
    assert ages == sorted(ages)
    assert not (owner.has_inboxes and inbox.waiting and unread)


def _failed(node, child):
    state, record = node.machine.state, node.rows.get(child.task_id)
    live = state.live_tasks.get(child.task_id)
    if (live.extras.member if live else record.member).role == TASK:
        return live is None and record.state != COMPLETED
    stored = state.workflows.stored
    members = range(stored.owner(child.seq).members)
    return sum(_failed(node, stored.child(child.seq, position)) for position in members)


def _progress(node, owner):
    state, done, total = node.machine.state, 0, 0
    for position in range(owner.members):
        child = state.workflows.stored.child(owner.seq, position)
        live, record = state.live_tasks.get(child.task_id), node.rows.get(child.task_id)
        if (live.extras.member if live else record.member).role == TASK:
            done, total = done + (live is None and record.state == COMPLETED), total + 1
        else:
            nested = _progress(node, state.workflows.stored.owner(child.seq))
            done, total = done + nested[0], total + nested[1]
    return done, total
