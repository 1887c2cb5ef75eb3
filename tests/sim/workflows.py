"""Clients that send random workflows, workers that run them, and their checks.

- I21: every workflow ends. One that lost too many workers is resumed, and then completes.
- I22: each task receives the right input, so a join starts only after its whole group, with results in order.
- I23: a task completes under one lease only, and a workflow has the right result.
- I24: a step whose save was acknowledged is not run under a later lease, and keeps its value.
- I25: the acknowledged compensations of a task run, newest first, unless it completes.
- I28: a stream has every acknowledged value once and in order, with a marker between attempts.
- I29: selects receive each signal once and in order, past a cancelled wait and a change of cluster version.
- I30: a call's compensation runs with its result, if and only if it completed and its caller did not.
- I31: between markers, a caller's stream has the beginning of the stream that it follows.
- I32: code that cannot replay a task neither ends it nor uses its retries. By I21, a rollback resumes it.
- I33: a replay on request, or after a task was parked, moves no deadline.
- I34: a task gets back the steps in which it failed, until it saves one of them.
"""

from collections import Counter
from functools import partial
from itertools import count, pairwise
from typing import NamedTuple

import msgpack

from tests.sim.history import History
from tests.sim.holds import WARM_SHARE, held
from tests.sim.workers import Worker
from tq.broker.machine.commands import ReplayTask
from tq.broker.machine.namespaces import DEFAULT_NUMBER
from tq.broker.machine.records import EndedRecord
from tq.broker.machine.workflows.rows import IDLE
from tq.errors import BadRequest, InvalidStatus, LeaseLost, TqError
from tq.messages import (
    Abort,
    AwaitStep,
    Cancel,
    Deliver,
    Emit,
    LoadSteps,
    Retry,
    SaveStep,
    SettleItem,
    Signal,
    StepPage,
    StepRef,
    UpdateTask,
)
from tq.messages.workflows import (
    AS_ARGUMENT,
    CALL,
    CHAIN,
    DONE,
    FAILED,
    GROUP,
    SIGNAL,
    SLEEP,
    STEP,
    WAITING,
)
from tq.model.task import COMPLETED, Cause, TaskSpec
from tq.workflows.tree import Call, Composite, plan, plan_compensation

TASK_TYPE = "node"
WORKERS = 2
WORKER_LIFE_SECONDS = 3.0
DURABLE_SHARE = 0.25
PART_NODES = 3
SLEEP_MS = 150
RESEND_SECONDS = 0.4
HOP_SECONDS = 0.005
CANCEL_SECONDS_MAX = 0.5
SELECTING_SHARE = 0.5
SIGNAL_NAMES = ("a", "b")
SELECTS = 3
GOOD_CODE = "good"
CODES = (GOOD_CODE, GOOD_CODE, "bad", "worse")
PARK_REASON = "this code does not fit"
REPLAY_SECONDS = 0.7
FAILING_SHARE = 0.3
DRAFT = msgpack.packb("draft")
_STEP_RAISED = -1


class Selecting(NamedTuple):
    """A task that selects signals and then calls a child. signals: (name, value), in the order of sending."""

    signals: list
    child: Call
    undo: Call
    is_failing: bool


