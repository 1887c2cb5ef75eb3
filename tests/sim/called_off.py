"""Adds runs of nested calls, chains and groups, and an operator who cancels, retries and deletes their tasks.

- I48: a cancelled run stays so unless it is retried itself. Once its children have had their time to finish,
  nothing below a cancelled task is live, apart from compensations.
- I49: a cancelled task has received, compensated or named each child that ran, and so has each task above it.
- I50: below a completed task, only a compensation is a dead letter to review.
- I51: retention and purges delete no task whose id an unfinished task has saved.
"""

from functools import partial
from typing import NamedTuple

import msgpack

from tests.sim.publishing import PublishingClients, PublishingWorker
from tests.sim.workflows import TASK_TYPE
from tq.broker.machine.commands import CancelTask, DeleteTasks, RetryTask
from tq.broker.machine.namespaces import DEFAULT_NUMBER
from tq.broker.machine.records import EndedRecord
from tq.broker.machine.workflows.rows import CANCELLING, FINISHING, IDLE
from tq.messages import AwaitStep, LoadSteps, SaveStep, StepRef
from tq.messages.workflows import CALL, CHAIN, DONE, GROUP, WAITING
from tq.model.ids import to_text
from tq.model.task import CANCELLED, COMPLETED, DEAD_LETTER, Cause, TaskSpec
from tq.workflows.tree import Call, Composite, plan, plan_compensation

RUN_SHARE = 0.5
LOOK_SECONDS = 0.05
ACTION_SHARE = 0.25
ACTIONS = 6
NAMED = "may not be compensated"


class Node(NamedTuple):
    """A task, chain or group. A task with members calls them, all at once.

    undo: the compensation of its call. catches: it goes on after the failure of a member.
    """

    task_id: bytes
    flow: Call | Composite
    members: tuple[Node, ...]
    undo: Call | None
    catches: bool

    def walk(self):
        yield self
        for member in self.members:
            yield from member.walk()


class Run:
    def __init__(self, root, sent_id, *, is_left_alone):
        self.is_left_alone = is_left_alone
        """The operator acts only while its root has ended."""
        self.root = root
        self.sent_id = sent_id
        """A task outside the run, whose id the root saves."""
        self.actions = self.index = 0
        self.is_cancelled = self.is_retried = self.has_retries = self.was_needed = False


