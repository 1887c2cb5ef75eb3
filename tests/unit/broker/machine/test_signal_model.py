"""One task's signals under random waits, selects and cancels, compared with two plain lists."""

from collections import Counter
from random import Random

import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows
from tq.broker.machine.commands import CancelTask, DeleteTasks, RaiseVersion, WaitForStep
from tq.broker.machine.workflows import rows
from tq.broker.tables import KV_TABLE
from tq.messages.workflows import SIGNAL

NAMES = ("a", "b", "c")
OPERATIONS = 60


class Run:
    """A signal is (its number, its name), and a wait is the command that opens it."""

    def __init__(self, seed, version):
        self.random, self.broker = Random(seed), Workflows(version=version)
        self.broker.submit(spec(1))
        self.occurrences, self.sent = Counter(), 0
        self.unread, self.waiting, self.received = [], [], {}

    def deliver(self, signal):
        if wait := next(
            (one for one in self.waiting if signal[1] in (one.signals or (one.step.name,))), None
        ):
            self.waiting.remove(wait)
            self.received[wait] = signal
        else:
            self.unread = sorted([*self.unread, signal])

    def signal(self):
        self.sent += 1
        name = self.random.choice(NAMES)
        self.broker.signal(1, name, bytes([self.sent]))
        self.deliver((self.sent, name))

    def wait(self, signals=()):
        name = self.random.choice(NAMES)
        self.occurrences[name] += 1
        wait = WaitForStep(self.broker.ref(1, name, self.occurrences[name]), SIGNAL, signals=signals)
        self.broker.reply(wait)
        if signal := next((one for one in self.unread if one[1] in (signals or (name,))), None):
            self.unread.remove(signal)
            self.received[wait] = signal
        else:
            self.waiting.append(wait)

    def select(self):
        self.wait(tuple(self.random.sample(NAMES, self.random.randint(1, 3))))

    def cancel(self):
        if not (waits := [*self.waiting, *self.received]):
            return
        wait = self.random.choice(waits)
        step = self.broker.reply(wait._replace(position=1, is_cancelled=True))
        assert (step.is_cancelled, step.value) == (True, None)
        if wait in self.received:
            self.deliver(self.received.pop(wait))
        else:
            self.waiting.remove(wait)

    def operate(self, *operations):
        self.broker.now_ms += 1
        self.random.choice(operations)()
        if self.random.random() < 0.1:
            self.broker.node = self.broker.node.restart()

    def check(self):
        for wait in [*self.waiting, *self.received]:
            step = self.broker.reply(wait)
            signal = None if step.value is None else (step.value[0], step.signal or step.name)
            assert (signal, step.unread_signals) == (self.received.get(wait), len(self.unread))


def start(seed, version):
    run = Run(seed, version)
    for _ in range(OPERATIONS // 3):
        run.operate(run.signal, run.wait)
    run.broker.apply(RaiseVersion(4))
    for _ in range(run.random.randrange(OPERATIONS)):
        run.operate(run.signal, run.signal, run.wait, run.select, run.cancel)
    return run


@pytest.mark.bulk
@pytest.mark.parametrize("version", [3, 4])
@pytest.mark.parametrize("seed", range(10))
def test_each_signal_reaches_the_first_wait_that_is_not_cancelled_and_a_restart_leaves_no_row(seed, version):
    run = start(seed, version)
    broker = run.broker
    run.check()
    assert broker.replay().machine.digest() == broker.machine.digest()

    broker.apply(CancelTask(task_id(1), True))
    broker.free_revoked_slots()
    broker.restart(1)
    broker.drain_agenda()
    owner_key = rows.owner_key(broker.task(1).seq)
    assert [key for key in broker.node.rows.tables[KV_TABLE] if key.startswith(owner_key[:-1])] == [owner_key]

    broker.finish(1)
    broker.apply(DeleteTasks((task_id(1),)))
    broker.drain_agenda()
    assert broker.is_empty()
