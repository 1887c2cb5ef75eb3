"""One task that continues as new and is retried from steps, compared with plain lists after every entry.

Signals, cancels, retries and restarts of the node come at every point of the passes that discard its steps.
"""

from collections import Counter
from dataclasses import dataclass
from itertools import count
from random import Random

import pytest

from tests.unit.broker.machine.scenario import spec, task_id
from tests.unit.broker.machine.workflows import Workflows, call
from tq.broker.engine.workflows.listing import listed_steps
from tq.broker.machine.commands import CancelTask, RaiseVersion, WaitForStep
from tq.broker.machine.workflows import members, passes, rows
from tq.messages import TaskRef
from tq.messages.workflows import CALL, SIGNAL, STEP

NAMES = ("a", "b", "c")
OPERATIONS = 70


@dataclass(eq=False)
class Reached:
    """A signal is (its number, its name)."""

    kind: int
    name: str
    occurrence: int
    signals: tuple[str, ...] = ()
    signal: tuple[int, str] | None = None
    is_open: bool = False
    is_told: bool = True
    is_old: bool = False

    @property
    def names(self):
        return self.signals or (self.name,)


class Run:
    def __init__(self, seed, version):
        self.random, self.broker = Random(seed), Workflows(version=version)
        self.broker.submit(spec(1))
        self.numbers, self.sent = count(2), 0
        self.history, self.unread, self.listening = [], [], {name: [] for name in NAMES}

    def reach(self, kind, name, signals=()):
        occurrences = Counter((each.kind, each.name) for each in self.history)
        self.history.append(step := Reached(kind, name, occurrences[kind, name] + 1, signals))
        return step

    def ask(self, wait, **fields):
        ref = self.broker.ref(1, wait.name, wait.occurrence)
        reply = self.broker.reply(WaitForStep(ref, SIGNAL, signals=wait.signals, **fields))
        assert reply.value == (wait.signal and bytes([wait.signal[0]]))
        wait.is_told = not wait.is_open

    def deliver(self, signal):
        if wait := next((each for each in self.listening[signal[1]] if each.is_open), None):
            wait.signal, wait.is_open = signal, False
        else:
            self.unread = sorted([*self.unread, signal])

    def listen(self, wait):
        wait.signal = next((each for each in self.unread if each[1] in wait.names), None)
        wait.is_open = wait.signal is None
        self.unread = [each for each in self.unread if each != wait.signal]
        for name, waits in self.listening.items():
            if (name in wait.names) != (wait in waits):
                (waits.append if name in wait.names else waits.remove)(wait)

    def signal(self):
        self.sent += 1
        name = self.random.choice(NAMES)
        assert isinstance(self.broker.signal(1, name, bytes([self.sent])), TaskRef)
        self.deliver((self.sent, name))

    def save(self):
        step = self.reach(STEP, self.random.choice("xy"))
        self.broker.save(1, step.name, b"value", step.occurrence)

    def call(self):
        step, number = self.reach(CALL, "child"), next(self.numbers)
        self.broker.send(call(number), self.broker.ref(1, step.name, step.occurrence))
        if self.random.random() < 0.5:
            self.broker.finish(number)

    def wait(self, signals=()):
        self.listen(wait := self.reach(SIGNAL, self.random.choice(NAMES), signals))
        self.ask(wait)

    def some_names(self):
        return tuple(self.random.sample(NAMES, self.random.randint(1, 3)))

    def select(self):
        self.wait(self.some_names())

    def rename(self):
        if waits := [each for each in self.history if each.is_open and not each.is_old]:
            wait = self.random.choice(waits)
            wait.signals = self.some_names()
            self.listen(wait)
            self.ask(wait, updates_wait=True)

    def cancel_wait(self):
        if waits := [each for each in self.history if each.is_open or each.signal]:
            wait = self.random.choice(waits)
            signal, wait.signal, wait.is_open = wait.signal, None, False
            if signal:
                self.deliver(signal)
            self.ask(wait, is_cancelled=True)

    def discard(self, at, is_returned):
        discarded, self.history = self.history[at:], self.history[:at]
        for step in discarded:
            step.is_open = False
        return [step.signal for step in discarded if step.signal and is_returned(step)]

    def continue_as_new(self):
        self.broker.continue_as_new(1)
        self.unread = sorted(self.unread + self.discard(0, lambda step: not step.is_told))
        self.interfere()

    def retry_from_step(self):
        if not (steps := [each for each in self.history if not each.is_old]):
            return
        step = self.random.choice(steps)
        returned = [each.signal for each in self.history[self.history.index(step) :] if each.signal]
        if any(wait.is_open and name in wait.names for wait in self.history for _, name in returned):
            return  # which of several returned signals an open wait gets is not specified
        self.broker.fail(1)
        assert isinstance(self.broker.retry_from(1, f"{step.name}#{step.occurrence}"), TaskRef)
        self.unread = sorted(self.unread + self.discard(self.history.index(step), bool))
        self.interfere()

    def interfere(self):
        broker = self.broker
        while 1 not in broker.running():
            self.check()
            self.operate(self.signal, self.cancel_and_retry, broker.free_revoked_slots, *[self.tick] * 5)
        for wait in self.history:
            if wait.is_open or wait.signal:
                self.ask(wait)

    def tick(self):
        self.broker.wait(1)

    def cancel_and_retry(self):
        self.broker.apply(CancelTask(task_id(1), True))
        for _ in range(self.random.randrange(3)):
            self.tick()
        assert isinstance(self.broker.retry(1).replies[0], TaskRef)

    def operate(self, *operations):
        self.broker.now_ms += 1
        self.random.choice(operations)()
        if self.random.random() < 0.05:
            self.broker.node = self.broker.node.restart()

    def check(self):
        stored, owner = self.broker.machine.state.workflows.stored, self.broker.owner(1)
        listed = list(listed_steps(stored, owner, 0))
        assert len(listed) == owner.listed_steps
        assert list(listed_steps(stored, owner, len(listed) // 2)) == listed[len(listed) // 2 :]
        reached = [(step.kind, step.name, step.occurrence) for _, step in listed if step.is_awaited]
        assert sorted(reached) == sorted((step.kind, step.name, step.occurrence) for step in self.history)
        unread = [
            (stored.require(rows.value_key(owner.seq, number))[0], step.name)
            for number, step in listed
            if not step.is_awaited
        ]
        assert sorted(unread) == self.unread


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(members, "SLICE_MEMBERS_MAX", 2)
    monkeypatch.setattr(passes, "ENTRY_WORK_MAX", 2)
    monkeypatch.setattr(rows, "PAST_SIGNALS_MAX", 3)


def start(seed, version):
    run = Run(seed, version)
    run.save()
    for _ in range(OPERATIONS // 4):
        run.operate(run.signal, run.signal, run.wait, run.save)
    run.broker.apply(RaiseVersion(5))
    for step in run.history:
        step.is_old = version < 5  # no retry begins among them, since their order is not recorded
        if step.kind == SIGNAL:
            run.ask(step)
    ordinary = [run.signal] * 3 + [run.wait, run.select, run.rename, run.cancel_wait, run.save, run.call]
    for _ in range(OPERATIONS):
        run.operate(*ordinary * 3, run.continue_as_new, run.retry_from_step, run.retry_from_step)
        run.check()
    return run


@pytest.mark.bulk
@pytest.mark.parametrize("version", [3, 4, 5])
@pytest.mark.parametrize("seed", range(4))
def test_no_signal_is_lost_or_reordered_and_a_deletion_at_any_point_leaves_no_row(seed, version):
    run = start(seed, version)
    broker = run.broker
    assert broker.replay().machine.digest() == broker.machine.digest()

    broker.continue_as_new(1)
    for _ in range(run.random.randrange(10)):
        run.tick()
    broker.cancel(1, force=True)
    if seed % 2:
        broker.restart(1)
        broker.cancel(1, force=True)
    broker.forget(1)
    while broker.machine.state.sessions[b"w1"].revoked or broker.machine.state.workflows.agenda:
        broker.free_revoked_slots()
        broker.drain_agenda()

    assert broker.is_empty()