class WorkflowClients:
    """Requests go to whichever node leads, and are resent until one succeeds."""

    def __init__(self, world, nodes, history, invariants, rate):
        self.world, self.nodes, self._rate = world, nodes, rate
        self.counts, self.violated = history.counts, invariants.violated
        self._rng = world.stream("workflows")
        self._deploys = world.stream("deploys")
        self.holds = world.stream("holds")
        self._numbers = count(1 << 64)
        self._history = History()
        self._workers = []
        self.inputs = {}
        """Task id -> the arguments it must receive."""
        self.children = {}
        """Id of a durable task -> (the workflow it calls, its result)."""
        self.saved = {}
        """(task id, step name) -> (the token it was saved under, its value)."""
        self.compensations = {}
        """Id of a task that is cancelled at some point -> the ids of its acknowledged compensations."""
        self.emitted = {}
        """Id of such a task -> its acknowledged values, each a token and a number."""
        self.selecting = {}
        self.followed = set()
        """The ids of those tasks' children."""
        self.failures = Counter()
        """Id of a durable task -> the errors that its workers have reported."""
        self.unfinished = {}
        self.is_stopped = False

    def start(self):
        for _ in range(WORKERS):
            self._hire()
        self._submit()
        self._replace_worker()
        self._replay()

    def new_id(self):
        return next(self._numbers).to_bytes(16)

    def _hire(self):
        may_be_bad = self._version() >= 5 and not self.is_stopped
        code = self._deploys.choice(CODES) if may_be_bad else GOOD_CODE
        self._workers.append(self._new_worker(f"node-{next(self._numbers)}", code))
        self._workers[-1].keeps_warm = self._version() >= 7 and self.holds.random() < WARM_SHARE
        self._workers[-1].start()

    def _new_worker(self, name, code):
        return WorkflowWorker(name, self, self._history, code)

    def _replay(self):
        """Replay every waiting task now and then. At the end, roll back all bad code."""
        if self.is_stopped:
            for worker in [each for each in self._workers if each.code != GOOD_CODE]:
                self._workers.remove(worker)
                worker.die()
                self._hire()
            return
        self.world.after(REPLAY_SECONDS, self._replay)
        if self._version() >= 5 and (node := self._leader()) is not None:
            for task_id, task in node.broker.machine.state.live_tasks.items():
                if task.extras is not None and task.extras.is_owner:
                    replay = partial(node.broker.propose_in, DEFAULT_NUMBER, ReplayTask(task_id))
                    node.process.loop.call_soon(replay, self._count_replay)
            # These never sleep, and `run_now` would end a sleep.
            for task_id in [each for each in self.selecting if each in self.unfinished][:1]:
                self.send(UpdateTask(task_id, run_now=True), lambda _: None, lambda: not self.is_stopped)

    def _count_replay(self, reply):
        self.counts["replays"] += not isinstance(reply, TqError)

    def watch_parked(self, task_id):
        node = self._leader()
        found = None if node is None else node.broker.find(task_id)
        if not isinstance(found, EndedRecord):
            self.world.after(RESEND_SECONDS, partial(self.watch_parked, task_id))
        elif PARK_REASON in found.reason:
            self.violated("I32 a deploy ended a task", "", task_id.hex())

    def _replace_worker(self):
        if not self.is_stopped:
            self.world.after(self._rng.expovariate(1 / WORKER_LIFE_SECONDS), self._replace_worker)
            self._workers.pop(0).die()
            self._hire()

    def _leader(self):
        leading = [node for node in self.nodes if node.is_leading and node.broker is not None]
        return self._rng.choice(leading) if leading else None

    def send(self, request, on_reply, is_wanted=lambda: True, final=(LeaseLost, InvalidStatus)):
        """Call `on_reply` once, with the reply or one of the `final` errors."""
        is_answered = False

        def receive(reply):
            nonlocal is_answered
            if (
                not is_answered
                and is_wanted()
                and (isinstance(reply, final) or not isinstance(reply, TqError))
            ):
                is_answered = True
                on_reply(reply)

        def attempt():
            if is_answered or not is_wanted():
                return
            self.world.after(RESEND_SECONDS, attempt)
            if (node := self._leader()) is not None:
                answer = lambda reply: self.world.after(HOP_SECONDS, partial(receive, reply))  # noqa: E731
                node.process.loop.call_soon(node.broker.handle, None, request, answer)

        attempt()

    # ------------------------------------------------------------ random workflows

    def _tree(self, depth, inputs, *, may_be_durable):
        """Return a node and its result. A task returns its number and its arguments."""
        rng = self._rng
        if not depth or rng.random() < 0.5 - depth / 4:
            return self._task(inputs, is_durable=may_be_durable and rng.random() < DURABLE_SHARE)
        role, members, results = rng.choice((CHAIN, GROUP)), [], []
        for _ in range(rng.randint(role == CHAIN, 3)):
            previous = results[-1:] if role == CHAIN and results else inputs
            member, result = self._tree(
                depth - rng.randint(1, depth), previous, may_be_durable=may_be_durable
            )
            members.append(member)
            results.append(result)
        return Composite(role, tuple(members), task_id=self.new_id()), results[
            -1
        ] if role == CHAIN else results

    def _task(self, inputs, *, is_durable):
        task_id = self.new_id()
        self.inputs[task_id] = inputs
        if is_durable:
            self.children[task_id] = self._tree(1, [], may_be_durable=False)
            signal = Signal(task_id, "go", self.new_id(), task_id)
            self.world.after(self._rng.uniform(0, 3), partial(self.send, signal, lambda _: None))
        return Call(TaskSpec(task_id, TASK_TYPE, max_retries=100), AS_ARGUMENT), [task_id[-2:], inputs]

    def _submit(self):
        if self.is_stopped:
            return
        self.world.after(self._rng.expovariate(self._rate), self._submit)
        if self._version() < 2:
            return
        root, result = self._tree(2, [], may_be_durable=True)
        (whole,) = plan(root, self.new_id)
        self.unfinished[whole.workflow_id] = result
        self._send_part(whole, 0)
        if self._version() > 2:
            self._submit_compensated()
        if self._version() == 3 or (self._version() > 3 and self._rng.random() < SELECTING_SHARE):
            self._submit_selecting()

    def _version(self):
        return max((node.broker.machine.state.version for node in self.nodes if node.broker), default=1)

    def _find_wound_down(self, task_id):
        """Return the leader's broker and the task's record, once its compensations have ended too."""
        node = self._leader()
        found = None if node is None else node.broker.find(task_id)
        if not isinstance(found, EndedRecord):
            return None, None
        is_busy = found.is_owner and node.broker.machine.state.workflows.stored.owner(found.seq).phase != IDLE
        return (None, None) if is_busy else (node.broker, found)

    def _submit_compensated(self):
        task_id = self.new_id()
        self.inputs[task_id], self.compensations[task_id], self.unfinished[task_id] = [], {}, None
        (part,) = plan(Call(TaskSpec(task_id, TASK_TYPE, max_retries=100), AS_ARGUMENT), self.new_id)
        cancel = partial(self.send, Cancel(task_id, True), lambda _: self._watch_compensations(task_id))
        self.send(part, lambda _: self.world.after(self._rng.uniform(0, CANCEL_SECONDS_MAX), cancel))

    def _watch_compensations(self, task_id):
        broker, found = self._find_wound_down(task_id)
        if found is None:
            self.world.after(RESEND_SECONDS, partial(self._watch_compensations, task_id))
            return
        sent = [broker.find(each) for each in reversed(self.compensations[task_id])]
        if found.state == COMPLETED:
            is_right = not any(sent)
        else:
            self.counts["compensations"] += len(sent)
            is_right = all(sent) and all(one.ended_ms <= other.created_ms for one, other in pairwise(sent))
        if not is_right:
            self.violated("I25 wrong compensations", "", task_id.hex())
        self._check_stream(task_id, broker.machine.state.workflows.stored, found.seq)
        del self.unfinished[task_id]

    def _check_stream(self, task_id, stored, seq):
        segments = [stored.segment(seq, number) for number in range(stored.stream(seq).segments)]
        values, token, number, is_right = [], None, 0, True
        for segment in segments:
            for position, value in enumerate(map(tuple, map(msgpack.unpackb, segment.values))):
                is_new = value[0] != token
                is_marked = position == 0 and segment.restarted_attempt > 0
                is_right &= value[1] == (0 if is_new else number + 1) and is_marked == (
                    is_new and bool(values)
                )
                token, number = value
                values.append(value)
        self.counts["emitted values"] += len(values)
        if not (is_right and values == sorted(values) and self.emitted.pop(task_id, set()) <= set(values)):
            self.violated("I28 wrong stream", "", task_id.hex())

    def _submit_selecting(self):
        (task, _), (child, result) = self._task([], is_durable=False), self._task([], is_durable=False)
        undo, task_id = self._task([result], is_durable=False)[0], task.task.task_id
        signals = [(self._rng.choice(SIGNAL_NAMES), bytes([number])) for number in range(SELECTS)]
        self.selecting[task_id] = Selecting(signals, child, undo, self._rng.random() < 0.5)
        self.followed.add(child.task.task_id)
        self.unfinished[task_id] = None
        self.send(plan(task, self.new_id)[0], partial(self._send_signals, task_id, 0, self._version()))

    def _send_signals(self, task_id, number, first_version, _=None):
        """The task reads nothing before the signal "start", which is sent once the cluster has version 4."""
        signals = self.selecting[task_id].signals
        if number == SELECTS - 1 and self._version() < 4 and not self.is_stopped:
            self.world.after(RESEND_SECONDS, partial(self._send_signals, task_id, number, first_version))
        elif number <= SELECTS:
            self.counts["waits across versions"] += number == SELECTS - 1 and first_version < self._version()
            name, value = [*signals[:-1], ("start", bytes([self._version()])), signals[-1]][number]
            send_next = partial(self._send_signals, task_id, number + 1, first_version)
            self.send(Signal(task_id, name, self.new_id(), value), send_next)
        else:
            self._watch_selecting(task_id)

    def _watch_selecting(self, task_id):
        broker, found = self._find_wound_down(task_id)
        if found is None:
            self.world.after(RESEND_SECONDS, partial(self._watch_selecting, task_id))
            return
        child, undo = (broker.find(call.task.task_id) for call in self.selecting[task_id][1:3])
        is_needed = child is not None and child.state == COMPLETED and found.state != COMPLETED
        self.counts["compensated calls"] += is_needed
        if is_needed != (undo is not None):
            self.violated("I30 wrong compensation of a call", "", task_id.hex())
        stored = broker.machine.state.workflows.stored
        followed = _passes(stored, child.seq)[0] if child is not None else []
        for values in _passes(stored, found.seq):
            if values != [DRAFT]:
                self.counts["forwarded values"] += len(values)
                if values != followed[: len(values)]:
                    self.violated("I31 wrong forwarded values", "", task_id.hex())
        del self.unfinished[task_id]

    def _send_part(self, whole, offset, reply=None):
        if isinstance(reply, BadRequest):  # log time jumped, so the earlier parts have expired
            if "send it again" not in reply.text:
                self.violated("I21 workflow refused", "", reply.text)
                return
            offset = 0
        if offset >= whole.total:
            self._watch(whole.workflow_id)
            return
        part = whole._replace(nodes=whole.nodes[offset : offset + PART_NODES], offset=offset)
        send_next = partial(self._send_part, whole, offset + PART_NODES)
        self.send(part, send_next, final=(LeaseLost, InvalidStatus, BadRequest))

    def _watch(self, workflow_id):
        node = self._leader()
        found = None if node is None else node.broker.find(workflow_id)
        if isinstance(found, EndedRecord) and found.state == COMPLETED:
            self._check_result(workflow_id, node.broker.machine.state.archive.member_result(found.seq))
            return
        if isinstance(found, EndedRecord):
            self.counts["workflows resumed"] += 1
            node.process.loop.call_soon(node.broker.handle, None, Retry(workflow_id), lambda _: None)
        self.world.after(RESEND_SECONDS, partial(self._watch, workflow_id))

    def _check_result(self, workflow_id, result):
        self.counts["workflows"] += 1
        if msgpack.unpackb(result) != self.unfinished.pop(workflow_id):
            self.violated("I23 wrong result", "", workflow_id.hex())
        if any(len(set(tokens)) > 1 for tokens in self._history.done.values()):
            self.violated("I23 completed twice", "", workflow_id.hex())


