"""Arbitrary workflow requests, as a client that does not use `plan` may send, never break the machine."""

from hashlib import sha256
from random import Random

import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, command_of
from tq.broker.engine.workflows.handlers import check_part
from tq.broker.machine.commands import (
    AddSignal,
    AppendValues,
    CancelTask,
    ChangeTask,
    DeleteTasks,
    RaiseVersion,
    RecordStep,
    RetryTask,
    SaveCompensation,
    SettleTasks,
    SubmitTasks,
    Tick,
    WaitForStep,
)
from tq.broker.machine.versions import SUPPORTED_VERSION
from tq.broker.machine.workflows import members, passes, submit
from tq.broker.tables import KV_TABLE, Table
from tq.messages import ErrorHandler, SettleItem, StepRef, SubmitWorkflow, WorkflowNode
from tq.messages.workflows import (
    AS_ARGUMENT,
    CALL,
    CHAIN,
    DONE,
    FAILED,
    GROUP,
    SIGNAL,
    SLEEP,
    TASK,
    WAITING,
    Compensation,
)
from tq.model.retry import RetryPolicy
from tq.model.task import Cause, FlowSpec

IDS = 16
ENTRIES = 150
NAMES = ("name", "other", "a third ñame")
ROUNDS = 10
"""Cancelling everything starts error handlers, and compensations one after another."""
WRITTEN_BY_0_2_0 = "dce5b418b86827c50e0088bc03a4acd4c7868d8fa9a439aa5b9e473a341c3952"
WRITTEN_BY_0_3_0 = "1162fe3b92d65d6cf1cccdc8a792af7180797934bbe0a5181213a0186cec9df6"
"""The hashes of the same runs' logs and rows in those releases. Never regenerate them from newer code."""
TASK_OPTIONS = [
    {},
    {},
    {},
    {"delay_ms": 5},
    {"expires_at_ms": 1},
    {"flow": FlowSpec(1, "k", is_ordered=True)},
]
HANDLER_OPTIONS = [{}, {"unique_key": "k", "retry": RetryPolicy(), "metadata": {"a": "b"}}, *TASK_OPTIONS]