class CallingOffClients(PublishingClients):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.operator = self.world.stream("operator")
        self.programs = {}
        """Task id -> its Node, or None if it only completes."""
        self.runs = {}
        self.started = set()

    def _worker_class(self):
        return CallingOffWorker

    def _submit(self):
        super()._submit()
        while not self.is_stopped and self._version() >= 9 and self.operator.random() < RUN_SHARE:
            self._submit_run(self._plain_task(), self._node(3))

    def _submit_run(self, sent, root):
        run = self.runs[root.task_id] = Run(
            root, sent.task.task_id, is_left_alone=self.operator.random() < 0.4
        )
        self.unfinished[root.task_id] = None
        send_root = partial(self.send, plan(root.flow, self.new_id)[0], lambda _: self._look(run))
        self.send(plan(sent, self.new_id)[0], lambda _: send_root())

    def _plain_task(self):
        task_id = self.new_id()
        self.programs[task_id] = None
        return Call(TaskSpec(task_id, TASK_TYPE, max_retries=100))

    def _node(self, depth):
        rng = self.operator
        members = tuple(self._node(rng.randrange(depth)) for _ in range(rng.randint(1, 3) if depth else 0))
        undo = self._plain_task() if rng.random() < 0.5 else None
        catches = rng.random() < 0.4
        if members and rng.random() < 0.4:
            flows = tuple(each.flow for each in members)
            flow = Composite(rng.choice((CHAIN, GROUP)), flows, None, self.new_id())
            flow = flow._replace(tolerates_failures=catches and flow.role == GROUP)
            return Node(flow.task_id, flow, members, undo, catches)
        flow = self._plain_task()
        node = self.programs[flow.task.task_id] = Node(flow.task.task_id, flow, members, undo, catches)
        return node

    def _look(self, run):
        """Check the run, and perhaps act. Cancel it at the end, until none of its tasks is live."""
        node = self._leader()
        if node is not None and node.broker.machine.state.index >= run.index:
            broker = node.broker
            run.index = broker.machine.state.index
            self._check(run, broker)
            live = [each.task_id for each in run.root.walk() if isinstance(broker.find(each.task_id), int)]
            if run.is_left_alone and run.root.task_id in live and not self.is_stopped:
                commands = []
            elif run.actions < ACTIONS and not self.is_stopped:
                has_begun = any(each.task_id in self.started for each in run.root.walk())
                is_due = self.operator.random() < (ACTION_SHARE if has_begun else ACTION_SHARE / 10)
                commands = self._act(run, broker) if is_due else []
            elif live or not _is_at_rest(broker, run.root):
                commands = [CancelTask(each, True) for each in live[:1]]
            else:
                self.counts["runs called off"] += run.is_cancelled
                del self.unfinished[run.root.task_id]
                return
            for command in commands:
                run.has_retries |= isinstance(command, RetryTask)
                run.is_retried |= isinstance(command, RetryTask) and command.task_id == run.root.task_id
                node.process.loop.call_soon(broker.propose_in, DEFAULT_NUMBER, command, lambda _: None)
        self.world.after(LOOK_SECONDS, partial(self._look, run))

    def _act(self, run, broker):
        """Return the commands that the leader proposes for a random request."""
        rng, task_ids = self.operator, [each.task_id for each in run.root.walk()]
        run.actions += 1
        ended = {each: found for each in task_ids if isinstance(found := broker.find(each), EndedRecord)}
        target = rng.choice((run.root.task_id, rng.choice(task_ids)))
        match rng.choices(("cancel", "retry", "filter", "retention", "purge"), (6, 3, 3, 2, 1))[0]:
            case "cancel":
                return [CancelTask(target, True)]
            case "retry":
                return [RetryTask(rng.choice(list(ended) or task_ids), -1)]
            case "filter":
                state = rng.choice((DEAD_LETTER, DEAD_LETTER, CANCELLED))
                return [
                    RetryTask(each, -1, is_by_filter=True) for each in ended if ended[each].state == state
                ]
            case "retention":
                return [DeleteTasks((run.sent_id, *task_ids), rng.choice((COMPLETED, 0)), True)]
        return [DeleteTasks((run.sent_id, target), rng.choice((COMPLETED, CANCELLED, DEAD_LETTER)), True)]

    def _check(self, run, broker):
        root_id, found = run.root.task_id, broker.find(run.root.task_id)
        is_cancelled = isinstance(found, EndedRecord) and found.state == CANCELLED
        if run.is_cancelled and found is not None and not (is_cancelled or run.is_retried):
            self.violated("I48 a cancelled run was revived", "", root_id.hex())
        run.is_cancelled |= is_cancelled
        self._check_sent_task(run, broker)
        if found is None or not _is_at_rest(broker, run.root, (CANCELLING, FINISHING)):
            return
        for node in run.root.walk():
            record = broker.find(node.task_id)
            if isinstance(record, EndedRecord) and record.state == CANCELLED:
                self._check_cancelled(broker, node, record)
            elif isinstance(record, EndedRecord) and record.state == COMPLETED:
                self._check_completed(broker, node)

    def _check_sent_task(self, run, broker):
        """Once seen beside the saved id, it must outlast the root. A retry may have hidden the root's end."""
        state, exists = broker.machine.state, broker.find(run.sent_id) is not None
        task = state.live_tasks.get(run.root.task_id)
        has_steps = task and task.extras.is_owner and isinstance(run.root.flow, Call)
        is_needed = bool(has_steps) and not run.has_retries
        if is_needed and run.was_needed and not exists:
            self.violated("I51 a sent task was deleted", "", run.root.task_id.hex())
        run.was_needed = is_needed and exists

    def _check_cancelled(self, broker, node, record):
        if any(isinstance(broker.find(each.task_id), int) for each in node.walk()):
            self.violated("I48 live below a cancelled task", "", node.task_id.hex())
        if not (record.is_owner and _is_at_rest(broker, node)):
            return
        stored = broker.machine.state.workflows.stored
        for number, member in enumerate(node.members):
            child = broker.find(member.task_id)
            if not isinstance(child, EndedRecord):
                continue
            is_named = NAMED in record.reason
            if isinstance(node.flow, Call):
                is_named &= f"'call {number}'" in record.reason
                call = stored.step(record.seq, child.member.position)
                is_undone = member.undo is not None and broker.find(member.undo.task.task_id) is not None
                if member.undo is None and child.is_owner and isinstance(member.flow, Call):
                    is_undone = stored.owner(child.seq).is_compensated
                has_run = any(each.task_id in self.started for each in member.walk())
                self.counts["named children"] += is_named
                if has_run and not (call.state != WAITING or is_undone or is_named):
                    self.violated("I49 a child was not named", "", member.task_id.hex())
            if NAMED in child.reason and not is_named:
                self.violated("I49 named only below", "", member.task_id.hex())

    def _check_completed(self, broker, node):
        for each in node.walk() if _is_at_rest(broker, node) else ():
            record = broker.find(each.task_id)
            if isinstance(record, EndedRecord) and record.state == DEAD_LETTER:
                self.counts["handled failures"] += 1
                if not record.is_secondary:
                    self.violated("I50 a handled failure awaits review", "", each.task_id.hex())