def _passes(stored, seq):
    """Return the values of a stream, split at its markers."""
    passes = [[]]
    for number in range(stored.stream(seq).segments):
        segment = stored.segment(seq, number)
        if segment.restarted_attempt:
            passes.append([])
        passes[-1] += segment.values
    return passes


class WorkflowWorker(Worker):
    """Runs each task as a generator that yields requests and receives their replies."""

    task_type = TASK_TYPE
    keeps_warm = False

    def __init__(self, name, clients, history, code):
        super().__init__(name, clients.world, clients.nodes, history)
        self.code = code
        self._clients = clients
        self._deliveries = {}

    def arrived(self, connection, push):
        if isinstance(push, Deliver):
            self._deliveries.update({(task.task_id, task.token): task for task in push.tasks})
        if isinstance(push, Abort) and connection is self._connection:
            for task_id, token, _ in push.items:
                self._finished.setdefault((task_id, token), SettleItem(task_id, token, int(Cause.CANCELLED)))
        super().arrived(connection, push)

    def _start(self, lease):
        self._running.add(lease)
        self._world.after(
            self._rng.uniform(0, 0.05),
            partial(self._advance, lease, self._run(self._deliveries[lease]), None),
        )

    def _advance(self, lease, handler, reply):
        if isinstance(reply, LeaseLost):
            self._finish(lease, SettleItem(*lease, int(Cause.CANCELLED)))
            return
        try:
            request = handler.send(reply)
        except StopIteration as end:
            self._finish(lease, SettleItem(*lease, **end.value))
            return
        self._clients.send(
            request,
            partial(self._advance, lease, handler),
            lambda: not self.is_dead and lease in self._running,
        )

    def _run(self, task):
        handler = self._handle(task)
        return held(handler, self._clients) if self.keeps_warm else handler

    def _handle(self, task):
        clients = self._clients
        inputs = msgpack.unpackb(task.payload)[0] if task.payload else []
        if inputs != clients.inputs[task.task_id]:
            clients.violated("I22 wrong input", "", task.task_id.hex())
        if task.task_id in clients.children and task.failures > clients.failures[task.task_id]:
            clients.violated("I32 a deploy used a retry", "", task.task_id.hex())
        if self.code != GOOD_CODE and task.saved_steps:
            clients.counts["parkings"] += 1
            clients.watch_parked(task.task_id)
            cause = self._rng.choice((Cause.ERROR, Cause.FATAL))
            return {"cause": int(cause), "error": PARK_REASON, "park_reason": PARK_REASON}
        state = (yield from self._durable_part(task)) if task.task_id in clients.children else DONE
        if state == _STEP_RAISED:
            clients.failures[task.task_id] += 1
            return {"cause": int(Cause.ERROR), "delay_ms": 20, "failed_steps": ("last",)}
        if task.task_id in clients.compensations:
            state = yield from self._compensated_part(task)
        if task.task_id in clients.selecting:
            state = yield from self._selecting_part(task)
        for offset in (0, 1) if task.task_id in clients.followed else ():
            yield Emit(task.task_id, task.token, offset, (msgpack.packb((task.token, offset)),))
        if state == WAITING:
            clients.counts["suspensions"] += 1
            return {"cause": int(Cause.SNOOZED), "delay_ms": 0}
        if state != DONE:
            return {"cause": int(Cause.FATAL)}
        return {"result": msgpack.packb([task.task_id[-2:], inputs])}

    def _durable_part(self, task):
        """Save a step, sleep, wait for a signal, call a workflow and save another step."""
        page = (yield LoadSteps(task.task_id, task.token)) if task.saved_steps else StepPage((), 0)
        steps = {(step.kind, step.name): step for step in page.steps}
        self._clients.counts["failed steps"] += len(page.failed_steps)
        if page.failed_steps and (page.failed_steps != ("last",) or (STEP, "last") in steps):
            self._clients.violated("I34 wrong failed steps", "", task.task_id.hex())
        child, result = self._clients.children[task.task_id]
        yield from self._step(task, steps, "first")
        for kind, value in (SLEEP, None), (SIGNAL, task.task_id), (CALL, msgpack.packb(result)):
            ref, step = StepRef(task.task_id, task.token, "go"), steps.get((kind, "go"))
            if kind == CALL and step is None:
                yield plan(child, self._clients.new_id, ref)[0]
                if not self.keeps_warm:
                    return WAITING
            if step is None or step.state != DONE:
                step = yield AwaitStep(ref, kind, SLEEP_MS if kind == SLEEP else -1)
            if kind == SLEEP and step.due_ms != step.created_ms + SLEEP_MS:
                self._clients.violated("I33 deadline moved", "", task.task_id.hex())
            if step.state != DONE:
                return step.state
            if step.value != value:
                self._clients.violated("I22 wrong outcome", "", task.task_id.hex())
        if (STEP, "last") not in steps and self._rng.random() < FAILING_SHARE:
            return _STEP_RAISED
        yield from self._step(task, steps, "last")
        return DONE

    def _compensated_part(self, task):
        """Emit overlapping batches of values, save two compensations, and sleep."""
        for offset in (0, 1):
            values = [(task.token, offset), (task.token, offset + 1)]
            yield Emit(task.task_id, task.token, offset, tuple(map(msgpack.packb, values)))
            self._clients.emitted.setdefault(task.task_id, set()).update(values)
        for number in (1, 2):
            undo_id, ref = (
                bytes([number]) + task.task_id[1:],
                StepRef(task.task_id, task.token, "undo", number),
            )
            self._clients.inputs[undo_id] = []
            undo = Call(TaskSpec(undo_id, TASK_TYPE, max_retries=100), AS_ARGUMENT)
            yield plan(undo, self._clients.new_id, ref)[0]._replace(is_compensation=True)
            self._clients.compensations[task.task_id][undo_id] = None
        return (yield AwaitStep(ref, SLEEP, SLEEP_MS)).state

    def _selecting_part(self, task):
        """Wait to start, cancel a step and a wait, select every signal, and follow a compensated call."""
        clients, lease = self._clients, (task.task_id, task.token)
        signals, child, undo, is_failing = clients.selecting[task.task_id]
        loaded = (yield LoadSteps(*lease, 0, True)).steps if task.saved_steps else ()
        placed = {(step.name, step.occurrence): step for step in loaded if step.position}
        start = yield AwaitStep(StepRef(*lease, "start", 1, 1, b"note"), SIGNAL, position=1)
        if start.state == WAITING or start.value[0] < 4:
            return start.state
        if ("loser", 1) not in placed:
            yield SaveStep(StepRef(*lease, "loser", 1, 2), state=FAILED, position=2, is_cancelled=True)
        if (signals[0][0], 1) not in placed:
            yield AwaitStep(StepRef(*lease, signals[0][0], 1, 3), SIGNAL, position=3, is_cancelled=True)
        for occurrence, signal in enumerate(signals, 1):
            ref = StepRef(*lease, "select", occurrence, 3 + occurrence)
            step = placed.get(("select", occurrence)) or (
                yield AwaitStep(ref, SIGNAL, position=ref.depth, signals=SIGNAL_NAMES)
            )
            if step.state == WAITING:
                return WAITING
            clients.counts["selects"] += 1
            if (step.signal, step.value, step.position) != (*signal, ref.depth):
                clients.violated("I29 wrong signal", "", task.task_id.hex())
        ref = StepRef(*lease, "child", 1, 4 + SELECTS)
        if not any(step.kind == CALL for step in loaded):
            compensation = plan_compensation(undo, clients.new_id, child)
            yield plan(child, clients.new_id, ref)[0]._replace(compensation=compensation)
        elif (state := (yield AwaitStep(ref, CALL, position=ref.depth)).state) != WAITING:
            return FAILED if is_failing else state
        yield Emit(*lease, 0, (DRAFT,))
        yield Emit(*lease, 1, is_restart=True)
        yield Emit(*lease, 2, follows=((child.task.task_id, 0),))
        return WAITING

    def _step(self, task, steps, name):
        clients, key = self._clients, (task.task_id, name)
        step = steps.get((STEP, name))
        if step is None:
            if key in clients.saved and clients.saved[key][0] < task.token:
                clients.violated("I24 saved step ran again", "", task.task_id.hex())
            ref = StepRef(task.task_id, task.token, name, 1, len(steps) + 1, b"note")
            step = yield SaveStep(ref, self._rng.randbytes(4), position=ref.depth)
        if clients.saved.setdefault(key, (task.token, step.value))[1] != step.value:
            clients.violated("I24 step changed", "", task.task_id.hex())