class Requests:
    """Ids come from a small set, so that they collide and refer to each other."""

    def __init__(self, seed, broker):
        self.random, self.broker = Random(seed), broker
        self.pending_parts = []

    def number(self):
        return self.random.randint(1, IDS)

    def task(self, number, options=TASK_OPTIONS):
        return spec(number, **self.random.choice(options))._replace(payload=b"")

    def ref(self):
        number = self.random.choice(self.broker.running() or [1])
        lease = getattr(self.broker.machine.state.live_tasks.get(task_id(number)), "lease", None)
        return StepRef(task_id(number), lease.token if lease else 1, "name", self.random.randint(1, 3))

    def node(self, parent_id):
        random, number = self.random, self.number()
        if random.random() < 0.55:
            dependencies = (task_id(self.number()),) if random.random() < 0.1 else ()
            return WorkflowNode(
                self.task(number)._replace(dependencies=dependencies), TASK, parent_id, AS_ARGUMENT
            )
        handler = ErrorHandler(self.task(self.number(), HANDLER_OPTIONS), AS_ARGUMENT)
        role, on_error = random.choice((CHAIN, GROUP)), random.choice((None, handler))
        return WorkflowNode(
            self.task(number, [{}]), role, parent_id, 0, False, random.random() < 0.8, on_error
        )

    def part(self):
        random = self.random
        if not self.pending_parts or random.random() < 0.5:
            nodes = [self.node(None)]
            for _ in range(random.randint(0, 3) if nodes[0].role != TASK else 0):
                nodes.append(self.node(random.choice([nodes[0], nodes[0], *nodes]).task.task_id))
            caller, cut = random.choice((None, self.ref())), random.randint(1, 4)
            for offset in range(0, len(nodes), cut):
                part = tuple(nodes[offset : offset + cut])
                self.pending_parts.append(
                    SubmitWorkflow(nodes[0].task.task_id, part, offset, len(nodes), caller)
                )
        request = self.pending_parts.pop(0)
        return Tick() if check_part(request) else command_of(request)

    def settle(self):
        cause = self.random.choice((Cause.DONE, Cause.DONE, Cause.FATAL, Cause.SNOOZED, Cause.CRASH))
        item = SettleItem(*self.ref()[:2], int(cause), b"\x01", delay_ms=0, progress=(500, "half"))
        return SettleTasks(b"w1", (item,))

    def command(self):
        random, target = self.random, task_id(self.number())
        makers = [self.part] * 3 + [self.settle] * 3
        makers += [
            lambda: RecordStep(self.ref(), b""),
            lambda: WaitForStep(self.ref(), random.choice((SLEEP, CALL, SIGNAL)), random.choice((-1, 0, 15))),
            lambda: AddSignal(target, "name", task_id(self.number()), b""),
            lambda: CancelTask(target, random.random() < 0.5),
            lambda: RetryTask(target, -1),
            lambda: ChangeTask(target, random.choice((None, 7)), random.random() < 0.5),
            lambda: DeleteTasks(tuple(task_id(self.number()) for _ in range(8))),
            lambda: SubmitTasks((self.task(self.number()),)),
        ]
        if self.broker.machine.state.version >= 3:
            makers += [
                self.compensation,
                self.compensation,
                self.timed_call,
                self.settle_revoked,
                lambda: RecordStep(self.ref(), b"v", "f", random.choice((WAITING, DONE, FAILED)), "e"),
                lambda: WaitForStep(self.ref(), SIGNAL, -1, "unreadable"),
                lambda: WaitForStep(self.ref(), CALL, is_uncaught=True),
                lambda: RetryTask(target, -1, True),
            ]
        if self.broker.machine.state.version >= 4:
            makers += [self.wait, self.signal, self.emit, self.compensated_call] * 2 + [self.save]
        return random.choice(makers)()

    def deep_ref(self):
        random = self.random
        return self.ref()._replace(
            name=random.choice(NAMES), depth=random.randint(-1, 3), emitted_before=b"n" * random.randint(0, 2)
        )

    def wait(self):
        random = self.random
        return WaitForStep(
            self.deep_ref(),
            random.choice((SIGNAL, SIGNAL, SIGNAL, SLEEP, CALL)),
            random.choice((-1, -1, 0, 15)),
            position=random.randint(0, 2),
            is_cancelled=random.random() < 0.4,
            signals=tuple(random.choices(NAMES, k=random.randint(0, 3))),
        )

    def save(self):
        outcome = self.random.choice((WAITING, DONE, FAILED))
        saved = RecordStep(self.deep_ref(), b"v", "f", outcome, emitted=b"note", position=1)
        return saved._replace(is_cancelled=outcome == FAILED and self.random.random() < 0.5)

    def signal(self):
        random = self.random
        return AddSignal(self.ref().task_id, random.choice(NAMES), random.randbytes(16), b"value")

    def emit(self):
        """It follows its own children and other tasks alike."""
        random, live_tasks = self.random, self.broker.machine.state.live_tasks
        appended = AppendValues(*self.ref()[:2], random.randint(0, 1), (b"\x01",) * random.randint(0, 2), b"")
        return appended._replace(
            checkpoint=random.choice((b"", b"c")),
            drops_checkpoint=random.random() < 0.2,
            is_restart=random.random() < 0.2,
            follows=tuple((one, random.randint(0, 1)) for one in live_tasks if random.random() < 0.7),
        )

    def compensated_call(self):
        child = WorkflowNode(self.task(self.random.randint(IDS + 1, 9 * IDS), [{}]))
        undo = self.random.choice((None, Compensation(self.compensation().nodes)))
        return command_of(
            SubmitWorkflow(child.task.task_id, (child,), 0, 1, self.deep_ref(), compensation=undo)
        )

    def compensation(self):
        """It is often saved by an attempt that has been cancelled."""
        root, ref = self.node(None), self.ref()
        nodes = (root, *[self.node(root.task.task_id) for _ in range(2 * (root.role != TASK))])
        lease = self.random.choice([ref[:2], *self.broker.machine.state.sessions[b"w1"].revoked])
        return SaveCompensation(StepRef(*lease, *ref[2:]), nodes)

    def timed_call(self):
        part = self.part()
        if isinstance(part, Tick):
            return part
        nodes = tuple(node._replace(tolerates_failures=self.random.random() < 0.5) for node in part.nodes)
        return part._replace(nodes=nodes, timeout_ms=self.random.choice((0, 25)) if part.caller else -1)

    def settle_revoked(self):
        revoked = list(self.broker.machine.state.sessions[b"w1"].revoked)
        return SettleTasks(b"w1", tuple(SettleItem(*lease, progress=(1, "late")) for lease in revoked[:2]))


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(members, "SLICE_MEMBERS_MAX", 1)
    monkeypatch.setattr(passes, "ENTRY_WORK_MAX", 3)
    monkeypatch.setattr(submit, "STAGING_MS", 100)


def run(seed, version, last_version=None):
    """last_version: the one that the cluster is raised to halfway."""
    broker = Workflows(capacity=1_000, version=version)
    requests = Requests(seed, broker)
    for entry in range(ENTRIES):
        if last_version and entry == ENTRIES // 2:
            broker.apply(RaiseVersion(last_version))
        broker.now_ms += 10
        broker.apply(Tick(), *[requests.command() for _ in range(3)])
        for number in broker.running():
            broker.payload(number)
        for task in broker.machine.state.live_tasks.values():
            assert broker.machine.wait_reason(task)
        if entry % 20 == 0:
            broker.node = broker.node.restart()
    return broker


@pytest.mark.bulk
@pytest.mark.parametrize(
    ("version", "seeds", "written"), [(2, 4, WRITTEN_BY_0_2_0), (3, 8, WRITTEN_BY_0_3_0)]
)
def test_a_released_version_writes_the_same_bytes_as_its_release(version, seeds, written):
    digest = sha256()
    for broker in (run(seed, version) for seed in range(seeds)):
        stored = broker.node.rows.tables.items()
        tables = sorted((table.value, sorted(rows.items())) for table, rows in stored if rows)
        digest.update(repr((broker.log, tables)).encode())

    assert digest.hexdigest() == written


@pytest.mark.bulk
@pytest.mark.parametrize("version", [3, SUPPORTED_VERSION])
@pytest.mark.parametrize("seed", range(6))
def test_the_invariants_hold_and_everything_can_be_deleted(seed, version):
    broker = run(seed, version, SUPPORTED_VERSION)
    assert broker.replay().machine.digest() == broker.machine.digest()

    for _ in range(ROUNDS):
        stored = (*broker.machine.state.live_tasks, *broker.node.rows.tables[Table.ENDED])
        broker.apply(*[CancelTask(one, True) for one in stored], DeleteTasks(stored))
        broker.free_revoked_slots()
        broker.drain_agenda()
    assert not broker.machine.state.live_tasks
    assert not broker.node.rows.tables[KV_TABLE]
    assert not broker.machine.state.flow.keys