def _is_at_rest(broker, root, phases=None):
    """Whether no ended task of the tree is in one of these phases, or by default in any."""
    stored = broker.machine.state.workflows.stored
    records = (broker.find(each.task_id) for each in root.walk())
    now = [
        stored.owner(each.seq).phase for each in records if isinstance(each, EndedRecord) and each.is_owner
    ]
    return all(phase == IDLE if phases is None else phase not in phases for phase in now)


class CallingOffWorker(PublishingWorker):
    def _handle(self, task):
        clients = self._clients
        if task.task_id not in clients.programs:
            return (yield from super()._handle(task))
        node = clients.programs[task.task_id]
        if node is not None and node.members:
            return (yield from self._call_members(task, node))
        if not task.is_prefetched:  # the broker may never learn of such a start
            clients.started.add(task.task_id)
        outcome = 1 if node is None else clients.operator.random()
        if outcome < 0.2:
            return {"cause": int(Cause.FATAL), "error": "declined"}
        if outcome < 0.5:
            return {"cause": int(Cause.ERROR), "error": "no answer", "delay_ms": 400}
        return {"result": b"\x01"}

    def _call_members(self, task, node):
        clients, lease = self._clients, (task.task_id, task.token)
        loaded = (yield LoadSteps(*lease, 0, True)).steps if task.saved_steps else ()
        if (run := clients.runs.get(task.task_id)) is not None:
            yield SaveStep(StepRef(*lease, "send"), msgpack.packb(to_text(run.sent_id)))
        states = []
        for number, member in enumerate(node.members):
            ref = StepRef(*lease, f"call {number}")
            if not any(step.name == ref.name for step in loaded):
                undo = member.undo and plan_compensation(member.undo, clients.new_id, member.flow)
                yield plan(member.flow, clients.new_id, ref)[0]._replace(compensation=undo)
            states.append((yield AwaitStep(ref, CALL, position=number + 1)).state)
        if not node.catches and not {DONE, WAITING}.issuperset(states):
            return {"cause": int(Cause.FATAL), "error": "a call failed"}
        if WAITING in states:
            return {"cause": int(Cause.SNOOZED), "delay_ms": 0}
        yield SaveStep(StepRef(*lease, "last"))
        return {"result": b"\x01"}
