"""Runs a program in virtual time, on the real step code and state machine."""

import random
from types import SimpleNamespace

from tests.model.branches import task
from tests.model.branches.driver import BUSY, ENDED, PARKED, WAITING, Driver
from tests.model.branches.judge import Outcome, finding
from tests.model.branches.notes import Notes
from tests.model.branches.programs import FIRST, REPAIRED, generate
from tests.model.broker import BlockingClient, LoopClient
from tests.model.conversations import world as conversations
from tests.model.conversations.programs import CRASH, DRAIN, Event
from tests.model.execution import ROOT_ID, ModelApp, ModelConnection
from tq.app.running import RUNNING
from tq.broker.machine.commands import RetryTask, SubmitTasks
from tq.model.task import COMPLETED, STATUS_OF_STATE

PHASE_MS = 120_000
"""Each malformed signal takes 15 s."""


class Outside:
    """One attempt's view of the outside world."""

    def __init__(self, _seed):
        self._attempt = RUNNING.get()
        self.release = self._attempt.release

    def notes(self):
        return self._attempt.conversation.notes

    def note(self, *pair):
        if not self._attempt.has_crashed:
            self.notes().pairs.append(pair)


APP = ModelApp("nowhere.invalid:1")
ROOTS = task.register(APP, Outside)
TASKS = SimpleNamespace(app=APP, registry=APP.registry())


class World(conversations.World):
    """Has the worker and the faults of a conversation, with a `Driver` for its callers and operator."""

    def __init__(self, program, events=(), warm_ms=0):
        self._program = program
        self._notes = Notes()
        setting = SimpleNamespace(seed=program.seed, events=events, first_release=FIRST, notes=self._notes)
        super().__init__(setting, TASKS, warm_ms)

    def run(self):
        program, broker = self._program, self.broker
        ModelConnection.client = BlockingClient(broker)
        ModelConnection.async_client = LoopClient(broker, conversations.LATENCY_S)
        spec = ROOTS[program.is_strict].s(program._asdict()).to_node().task
        broker.apply(SubmitTasks((spec._replace(task_id=ROOT_ID),)))
        driver = Driver(program, ROOT_ID, broker.handle, lambda: broker.apply(RetryTask(ROOT_ID, -1)))
        self.loop.run_until(lambda: driver.before_deploy(self._state(), self._notes), PHASE_MS)
        self._deploy(REPAIRED)
        self.loop.run_until(lambda: driver.after_deploy(self._state(), self._notes), 2 * PHASE_MS)
        state = broker.find(ROOT_ID).state
        reason = self.record.parkings[-1][1] if self.record.parkings else STATUS_OF_STATE[state]
        self._abandon(3 * PHASE_MS)
        return Outcome(self._notes, state == COMPLETED, reason, driver.was_parked, self.record.events.total())

    def some_fault(self, rng):
        """Call after `run`. Return a fault at one of its log entries."""
        return Event(rng.randint(1, self._points), rng.choice((CRASH, DRAIN)))

    def _state(self):
        root = self.broker.find(ROOT_ID)
        if root.state >= COMPLETED:
            return ENDED
        if conversations.is_stopped(root):
            return PARKED
        if self.broker.warm and ROOT_ID in self.broker.warm.holds.waits:
            return WAITING
        return WAITING if STATUS_OF_STATE[root.state] in ("blocked", "scheduled") else BUSY


def check(seed, warm_ms=0):
    """Run a program undisturbed, and then with a crash or drain. Return what is wrong, if anything."""
    world = World(program := generate(seed), warm_ms=warm_ms)
    if found := finding(program, world.run()):
        return found
    fault = world.some_fault(random.Random(seed))
    found = finding(program, World(program, [fault], warm_ms).run())
    return found and f"{found}  {fault}\n"
